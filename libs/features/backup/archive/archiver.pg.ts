/**
 * Copies the changes of one node from the slot of an archive to its target. keeper.pg.ts starts and stops it.
 *
 * Invariants: a file is durable before its position is stored on the node, and that position is stored before the slot
 * is advanced. After a restart, writing continues at the end of the last file, so a crash at any point loses and
 * repeats nothing. The archiver holds about two files in memory, whatever the size of a transaction.
 */
import { setImmediate as yieldToOthers } from 'node:timers/promises';
import { promisify } from 'node:util';
import { gzip } from 'node:zlib';
import type pg from 'pg';
import { hasSeen, lsnText, parsePgoutput, type PgoutputMessage } from '#core/changelog/index.ts';
import { SlotStream } from '#core/changelog/index.pg.ts';
import type { Position } from '#core/model/changes/change.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { monotonicMs, timeoutSignal, wallClockMs } from '#core/platform/runtime.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { findManifest } from '../format/backups.ts';
import type { BackupTarget } from '../targets/target.ts';
import { RowDecoder } from './decoder.pg.ts';
import { earlierArchives } from './earlier.ts';
import {
  archiveFolder,
  chainOf,
  encodeEntry,
  fileName,
  jumpEntry,
  reachedName,
  receivedOf,
  type Cursor,
  type RestorePoint,
} from './files.ts';
import { gapBefore, listArchive } from './read.ts';
import type { Received } from './received.ts';
import type { ArchivedTable } from './shape.pg.ts';
import { Timeline } from './timeline.ts';

/** A moment at which a check found that the table definitions still match the backup. */
export interface Checked {
  /** The end of the WAL just before the check. */
  readonly position: Position;
  /** The snapshot of the check, as `pg_current_snapshot` prints it. */
  readonly snapshot: string;
}

/**
 * The limit up to which commits may be archived: those that the last check of the table definitions has seen. A later
 * commit may have altered a table.
 */
export class Frontier {
  #position: Position;
  /** Whether the last check saw the transaction. A commit is in the WAL a moment before other sessions see it. */
  #isSeen: (xid: number) => boolean = () => true;
  #isFinal = false;
  #wake: (() => void) | null = null;

  constructor(position: Position) {
    this.#position = position;
  }

  get position(): Position {
    return this.#position;
  }

  advance({ position, snapshot }: Checked): void {
    this.#position = position;
    this.#isSeen = (xid) => hasSeen(snapshot, xid);
    this.#wake?.();
  }

  /** Ends the archive at `position`, because a table was altered somewhere after that position. */
  endAt(position: Position): void {
    this.#position = position;
    this.#isFinal = true;
    this.#wake?.();
  }

  /** Waits until it is known whether the transaction may be archived. */
  async admits(
    { commitLsn, xid }: { commitLsn: Position; xid: number },
    signal: AbortSignal,
  ): Promise<boolean> {
    while (commitLsn >= this.#position || !this.#isSeen(xid)) {
      if (this.#isFinal) return false;
      signal.throwIfAborted();
      const { promise, resolve } = Promise.withResolvers<void>();
      const wake = (this.#wake = () => resolve());
      signal.addEventListener('abort', wake);
      await promise;
      signal.removeEventListener('abort', wake);
    }
    return true;
  }
}

export interface WriterOptions {
  readonly node: ClusterNode;
  readonly client: pg.Client;
  readonly target: BackupTarget;
  readonly backup: string;
  readonly slot: string;
  readonly tables: readonly ArchivedTable[];
  readonly snapshot: RestorePoint;
  /**
   * How far the archive reaches, as stored on the node in pgquorum.archive. The files in the target may reach further.
   */
  readonly stored: RestorePoint;
  /** The last heartbeat up to `stored`. */
  readonly received: Received | null;
  readonly frontier: Frontier;
  /** Whether the backup is known to have a manifest. */
  readonly isWhole: () => boolean;
  readonly intervalMs: number;
  /** A file is written once this many uncompressed bytes have been collected, even inside a transaction. */
  readonly fileBytes: number;
  readonly onFile: (bytes: number) => void;
  readonly signal: AbortSignal;
}

const compress = promisify(gzip);
/** Every this many intervals (`intervalMs`), the archiver lists the archive's files to detect a missing file. */
const intervalsPerCheck = 4;
/** Yield after this many messages, because replication runs in the same process. */
const messagesPerSlice = 200;
const lastFileWithinMs = 2000;

const lost = (why: string): PgquorumError => new PgquorumError('position_lost', why);

class Frames {
  list: Buffer[] = [];
  bytes = 0;

  add(frame: Buffer): void {
    this.list.push(frame);
    this.bytes += frame.length;
  }
}

export class Archiver {
  readonly #options: WriterOptions;
  readonly #decoder: RowDecoder;
  readonly #stream: SlotStream;
  /** The last commit that was read. It does not move while the commits before `#archived` are skipped. */
  #point: RestorePoint;
  /** The last commit that the target had when this archiver began. */
  #archived: RestorePoint;
  /** See `ArchiveFile.commitUs`. It belongs to `#archived` or `#point`, whichever is later. */
  #commitUs = 0;
  #timeline: Timeline;
  /** Where the last written file ends. This may be inside a large transaction. */
  #written: Cursor;
  /** The complete transactions that are in no file yet, and the rows of the transaction that is being read. */
  #committed = new Frames();
  #open = new Frames();
  /**
   * The times up to which the node had received its peers' changes, according to its last heartbeat (received.ts).
   * `#received` is from a complete transaction, and `#openReceived` from the transaction that is being read.
   */
  #received: Received | null = null;
  #openReceived: Received | null = null;
  /** Whether the transaction that is being read has a replication origin. Its time may be long before its commit. */
  #hasOrigin = false;
  #writtenAtMs = monotonicMs();
  #checkedAtMs = monotonicMs();
  #checks = 0;

  constructor(options: WriterOptions) {
    const { node, client, slot, tables, stored } = options;
    this.#options = options;
    this.#decoder = new RowDecoder(client, tables);
    this.#point = this.#archived = stored;
    this.#timeline = new Timeline(stored.timeMs, options.received);
    this.#written = { position: stored.position, rows: 0 };
    this.#stream = new SlotStream({
      node: node.address,
      slot,
      from: stored.position,
      publication: null,
      sole: true,
      confirmed: node,
      withApplied: true,
      statusIntervalMs: 2000,
    });
  }

  /**
   * Resolves when the limit set by `Frontier.endAt` is reached. Throws `position_lost` if the archive can never
   * continue.
   */
  async run(): Promise<void> {
    const { target, signal } = this.#options;
    const { end, commitUs, unfinished } = await this.#check();
    this.#commitUs = commitUs;
    this.#archived = end;
    this.#written = { position: end.position, rows: 0 };
    for (const name of unfinished) await target.remove(name, { signal });
    const close = (): void => void this.#stream.close();
    signal.addEventListener('abort', close);
    try {
      signal.throwIfAborted();
      await this.#stream.open();
      await this.#copy();
      await this.#flush();
    } catch (cause) {
      // Try to write the commits that were already read, because the node may be gone for good. If this fails too, the
      // next archiver reads these commits again.
      await this.#writeCommitted(timeoutSignal(lastFileWithinMs)).catch(() => undefined);
      throw cause;
    } finally {
      signal.removeEventListener('abort', close);
      await this.#stream.close();
    }
  }

  async #copy(): Promise<void> {
    const { signal, frontier, intervalMs, fileBytes } = this.#options;
    for (let count = 1; ; count += 1) {
      const sent = this.#stream.poll() ?? (await this.#stream.next(signal));
      signal.throwIfAborted();
      const message = sent?.kind === 'data' ? parsePgoutput(sent.message) : null;
      if (message?.kind === 'begin' && !(await frontier.admits(message, signal))) return;
      const pending = message && this.#take(message);
      if (pending) await pending;
      if (this.#open.bytes >= fileBytes) await this.#writeOpen();
      else if (this.#committed.bytes >= fileBytes || monotonicMs() - this.#writtenAtMs >= intervalMs)
        await this.#flush();
      if (count % messagesPerSlice === 0) await yieldToOthers();
    }
  }

  #take(message: PgoutputMessage): Promise<void> | undefined {
    if (message.kind === 'begin') this.#hasOrigin = false;
    if (message.kind === 'origin') this.#hasOrigin = true;
    if (message.kind === 'relation') this.#decoder.describe(message.relation);
    if (message.kind === 'commit') return this.#commit(message.endLsn, message.commitTimeMs);
    if (this.#point.position < this.#archived.position) return undefined;
    const entry = message.kind === 'row' ? this.#decoder.decode(message.relationId, message.tuple) : null;
    if (entry instanceof Promise) return entry.then((named) => this.#open.add(encodeEntry(named)));
    if (entry?.kind === 'row') this.#openReceived = receivedOf(entry) ?? this.#openReceived;
    if (entry !== null) this.#open.add(encodeEntry(entry));
    return undefined;
  }

  #commit(position: Position, commitTimeMs: number): Promise<void> | undefined {
    this.#decoder.commit();
    const commitUs = Math.round(commitTimeMs * 1000);
    const before = this.#point;
    if (before.position < this.#archived.position)
      return position < this.#archived.position ? undefined : this.#rejoin(position, commitUs);
    if (!this.#hasOrigin && this.#timeline.detectJump(commitTimeMs, this.#openReceived))
      this.#open.add(encodeEntry(jumpEntry));
    this.#point = { position, timeMs: this.#timeline.date(commitTimeMs, this.#openReceived, wallClockMs()) };
    this.#commitUs = commitUs;
    this.#received = this.#openReceived ?? this.#received;
    this.#openReceived = null;
    for (const frame of this.#open.list) this.#committed.add(frame);
    this.#committed.add(encodeEntry({ kind: 'commit', point: this.#point }));
    this.#open = new Frames();
    // A file ends where the time goes back, so that a restore finds this point by the names of the files.
    return this.#point.timeMs < before.timeMs ? this.#flush() : undefined;
  }

  /**
   * Checks that the last commit in the target is a commit of this node. A restored database may have another history.
   */
  async #rejoin(position: Position, commitUs: number): Promise<void> {
    if (position !== this.#archived.position || commitUs !== this.#commitUs)
      throw this.#otherHistory(this.#archived);
    this.#point = this.#archived;
    this.#timeline = new Timeline(this.#point.timeMs, this.#options.received);
    await this.#store();
  }

  #otherHistory({ position }: RestorePoint): PgquorumError {
    return lost(`the database was restored: it lacks the archived commit at ${lsnText(position)}`);
  }

  async #flush(): Promise<void> {
    this.#writtenAtMs = monotonicMs();
    const { target, backup, node, signal } = this.#options;
    if (await this.#writeCommitted(signal)) {
      await this.#store();
      await target.write(reachedName(backup, node.name), String(this.#written.position), {
        signal,
        plain: true,
      });
    }
    if (monotonicMs() - this.#checkedAtMs >= intervalsPerCheck * this.#options.intervalMs)
      await this.#check();
  }

  async #writeCommitted(signal: AbortSignal): Promise<boolean> {
    const frames = this.#committed;
    if (frames.bytes === 0) return false;
    this.#committed = new Frames();
    await this.#write(frames, { position: this.#point.position, rows: 0 }, signal);
    return true;
  }

  /**
   * Writes the rows of a large transaction whose commit has not been read yet. These rows get a separate file, so that
   * every other file ends with a commit.
   */
  async #writeOpen(): Promise<void> {
    await this.#flush();
    const frames = this.#open;
    this.#open = new Frames();
    const to = { position: this.#written.position, rows: this.#written.rows + frames.list.length };
    await this.#write(frames, to, this.#options.signal);
    failpoint('archive-part-written');
  }

  async #write({ list, bytes }: Frames, to: Cursor, signal: AbortSignal): Promise<void> {
    const { target, backup, node, onFile } = this.#options;
    const file = { from: this.#written, to, timeMs: this.#point.timeMs, commitUs: this.#commitUs };
    const content = await compress(Buffer.concat(list, bytes), { level: 1 });
    await target.write(fileName(archiveFolder(backup, node.name), file), content, { signal });
    this.#written = to;
    onFile(content.length);
  }

  async #store(): Promise<void> {
    const { client, slot } = this.#options;
    const { position, timeMs } = this.#point;
    failpoint('archive-file-written');
    await client.query(
      `update pgquorum.archive set position = $2, error = null, received = coalesce($4, received),
        reached_at = timestamptz 'epoch' + $3::float8 * interval '1 microsecond' where slot = $1 and position < $2`,
      [slot, String(position), Math.round(timeMs * 1000), this.#received],
    );
    failpoint('archive-position-stored');
    this.#stream.confirm(position);
  }

  /** Checks that the manifest exists. Of the earlier archives that an incremental backup needs, checks one in turn. */
  async #checkBackup(): Promise<void> {
    const { target, backup, node, signal } = this.#options;
    const manifest = await findManifest(target, backup, { signal }).catch((cause: unknown) => {
      if (hasCode(cause, 'backup_damaged')) return 'damaged' as const;
      throw cause;
    });
    if (manifest === null) throw lost(`the manifest of the backup is missing in ${target.place}`);
    // Lists and restores report a damaged manifest. If somebody puts back a copy, this archive is still of use.
    if (manifest === 'damaged') return;
    const earlier = earlierArchives({ target, manifest, signal }, node.name);
    const archive = earlier[this.#checks++ % earlier.length];
    const gap = archive && (await gapBefore(archive, archive.until));
    if (gap) throw lost(gap);
  }

  /**
   * Checks that the target has all files written so far, and the manifest once the backup is complete. `unfinished` are
   * the files of a transaction whose commit is not archived.
   */
  async #check(): Promise<{ end: RestorePoint; commitUs: number; unfinished: string[] }> {
    const { target, backup, node, client, snapshot, isWhole, signal } = this.#options;
    if (isWhole()) await this.#checkBackup();
    const files = await listArchive({ target, backup, node, signal });
    const { end, afterGap, files: chained } = chainOf(files, snapshot);
    if (afterGap !== null || end.position < this.#written.position)
      throw lost(
        `a file of the archive is missing in ${target.place}, so the backup reaches only to ` +
          new Date(end.timeMs).toISOString(),
      );
    const { rows } = await client.query<{ has: boolean }>(
      'select pg_current_wal_insert_lsn() >= $1::pg_lsn as has',
      [lsnText(end.position)],
    );
    if (!rows[0]!.has) throw this.#otherHistory(end);
    this.#checkedAtMs = monotonicMs();
    return {
      end,
      commitUs: chained.at(-1)?.commitUs ?? 0,
      unfinished: files
        .filter(({ to }) => to.position === end.position && to.rows > 0)
        .map(({ name }) => name)
        .toReversed(),
    };
  }
}
