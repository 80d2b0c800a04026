/**
 * Gives each change of one log its place in its transaction: an index, and whether it is the last change. Consumers
 * that read changes one by one need the place. No I/O; it only keeps its own state.
 *
 * The last batch of a transaction may have no change for the reader: the WAL had no further change, or a filter removed
 * the changes. So the last change of each earlier batch is held back until it is known whether another change follows.
 *
 * Invariant: the changes of a transaction are numbered from 0 without a gap, and exactly the final one is `last`.
 */
import type { Change, LogBatch, RowByRow } from '../../model/changes/change.ts';
import type { Commit, TransactionPlace } from './message.ts';

export interface PlacedChange<C extends Change = Change> {
  readonly change: C;
  readonly commit: Commit;
  readonly place: TransactionPlace;
}

export class TransactionPlaces<C extends Change = Change> {
  #held: C | null = null;
  #index = 0;
  #rowByRow: RowByRow | undefined;

  /**
   * `changes` are those changes of the batch that the reader gets. Call this for every batch, even if `changes` is
   * empty.
   */
  place(batch: Omit<LogBatch, 'changes'>, changes: readonly C[]): PlacedChange<C>[] {
    const ends = batch.position !== null;
    const all = this.#held === null ? changes : [this.#held, ...changes];
    // Once `rowByRow` is `size`, keep that value: it means that readers must not buffer this large transaction.
    const rowByRow = this.#rowByRow === 'size' ? 'size' : (batch.rowByRow ?? this.#rowByRow);
    const ready = ends ? all : all.slice(0, -1);
    const first = this.#index;
    this.#held = all[ready.length] ?? null;
    this.#index = ends ? 0 : first + ready.length;
    this.#rowByRow = ends ? undefined : rowByRow;
    const flag = rowByRow === undefined ? {} : { rowByRow };
    return ready.map((change, at) => ({
      change,
      commit: batch,
      place: { index: first + at, last: ends && at === ready.length - 1, ...flag },
    }));
  }
}
