/**
 * The change log of an origin, read directly from its WAL. It reads the messages of a slot, joins them by transaction,
 * and returns them as batches.
 *
 * There is one stream, number 0. Positions are the end LSNs of commits, because LSNs inside transactions are not
 * monotonic, or the LSNs of keepalives, with which an idle reader advances.
 */
import type pg from 'pg';
import { noteUnversionedSql } from '../../collections/unversioned-writes.ts';
import {
  keyText,
  type Change,
  type LogBatch,
  type Position,
  type WriteChange,
} from '../../model/changes/change.ts';
import { covers, includes, type Clock } from '../../model/clocks/clock.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import type { Pace } from '../../platform/bandwidth/pace.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import { lsnFromText } from '../lsn.ts';
import type { ChangeLogReader, HeldPositions, Positions } from '../port.ts';
import { OriginCatalog } from './catalog.pg.ts';
import { TransactionJoin, type Joined, type RelationRole, type Reread } from './join.ts';
import { parsePgoutput, type PgoutputMessage, type Tuple } from './pgoutput.ts';
import { PublicationCheck } from './publication.pg.ts';
import { ReplicaFallback, type ReplicaFallbackOptions } from './replica-fallback.pg.ts';
import { rereadConflicts, rereadWrites } from './reread.pg.ts';
import { SlotStream } from './slot.pg.ts';
import { partsBySize } from './state-size.pg.ts';

export interface WalOptions {
  readonly node: NodeAddress;
  readonly origin: NodeNumber;
  readonly slot: string;
  /** Oid of the publication for which the slot was created. */
  readonly publication: number | null;
  readonly transactionBytesMax: number;
  /** If set, `slot` is the name of a temporary copy of one of these slots. See SlotOptions. */
  readonly copyOf?: readonly string[];
  /** See SlotOptions. */
  readonly sole?: boolean;
  /** See SlotOptions. */
  readonly confirmed?: boolean;
  /** See SlotOptions. */
  readonly keepsBefore?: boolean;
  /** How many bytes the stream may buffer ahead of its consumer, without the transaction that is being joined. */
  readonly aheadBytesMax?: number;
  /** Limits the reading speed. */
  readonly pace?: Pace | undefined;
  /**
   * Set for readers outside the cluster. They also get rows that were cleaned away here because other nodes now hold
   * the shard.
   */
  readonly fallback?: ReplicaFallbackOptions;
  /** Called with keys whose row was removed without firing the triggers. */
  readonly onRowless?: (collection: string, keys: readonly string[]) => void;
}

/** How many keys are read in one statement, and returned at once from a large transaction. */
const chunkKeys = 1000;
/** How many bytes the states of such a chunk may use. */
const chunkBytes = 8 * 1024 * 1024;

interface OpenTransaction {
  readonly join: TransactionJoin;
  readonly commitLsn: bigint;
  readonly commitTimeMs: number;
}

/** The result of one message. Several batches if rows have to be read again. */
type Handled = LogBatch | AsyncGenerator<LogBatch> | null;

const lockedMs = 10_000;

export class WalChangeLog implements ChangeLogReader {
  readonly origin: NodeNumber;
  private readonly options: WalOptions;
  private stream: SlotStream | null = null;

  constructor(options: WalOptions) {
    this.options = options;
    this.origin = options.origin;
  }

  /** Bytes that the stream has buffered and the consumer has not read yet. */
  get bytesAhead(): number {
    return this.stream?.bytesAhead ?? 0;
  }

  async *read({ from, signal }: { from: Positions; signal: AbortSignal }): AsyncGenerator<LogBatch> {
    const { node, slot, publication } = this.options;
    const start = from.get(0);
    if (start === undefined)
      throw new PgquorumError('invariant_broken', `slot ${slot} cannot be read without a start position`);
    const sql = await connect(node, { application: `pgquorum ${slot} re-read`, answerWithinMs: 60_000 });
    // If a table is locked for longer, its collection is copied later. The other collections do not wait.
    await sql.query(`set lock_timeout = ${lockedMs}`);
    const { aheadBytesMax, confirmed, copyOf, keepsBefore, origin, pace, sole } = this.options;
    const stream = new SlotStream({
      node,
      slot,
      from: start,
      publication,
      copyOf,
      keepsBefore,
      pace,
      sole,
      confirmed: confirmed === true ? { name: node.name, number: origin } : undefined,
      ...(aheadBytesMax === undefined ? {} : { aheadBytesMax }),
    });
    try {
      await stream.open();
      this.stream = stream;
      const reading = new Reading({ ...this.options, stream, sql, signal, from: start });
      await reading.begin();
      yield* reading.batches();
    } catch (cause) {
      if (!signal.aborted) throw cause;
    } finally {
      // After an abort the consumer may still confirm batches that it is processing, so the stream stays open until
      // `close`.
      if (!signal.aborted) await this.close();
      await closeClient(sql);
    }
  }

  confirm(_stream: number, position: Position): void {
    this.stream?.confirm(position);
  }

  async positions(): Promise<HeldPositions> {
    const client = await connect(this.options.node, {
      application: `pgquorum ${this.options.slot} positions`,
    });
    try {
      const rows = await client.query<{ first: string | null; end: string }>(
        'select (select confirmed_flush_lsn::text from pg_replication_slots where slot_name = $1) as first, ' +
          'pg_current_wal_flush_lsn()::text as end',
        [this.options.slot],
      );
      const { first, end } = rows.rows[0]!;
      return first === null
        ? new Map()
        : new Map([[0, { first: lsnFromText(first), end: lsnFromText(end) }]]);
    } finally {
      await client.end();
    }
  }

  async close(): Promise<void> {
    const stream = this.stream;
    this.stream = null;
    await stream?.close();
  }
}

/** One pass of reading the slot, from its start to its end. */
class Reading {
  private readonly options: WalOptions & {
    readonly stream: SlotStream;
    readonly sql: pg.Client;
    readonly signal: AbortSignal;
    readonly from: Position;
  };
  private readonly catalog: OriginCatalog;
  private readonly published: PublicationCheck;
  private readonly fallback: ReplicaFallback | null;
  private readonly roles = new Map<number, RelationRole>();
  private readonly types = new Map<number, string>();
  private readonly sent = new SentStates();
  private transaction: OpenTransaction | null = null;
  /** The newest position that the stream has passed but not yet reported to the consumer. */
  private passed: Position | null = null;
  /** The newest position that was returned. While the origin is idle, keepalives repeat it or may be behind it. */
  private reached: Position;

  constructor(options: Reading['options']) {
    this.options = options;
    this.reached = options.from;
    this.catalog = new OriginCatalog(options.sql);
    this.published = new PublicationCheck(options.sql, options);
    this.fallback = options.fallback === undefined ? null : new ReplicaFallback(options.fallback);
  }

  async begin(): Promise<void> {
    await this.published.run(performance.now());
    await this.catalog.reload();
  }

  async *batches(): AsyncGenerator<LogBatch> {
    const { stream, signal } = this.options;
    for (;;) {
      let message = stream.poll();
      if (message === null) {
        if (this.passed !== null) yield this.passedBatch();
        message = await stream.next(signal);
        if (message === null) return;
      }
      if (signal.aborted) return;
      // On an idle stream, heartbeats make sure that this check runs.
      if (this.published.isDue(performance.now())) await this.published.run(performance.now());
      if (message.kind === 'keepalive') {
        if (this.transaction === null && message.lsn > this.reached) this.passed = message.lsn;
        continue;
      }
      const handled = this.handle(parsePgoutput(message.message));
      const batch = handled instanceof Promise ? await handled : handled;
      if (batch === null) continue;
      if (Symbol.asyncIterator in batch) yield* batch;
      else yield batch;
    }
  }

  /** Returns null if there is nothing to return yet. Waits only if it has to query the origin. */
  private handle(message: PgoutputMessage): Handled | Promise<null> {
    switch (message.kind) {
      case 'row': {
        const { join } = this.current();
        const role = this.roles.get(message.relationId);
        if (role === undefined)
          throw new PgquorumError(
            'invariant_broken',
            `a row of relation ${message.relationId} came before its description`,
          );
        addRow(join, role, message.tuple);
        return join.full ? this.finish(join.take(), null) : null;
      }
      case 'begin':
        this.transaction = {
          join: new TransactionJoin({ bytesMax: this.options.transactionBytesMax, chunkKeys }),
          commitLsn: message.commitLsn,
          commitTimeMs: message.commitTimeMs,
        };
        return null;
      case 'commit':
        return this.commit(message.endLsn);
      case 'relation':
        return this.catalog.reload().then(async () => {
          this.roles.set(message.relation.id, await this.catalog.roleOf(message.relation, this.types));
          return null;
        });
      case 'type':
        this.types.set(message.oid, message.name);
        return null;
      case 'ignored':
        return null;
    }
  }

  private current(): OpenTransaction {
    if (this.transaction === null)
      throw new PgquorumError('invariant_broken', 'a row came outside of a transaction');
    return this.transaction;
  }

  private commit(endLsn: bigint): Handled {
    const joined = this.current().join.take();
    return joined.unversioned.length === 0
      ? this.committed(joined, endLsn)
      : this.noteUnversioned(joined, endLsn);
  }

  /**
   * Rows without versions cannot be sent. The origin records them, and health reports them
   * (collections/unversioned-writes.ts).
   */
  private async *noteUnversioned(joined: Joined, endLsn: bigint): AsyncGenerator<LogBatch> {
    const at = new Date(this.current().commitTimeMs);
    await this.options.sql.query(noteUnversionedSql, [joined.unversioned, at]);
    const batch = this.committed(joined, endLsn);
    if (batch === null) return;
    if (Symbol.asyncIterator in batch) yield* batch;
    else yield batch;
  }

  private committed(joined: Joined, endLsn: bigint): Handled {
    if (
      joined.changes.length === 0 &&
      joined.reread.length === 0 &&
      joined.rereadConflicts.length === 0 &&
      !joined.heartbeat &&
      joined.gaps.size === 0
    ) {
      this.transaction = null;
      this.passed = endLsn;
      return null;
    }
    return this.finish(joined, endLsn);
  }

  private finish(joined: Joined, position: Position | null): Handled {
    // Readers outside the cluster get every operation.
    const reread =
      this.fallback === null ? joined.reread.filter((one) => !this.sent.hasOperation(one)) : joined.reread;
    if (reread.length === 0 && joined.rereadConflicts.length === 0)
      return this.batch(joined, joined.changes, position);
    return this.reread({ ...joined, reread }, position);
  }

  /**
   * Returns the rows in parts, so that a transaction that was too large for memory is never held as a whole. Only the
   * last part has the position.
   */
  private async *reread(joined: Joined, position: Position | null): AsyncGenerator<LogBatch> {
    const { sql, stream, signal } = this.options;
    const { heartbeat } = joined;
    const gaps = new Map(joined.gaps);
    let part: { bytes: number; changes: Change[] } = joined;
    for (const [collection, wanted] of Map.groupBy(joined.reread, (one) => one.collection))
      try {
        for await (const changes of this.rereadParts(collection, wanted)) {
          if (part.changes.length > 0)
            yield this.batch({ heartbeat: false, gaps: noGaps, bytes: part.bytes }, part.changes, null);
          part = { bytes: rowBytes(changes), changes };
          stream.spend(part.bytes);
        }
      } catch (cause) {
        if (signal.aborted || isUnreachable(cause)) throw cause;
        gaps.set(collection, reasonOf(cause));
      }
    if (joined.rereadConflicts.length > 0)
      part.changes.push(...(await rereadConflicts(sql, joined.rereadConflicts, signal)));
    yield this.batch({ heartbeat, gaps, bytes: part.bytes }, part.changes, position);
  }

  private async *rereadParts(collection: string, wanted: readonly Reread[]): AsyncGenerator<WriteChange[]> {
    const { sql, signal, onRowless, transactionBytesMax } = this.options;
    const bytesMax = Math.min(chunkBytes, transactionBytesMax);
    for (let at = 0; at < wanted.length; at += chunkKeys) {
      const chunk = wanted.slice(at, at + chunkKeys);
      const parts = await this.catalog.reading(collection, (source) =>
        partsBySize(sql, source, chunk, bytesMax),
      );
      for (const part of parts ?? []) {
        const result = await this.catalog.reading(collection, (source) =>
          rereadWrites(sql, source, part, signal),
        );
        if (result === undefined) break; // the collection was dropped meanwhile, with all its rows
        if (result.rowless.length > 0) onRowless?.(collection, result.rowless.map(keyText));
        const { changes, cleaned } = result;
        for (const change of changes) this.sent.note(change);
        if (cleaned.length > 0 && this.fallback !== null)
          changes.push(...(await this.fallback.read(sql, { collection, wanted: cleaned }, signal)));
        yield changes;
      }
    }
  }

  private batch(
    { heartbeat, gaps, bytes }: Pick<Joined, 'heartbeat' | 'gaps' | 'bytes'>,
    changes: readonly Change[],
    position: Position | null,
  ): LogBatch {
    const { commitLsn, commitTimeMs } = this.current();
    if (position !== null) {
      this.transaction = null;
      this.passed = null;
      this.reached = position;
    }
    const all: Change[] = heartbeat || gaps.size > 0 ? [...changes] : (changes as Change[]);
    for (const [collection, reason] of gaps) all.push({ kind: 'gap', collection, reason });
    if (heartbeat) all.push({ kind: 'heartbeat' });
    return {
      origin: this.options.origin,
      stream: 0,
      changes: all,
      position,
      commitTimeMs,
      commitLsn,
      bytes,
    };
  }

  private passedBatch(): LogBatch {
    const position = this.passed!;
    this.passed = null;
    this.reached = position;
    return {
      origin: this.options.origin,
      stream: 0,
      changes: [],
      position,
      commitTimeMs: 0,
      commitLsn: position,
      bytes: 0,
    };
  }
}

const noGaps: Joined['gaps'] = new Map();

/** If a row cannot be read, its collection gets a gap. The other collections continue. */
function addRow(join: TransactionJoin, role: RelationRole, tuple: Tuple): void {
  try {
    join.add(role, tuple);
  } catch (cause) {
    if (role.kind !== 'rows' && role.kind !== 'versions') throw cause;
    join.miss(role.table.collection, reasonOf(cause));
  }
}

/** Returns the error message without its details, which may quote row data. */
const reasonOf = (cause: unknown): string =>
  (isPgquorumError(cause) ? cause.detail : String((cause as Error).message)).slice(0, 500);

const rowBytes = (changes: readonly WriteChange[]): number =>
  changes.reduce(
    (sum, { row }) => (row?.values ?? []).reduce((bytes, value) => bytes + (value?.length ?? 0), sum),
    0,
  );

const keysMax = 10_000;

/**
 * Remembers what each key had seen when a reader recently returned its state.
 *
 * An operation on CRDT fields makes no new version. For each operation the whole state is read again and returned. That
 * state includes all operations that were committed before the read, so the next operations in the log may have nothing
 * new. Without this class, each operation on a busy counter would cost a read, and a reader that is behind would stay
 * behind.
 *
 * Invariant: a state is left out only if the same reader returned it earlier. A reader that continues from a later
 * position has already received it.
 */
class SentStates {
  readonly #seen = new Map<string, Clock>();

  note({ collection, key, version, seen }: WriteChange): void {
    if (version.crdt === null) return;
    const name = nameOf(collection, key);
    this.#seen.delete(name);
    this.#seen.set(name, seen ?? version.clock);
    if (this.#seen.size > keysMax) this.#seen.delete(this.#seen.keys().next().value!);
  }

  /**
   * Whether a state that includes this operation was returned. Never true for a write, because each write is returned
   * separately.
   */
  hasOperation({ collection, key, version, seen }: Reread): boolean {
    if (seen === null) return false;
    const sent = this.#seen.get(nameOf(collection, key));
    return sent !== undefined && covers(sent, version.dot) && includes(sent, seen);
  }
}

const nameOf = (collection: string, key: Reread['key']): string => `${collection} ${keyText(key)}`;
