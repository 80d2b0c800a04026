/**
 * Completes transactions for which the WAL is not enough, by reading from the origin's tables. One query serves many
 * consecutive transactions, so a reader that is far from its origin does not pay round trips for each of them.
 *
 * Readers outside the cluster need whole rows, but the nodes that read the same topic need exactly what a transaction
 * wrote. So a delta stays a delta, and the whole row is attached to it as `shown`. If the row is gone, outside readers
 * get the delete of the row, which carries the delta as `original`.
 *
 * Invariant: transactions are returned in the order in which they came. At most about `bytesMax` bytes of states are in
 * memory.
 */
import type pg from 'pg';
import { noteUnversionedSql } from '../../tables/unversioned-writes.ts';
import {
  keyText,
  type Change,
  type ConflictChange,
  type LogBatch,
  type Position,
  type RowByRow,
  type WriteChange,
} from '../../model/changes/change.ts';
import { shownRow, withWholeRow } from '../../model/changes/delta.ts';
import { sameClock } from '../../model/clocks/clock.ts';
import { sameDot, type NodeNumber } from '../../model/clocks/dot.ts';
import { isPgquorumError } from '../../platform/errors/error.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { OriginCatalog } from './catalog.pg.ts';
import type { Joined, Reread } from './join.ts';
import type { ReplicaFallback } from './replica-fallback.pg.ts';
import { rereadConflicts, rereadWrites } from './reread.pg.ts';
import { partsBySize } from './state-size.pg.ts';

/** A transaction as the WAL has it, or a part of a large one. Only the last part has a position. */
export interface JoinedTransaction {
  readonly joined: Joined;
  readonly xid: number;
  readonly position: Position | null;
  readonly commitLsn: bigint;
  readonly commitTimeMs: number;
}

export interface RereaderOptions {
  readonly origin: NodeNumber;
  readonly sql: () => Promise<pg.Client>;
  readonly catalog: OriginCatalog;
  readonly fallback: ReplicaFallback | null;
  readonly signal: AbortSignal;
  readonly bytesMax: number;
  /**
   * If the total size of a transaction's states exceeds this, the transaction is not applied atomically (`rowByRow`).
   */
  readonly transactionBytesMax: number;
  /** How many keys are read in one statement. */
  readonly keysMax: number;
  /** Called with the bytes that were read, for the bandwidth limit. */
  readonly spend: (bytes: number) => void;
  readonly onRowless?: ((collection: string, keys: readonly string[]) => void) | undefined;
}

/** The state of a key that was read again. Null if there is nothing to send. */
type Found = WriteChange | null;

export class Rereader {
  readonly #options: RereaderOptions;
  #held: JoinedTransaction[] = [];
  #keys = 0;
  #bytes = 0;

  constructor(options: RereaderOptions) {
    this.#options = options;
  }

  get isEmpty(): boolean {
    return this.#held.length === 0;
  }

  /** If true, call `drain` before adding more. */
  get isFull(): boolean {
    const { keysMax, bytesMax } = this.#options;
    return this.#keys >= keysMax || this.#bytes >= bytesMax || this.#held.length >= keysMax;
  }

  /**
   * Returns the transaction as a batch at once if it needs no query and no earlier transaction waits. Otherwise returns
   * null, and `drain` returns the batch later.
   */
  add(transaction: JoinedTransaction): LogBatch | null {
    const { joined, position } = transaction;
    const keys = joined.reread.length + joined.rereadConflicts.length;
    if (this.isEmpty && keys === 0 && joined.unversioned.length === 0)
      return this.#batch(transaction, {
        changes: withSigns(joined.changes, joined),
        bytes: joined.bytes,
        position,
        rowByRow: joined.tooLarge ? 'size' : undefined,
      });
    this.#held.push(transaction);
    this.#keys += keys;
    this.#bytes += joined.bytes;
    return null;
  }

  async *drain(): AsyncGenerator<LogBatch> {
    const held = this.#held;
    this.#held = [];
    this.#keys = 0;
    this.#bytes = 0;
    await this.#noteUnversioned(held);
    const records = await this.#records(held);
    const wanted = Map.groupBy(
      held.flatMap(({ joined }) => joined.reread),
      ({ collection }) => collection,
    );
    const bytesMax = Math.ceil(this.#options.bytesMax / Math.max(1, wanted.size));
    const queues = new Map(
      wanted
        .entries()
        .map(([collection, keys]) => [collection, new StateQueue(this.#parts(collection, keys, bytesMax))]),
    );
    for (const transaction of held) yield* this.#complete(transaction, queues, records);
  }

  /**
   * Rows without versions cannot be sent. This records their collections on the origin, and the health check reports
   * them (tables/unversioned-writes.ts).
   */
  async #noteUnversioned(held: readonly JoinedTransaction[]): Promise<void> {
    const latest = new Map<string, JoinedTransaction>();
    for (const transaction of held)
      for (const collection of transaction.joined.unversioned) latest.set(collection, transaction);
    for (const [collection, { commitTimeMs, xid }] of latest)
      await (await this.#options.sql()).query(noteUnversionedSql, [collection, new Date(commitTimeMs), xid]);
  }

  /**
   * Maps ids to conflict records. Each record has reached at least the last state that the WAL shows for it in these
   * transactions.
   */
  async #records(held: readonly JoinedTransaction[]): Promise<ReadonlyMap<string, ConflictChange>> {
    const refs = new Map(held.flatMap(({ joined }) => joined.rereadConflicts).map((ref) => [ref.id, ref]));
    if (refs.size === 0) return new Map();
    const read = await rereadConflicts(await this.#options.sql(), [...refs.values()], this.#options.signal);
    return new Map(read.map((change) => [change.record.id, change]));
  }

  /** Returns a transaction in several batches if its states do not fit into memory together. */
  async *#complete(
    transaction: JoinedTransaction,
    queues: ReadonlyMap<string, StateQueue>,
    records: ReadonlyMap<string, ConflictChange>,
  ): AsyncGenerator<LogBatch> {
    const { joined, position } = transaction;
    const gaps = new Map(joined.gaps);
    let changes: Change[] = [...joined.changes];
    let bytes = changes.length === 0 ? 0 : joined.bytes;
    let total = bytes;
    let rowByRow: RowByRow | undefined = joined.tooLarge ? 'size' : undefined;
    for (const [collection, wanted] of Map.groupBy(joined.reread, (reread) => reread.collection))
      try {
        let at = 0;
        for await (const found of queues.get(collection)!.take(wanted.length)) {
          const { states, isFetched } = changesOf(found, wanted.slice(at, at + found.length));
          total += rowBytes(states);
          if (total > this.#options.transactionBytesMax) rowByRow = 'size';
          if (changes.length > 0 && bytes + rowBytes(states) > this.#options.bytesMax) {
            yield this.#batch(transaction, { changes, bytes, position: null, rowByRow });
            changes = [];
            bytes = 0;
          }
          if (isFetched) rowByRow ??= 'fetched';
          at += found.length;
          changes.push(...states);
          bytes += rowBytes(states);
        }
      } catch (cause) {
        if (this.#options.signal.aborted || isUnreachable(cause)) throw cause;
        gaps.set(collection, { kind: 'gap', collection, reason: reasonOf(cause) });
      }
    changes.push(...joined.rereadConflicts.flatMap(({ id }) => records.get(id) ?? []));
    changes = withSigns(changes, { ...joined, gaps });
    yield this.#batch(transaction, { changes, bytes, position, rowByRow });
  }

  /** Returns one result for each wanted key, in order. Ends early if the collection was dropped, with all its rows. */
  async *#parts(collection: string, wanted: readonly Reread[], bytesMax: number): AsyncGenerator<Found[]> {
    const { catalog, fallback, signal, keysMax, spend, onRowless } = this.#options;
    const sql = await this.#options.sql();
    for (let at = 0; at < wanted.length; at += keysMax) {
      const chunk = wanted.slice(at, at + keysMax);
      const parts = await catalog.reading(collection, (source) => partsBySize(sql, source, chunk, bytesMax));
      if (parts === undefined) return;
      for (const part of parts) {
        const result = await catalog.reading(collection, (source) => rereadWrites(sql, source, part, signal));
        if (result === undefined) return;
        const { states, rowless, cleaned } = result;
        if (rowless.length > 0) onRowless?.(collection, rowless.map(keyText));
        if (cleaned.length > 0 && fallback !== null)
          for (const [reread, state] of await fallback.read(sql, { collection, wanted: cleaned }, signal))
            states.set(reread, state);
        spend(rowBytes([...states.values()]));
        yield part.map((reread) => states.get(reread) ?? null);
      }
    }
  }

  #batch(
    { commitLsn, commitTimeMs, joined: { writerEpoch } }: JoinedTransaction,
    part: Pick<LogBatch, 'changes' | 'bytes' | 'position'> & { readonly rowByRow: RowByRow | undefined },
  ): LogBatch {
    const { changes, bytes, position, rowByRow } = part;
    const batch = {
      origin: this.#options.origin,
      changes,
      position,
      commitTimeMs,
      commitLsn,
      bytes,
      ...(writerEpoch !== undefined && { writerEpoch }),
    };
    return rowByRow === undefined ? batch : { ...batch, rowByRow };
  }
}

/** Hands out the states of one collection to consecutive transactions. After a failure, all later calls fail too. */
class StateQueue {
  readonly #parts: AsyncGenerator<Found[]>;
  #left: Found[] = [];
  #failure: { readonly cause: unknown } | null = null;

  constructor(parts: AsyncGenerator<Found[]>) {
    this.#parts = parts;
  }

  async *take(count: number): AsyncGenerator<Found[]> {
    while (count > 0) {
      if (this.#failure !== null) throw this.#failure.cause;
      if (this.#left.length === 0) {
        const next = await this.#parts.next().catch((cause: unknown) => {
          this.#failure = { cause };
          throw cause;
        });
        if (next.done === true) return;
        this.#left = next.value;
      }
      const taken = this.#left.splice(0, count);
      count -= taken.length;
      yield taken;
    }
  }
}

/**
 * Returns the changes to send for the states that were read. `isFetched` is true if one of these changes is a state
 * that is newer than its transaction.
 */
function changesOf(
  found: readonly Found[],
  wanted: readonly Reread[],
): { states: WriteChange[]; isFetched: boolean } {
  const states: WriteChange[] = [];
  let isFetched = false;
  for (const [at, state] of found.entries()) {
    if (state === null) continue;
    const { change } = wanted[at]!;
    const isLater = isNewer(state, wanted[at]!);
    const exact = change === undefined ? null : withWholeRow(change, state, isLater);
    isFetched ||= exact === null && isLater;
    const isGone = change !== undefined && isLater && state.version.deleted;
    states.push(exact ?? (isGone ? { ...state, original: change } : state));
  }
  return { states, isFetched };
}

/** Whether the key was written again since the transaction for which it was read. */
const isNewer = (state: WriteChange, { version, seen }: Reread): boolean =>
  !(
    sameDot(state.version.dot, version.dot) &&
    sameClock(state.seen ?? state.version.clock, seen ?? version.clock)
  );

/** Adds the records of requests, the gaps, the heartbeat and the schema change after the other changes. */
function withSigns(changes: Change[], { requests, gaps, heartbeat, schema }: Joined): Change[] {
  for (const record of requests) changes.push({ kind: 'request', record });
  changes.push(...gaps.values());
  if (heartbeat) changes.push({ kind: 'heartbeat' });
  if (schema !== null) changes.push(schema);
  return changes;
}

/** Returns the error message without its details, which may quote row data. */
export const reasonOf = (cause: unknown): string =>
  (isPgquorumError(cause) ? cause.detail : String((cause as Error).message)).slice(0, 500);

const rowBytes = (changes: readonly WriteChange[]): number =>
  changes.reduce(
    (sum, change) =>
      (shownRow(change)?.values ?? []).reduce((bytes, value) => bytes + (value?.length ?? 0), sum),
    0,
  );
