/**
 * The two ends of a copy of whole states. Joining, resync, moving shards and repair copy from one node to another
 * (copy.pg.ts).
 */
import type { DataChange, KeyTexts, StatePlace } from '../../model/changes/change.ts';

export interface StateBatch {
  readonly collection: string;
  /** Whole states, and closed conflict records of the same keys. */
  readonly changes: readonly DataChange[];
  /** The number of keys whose state is in this batch. */
  readonly states: number;
  /** The number of keys before `next` that were left out, because the sink does not need them. */
  readonly skipped: number;
  /**
   * Keys whose version is not a tombstone, but whose row is missing: the row was deleted without firing the triggers.
   * They are not copied.
   */
  readonly rowless: readonly KeyTexts[];
  /** Keys whose row contains a value that the source can store but cannot send. */
  readonly unsendable: readonly KeyTexts[];
  /** Where the next batch begins. Null after the last one. */
  readonly next: StatePlace | null;
}

/**
 * The states of one collection. Every source promises:
 * - A state is whole. The row or tombstone, the version, the clock `seen`, CRDT fields, remembered gateway requests and
 *   open losers with their rows are from one moment. Closed conflict records may be newer.
 * - A state is durable at the source before it is returned.
 * - Keys come in the order of shards and keys, each of them once. Reading can continue at any `next`, also later and in
 *   another process.
 * - A key that was already read is not read again if it is written later: that write must arrive by the change log.
 * - Memory is bounded: a batch holds few states (a large one alone), and only a few batches are read ahead.
 */
export interface StateSource {
  /** Reads from a place to the end of `lastShard`, or of the collection. */
  from(place: StatePlace, lastShard?: number): AsyncIterable<StateBatch>;
  /** Reads these keys. Keys that the source has never had are left out. `next` is always null. */
  of(keys: readonly KeyTexts[]): AsyncIterable<StateBatch>;
}

/** A state that the sink could not store: a unique index or foreign key prevents it, or the value is refused. */
export interface RefusedState {
  readonly key: KeyTexts;
  readonly sqlstate: string | null;
  readonly reason: string;
  /** The sink has the same write from a change log, parked or as a dead letter. Only a repair looks for it. */
  readonly isKnown: boolean;
}

export interface SinkResult {
  /** The number of keys whose winning version has changed at the sink. */
  readonly written: number;
  readonly conflicts: number;
  readonly refused: readonly RefusedState[];
  /** States that the sink has parked. It writes them when the row that blocks them has changed. */
  readonly waiting: readonly RefusedState[];
}

/**
 * Takes states. Every sink promises:
 * - When `take` resolves, the batch is durable, except for refused states. So the end of the batch can be saved as the
 *   progress of the copy.
 * - States are merged. The sink loses nothing that the source has not seen, and concurrent writes leave the same
 *   conflict records as if they had come by the change log.
 * - A batch may come more than once, and batches may come in any order.
 * - If `take` rejects, a part of the batch may have been stored.
 */
export interface StateSink {
  take(batch: StateBatch, signal: AbortSignal): Promise<SinkResult>;
  close(): Promise<void>;
}
