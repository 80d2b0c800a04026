/**
 * The loop `archive` of a replicator: it runs an `Archiver` for each archive of its node, and ends the archives
 * that cannot continue or are no longer needed.
 *
 * Invariant: a round of this loop never waits for a backup target. All access to backup targets runs in the background.
 * So a target that hangs cannot keep the node from dropping a slot that holds too much WAL.
 */
import type pg from 'pg';
import { dropSlots } from '#core/topology/index.pg.ts';
import { backupScheduleSql } from '../format/schedule.ts';
import { emitEvent } from '#core/jobs/events/log.pg.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { monotonicMs, pause } from '#core/platform/runtime.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { connectionProblem, withConnection } from '#core/postgres/connect.pg.ts';
import { locks } from '#core/postgres/locks.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { holdsLockSql } from '#core/postgres/lock-owners.pg.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { findManifest } from '../format/backups.ts';
import { openTarget, type TargetSettings } from '../targets/open.ts';
import { archiveFolder, reachedName } from './files.ts';
import { fingerprintsSql, type Fingerprints } from '#core/changelog/index.pg.ts';
import { driftOf, type ArchivedTable } from './shape.pg.ts';
import { archiveColumnsSql, archiveTablesSql, type ArchiveFacts } from './state.ts';
import { Archiver, Frontier, type Checked } from './archiver.pg.ts';

export interface KeeperOptions {
  readonly node: ClusterNode;
  readonly settings: TargetSettings & {
    readonly archiveIntervalMs: number;
    readonly archiveWalBytesMax: number;
  };
  /** See WriterOptions. */
  readonly fileBytes?: number;
  readonly logger: Logger;
  readonly onFile?: (bytes: number) => void;
}

const connection = { application: 'pgquorum archive', answerWithinMs: 20_000 };
const hasWorkSql = 'exists (select from pgquorum.archive)';
const fileBytesDefault = 8 * 1024 * 1024;
const retryBackoff = { firstMs: 250, maxMs: 10_000 };

/** Runs until the signal aborts or the connection to the node is lost. */
export async function runArchives(options: KeeperOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  await using checks = WorkChecks.on(address);
  await every(schedule, async () => {
    if (!(await checks.isAny(hasWorkSql))) return;
    await NodeLock.hold(address, 'archive', schedule, (lock) =>
      withConnection(address, connection, async (client) => {
        await using keeper = new Keeper(options, client);
        while (!schedule.signal.aborted) {
          await lock.check();
          if (!(await keeper.round())) return;
          await pause(schedule.everyMs, schedule.signal);
        }
      }),
    );
  });
}

/** Ends an archive. The slot is dropped first, because a node whose disk is full cannot record the reason. */
export async function endArchive(
  client: pg.Client,
  { slot, backup }: ArchiveFacts,
  reason: string,
  logger: Logger,
): Promise<void> {
  await dropSlots(client, `^${slot}$`);
  failpoint('archive-slot-dropped');
  const ended = await client.query(
    'update pgquorum.archive set ended = $2, error = null where slot = $1 and ended is null',
    [slot, reason],
  );
  if (ended.rowCount === 0) return;
  await emitEvent(client, 'backup', { happened: 'archive-ended', backup, detail: reason });
  logger.warn({ backup, reason }, 'the archive of a backup has ended, and the schedule begins a new backup');
}

/** Returns the reason to end an archive that keeps too much WAL, or null. */
export const overBudget = ({ walBytes, error }: ArchiveFacts, bytesMax: number): string | null =>
  walBytes === null || walBytes <= bytesMax
    ? null
    : `more than ${bytesMax} bytes of WAL (PGQUORUM_ARCHIVE_WAL_BYTES_MAX) were waiting to be archived` +
      (error === null ? '' : `: ${error}`);

interface Archive extends ArchiveFacts {
  readonly position: string | null;
  readonly lastPosition: string | null;
  /** True while the backup that began this archive is still running. */
  readonly isHeld: boolean;
  readonly isRenumbered: boolean;
  readonly hasSlot: boolean;
  readonly isScheduled: boolean;
}

const archivesSql = `select ${archiveColumnsSql}, a.position::text, a.last_position::text as "lastPosition",
  case when a.whole_at is null then exists (select from pg_locks l join pg_stat_activity h on h.pid = l.pid
    and h.usename = current_user where ${holdsLockSql(locks.archive('a.slot'))}) else false end as "isHeld",
  a.number <> n.number as "isRenumbered", coalesce(s.wal_status <> 'lost', false) as "hasSlot",
  ${backupScheduleSql} is not null as "isScheduled"
  from ${archiveTablesSql} cross join pgquorum.node n order by a.backup`;

class Keeper implements AsyncDisposable {
  readonly #options: KeeperOptions;
  readonly #client: pg.Client;
  readonly #kept = new Map<string, KeptArchive>();

  constructor(options: KeeperOptions, client: pg.Client) {
    this.#options = options;
    this.#client = client;
  }

  /** Returns false if the node has no archive. */
  async round(): Promise<boolean> {
    const client = this.#client;
    const { rows: archives } = await client.query<Archive>({ name: 'archives', text: archivesSql });
    // Use two statements, because the fingerprints of the tables must be read after the WAL position. Unchanged
    // fingerprints then show that no table was altered up to that position.
    const { rows: ends } = await client.query<{ position: string }>(
      `select (pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::text as position`,
    );
    const { rows } = await client.query<{ fingerprints: Fingerprints; snapshot: string }>({
      name: 'fingerprints',
      text: `select ${fingerprintsSql()} as fingerprints, pg_current_snapshot()::text as snapshot`,
    });
    const now = { position: BigInt(ends[0]!.position), ...rows[0]! };
    for (const [slot, kept] of this.#kept)
      if (!archives.some((archive) => archive.slot === slot)) {
        await kept.stop();
        this.#kept.delete(slot);
      }
    for (const archive of archives) {
      const kept = this.#kept.get(archive.slot) ?? new KeptArchive(this.#options, client, archive);
      this.#kept.set(archive.slot, kept);
      await kept.round(archive, now);
    }
    return archives.length > 0;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#kept.values()].map((kept) => kept.stop()));
  }
}

/** Work that runs in the background. After a failure it runs again, until it has succeeded or is stopped. */
class Task {
  readonly #abort = new AbortController();
  readonly #done: Promise<void>;

  constructor(work: (signal: AbortSignal) => Promise<void>, onFailure: (cause: unknown) => void) {
    this.#done = this.#run(work, onFailure);
  }

  async #run(
    work: (signal: AbortSignal) => Promise<void>,
    onFailure: (cause: unknown) => void,
  ): Promise<void> {
    const { signal } = this.#abort;
    for (let pauses = 0; !signal.aborted; pauses += 1) {
      const startedMs = monotonicMs();
      try {
        return await work(signal);
      } catch (cause) {
        if (signal.aborted) return;
        onFailure(cause);
      }
      if (monotonicMs() - startedMs > 6 * retryBackoff.maxMs) pauses = 0;
      await pause(backoffMs(retryBackoff, pauses), signal);
    }
  }

  /**
   * Aborts the work, and waits at most 3 seconds for it to end, because a file system that hangs ignores the signal.
   */
  async stop(): Promise<void> {
    this.#abort.abort();
    const stopped = new AbortController();
    await Promise.race([this.#done, pause(3000, stopped.signal)]);
    stopped.abort();
  }
}

/**
 * Manages one archive. Its background tasks leave an error in `#failure`, and the reason to end in `#ended`. `round`
 * writes these values to pgquorum.archive.
 */
class KeptArchive {
  readonly #options: KeeperOptions;
  readonly #client: pg.Client;
  #archive: Archive;
  #fingerprints: Fingerprints | null = null;
  #frontier: Frontier | null = null;
  #writing: Task | null = null;
  #checking: Task | null = null;
  #failure: string | null = null;
  #ended: string | null = null;
  #isAbandoned = false;

  constructor(options: KeeperOptions, client: pg.Client, archive: Archive) {
    this.#options = options;
    this.#client = client;
    this.#archive = archive;
  }

  async round(archive: Archive, now: Checked & { readonly fingerprints: Fingerprints }): Promise<void> {
    this.#archive = archive;
    const { position, wholeMs, untilMs, reachedMs, ended, isHeld, isScheduled } = archive;
    // Only a heartbeat proves that a time is reached. Another commit may be dated too late.
    const provenMs = Math.min(reachedMs!, archive.received?.sentMs || Infinity);
    const isTakenOver = untilMs !== null && (ended !== null || provenMs >= untilMs);
    if (!isHeld && (position === null || !isScheduled || isTakenOver || this.#isAbandoned))
      return this.#forget();
    if (position === null) return;
    if (!isHeld && wholeMs === null) this.#checking ??= this.#task((signal) => this.#checkBackup(signal));
    if (ended !== null) return this.#writing?.stop();
    const reason = this.#whyEnded();
    if (reason !== null) {
      await this.#writing?.stop();
      return endArchive(this.#client, archive, reason, this.#options.logger);
    }
    await this.#compare(now);
    this.#writing ??= this.#task((signal) => this.#write(signal));
    if (this.#failure !== null && this.#failure !== archive.error) {
      this.#options.logger.warn(
        { backup: archive.backup, reason: this.#failure },
        'cannot archive, and will retry',
      );
      await this.#update('error = $2', this.#failure);
    }
    this.#failure = null;
  }

  async stop(): Promise<void> {
    await Promise.all([this.#writing?.stop(), this.#checking?.stop()]);
  }

  #whyEnded(): string | null {
    const { isRenumbered, hasSlot, slot } = this.#archive;
    if (isRenumbered) return 'the database was restored or replaced';
    if (!hasSlot) return `the slot ${slot} was dropped or invalidated`;
    return this.#ended ?? overBudget(this.#archive, this.#options.settings.archiveWalBytesMax);
  }

  /**
   * Lets the archiver read up to the current WAL position, unless a table has changed so that it no longer fits the
   * dump.
   */
  async #compare(now: Checked & { readonly fingerprints: Fingerprints }): Promise<void> {
    const { position, lastPosition, outdated } = this.#archive;
    const frontier = (this.#frontier ??= new Frontier(BigInt(position!)));
    if (lastPosition !== null) return frontier.endAt(BigInt(lastPosition));
    this.#fingerprints ??= (await this.#read<{ fingerprints: Fingerprints }>('fingerprints')).fingerprints;
    const drift = driftOf(this.#fingerprints, now.fingerprints);
    if (drift?.ends)
      return this.#update('outdated = $2, last_position = $3', drift.reason, String(frontier.position));
    frontier.advance(now);
    if (drift !== null && outdated === null) await this.#update('outdated = $2', drift.reason);
  }

  async #write(signal: AbortSignal): Promise<void> {
    const { node, settings, fileBytes = fileBytesDefault, onFile = () => undefined } = this.#options;
    const { slot, backup, place } = this.#archive;
    const row = await this.#read<
      { tables: ArchivedTable[] } & Record<'first' | 'firstUs' | 'at' | 'atUs', string>
    >(
      `tables, first_position::text as first, ${microsSql('first_at')} as "firstUs", position::text as at,
        ${microsSql('reached_at')} as "atUs"`,
    );
    const archiver = new Archiver({
      node,
      client: this.#client,
      target: await openTarget(settings, place),
      backup,
      slot,
      tables: row.tables,
      snapshot: { position: BigInt(row.first), timeMs: Number(row.firstUs) / 1000 },
      stored: { position: BigInt(row.at), timeMs: Number(row.atUs) / 1000 },
      received: this.#archive.received,
      frontier: this.#frontier!,
      isWhole: () => this.#archive.wholeMs !== null,
      intervalMs: settings.archiveIntervalMs,
      fileBytes,
      onFile,
      signal,
    });
    try {
      await archiver.run();
      this.#ended = this.#archive.outdated;
    } catch (cause) {
      if (!hasCode(cause, 'position_lost')) throw cause;
      this.#ended = cause.detail;
    }
  }

  /**
   * Checks whether a backup that has stopped running is complete. The backup may have succeeded, failed or been killed;
   * only a manifest proves that it has succeeded.
   */
  async #checkBackup(signal: AbortSignal): Promise<void> {
    const { backup, place } = this.#archive;
    const target = await openTarget(this.#options.settings, place);
    const manifest = await findManifest(target, backup);
    const { name } = this.#options.node;
    const first = (await this.#read<{ first: string }>('first_position::text as first')).first;
    if (manifest?.nodes.some((node) => node.name === name && node.position === first)) {
      const wholeAt = manifest.nodes
        .map(({ at }) => at)
        .toSorted()
        .at(-1);
      const inParts = manifest.collections.some(
        ({ definition }) => definition.replicationFactor !== undefined,
      );
      const nodes = manifest.nodes.map((node) => node.name);
      return this.#update('whole_at = $2, nodes = $3, in_parts = $4', wholeAt, nodes, inParts);
    }
    await this.#writing?.stop();
    if (manifest === null) {
      await target.remove(reachedName(backup, name), { signal });
      await target.removeFolder(archiveFolder(backup, name), { signal });
    }
    this.#isAbandoned = true;
  }

  async #forget(): Promise<void> {
    const { slot, backup } = this.#archive;
    await this.stop();
    await dropSlots(this.#client, `^${slot}$`);
    await this.#client.query('delete from pgquorum.archive where slot = $1', [slot]);
    this.#options.logger.info(
      { backup },
      'the archive of a backup is no longer needed, and its slot is dropped',
    );
  }

  #task(work: (signal: AbortSignal) => Promise<void>): Task {
    return new Task(work, (cause) => (this.#failure = connectionProblem(cause)));
  }

  async #read<R extends pg.QueryResultRow>(columns: string): Promise<R> {
    const sql = `select ${columns} from pgquorum.archive where slot = $1`;
    return (await this.#client.query<R>(sql, [this.#archive.slot])).rows[0]!;
  }

  async #update(set: string, ...values: unknown[]): Promise<void> {
    await this.#client.query(`update pgquorum.archive set ${set} where slot = $1`, [
      this.#archive.slot,
      ...values,
    ]);
  }
}

const microsSql = (time: string): string => `(extract(epoch from ${time}) * 1000000)::bigint::text`;
