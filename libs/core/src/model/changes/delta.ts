/**
 * Decides what a node does with a change that came without its whole row. Pure.
 *
 * There are two such changes. A delta leaves out the columns that are unchanged since its base, which is the version
 * that it replaced. An operation on CRDT fields has no row and no losers, because it changed neither.
 *
 * Invariant: a value that was left out is taken only from the row of the base itself. It is not enough to compare
 * clocks, because a clock also covers writes that this node has not received, and one of them may have changed the
 * value.
 */
import { covers, includes, join, type Clock } from '../clocks/clock.ts';
import { sameDot, type Dot } from '../clocks/dot.ts';
import type { RowDelta, RowImage, WriteChange } from './change.ts';

/** Whether the change is a delta or an operation: its row exists, but did not come with it. */
export const lacksRow = ({ row, version }: WriteChange): boolean => row === null && !version.deleted;

export const isWholeRow = (row: RowDelta): row is RowImage => !row.values.includes(undefined);

/** The whole row that consumers outside the cluster get. Null for a tombstone. */
export const shownRow = ({ row, shown }: WriteChange): RowImage | null => row ?? shown ?? null;

/**
 * Completes a delta or an operation to a whole row, with values from `state`, the current state of its key. `isLater`
 * says whether the key was written again after the change. Returns null if `state` lacks the missing values.
 */
export function withWholeRow(change: WriteChange, state: WriteChange, isLater: boolean): WriteChange | null {
  if (state.row === null) return null;
  const { delta, ...rest } = change;
  if (delta === undefined) return isLater ? { ...change, shown: state.row } : state;
  const row = fillDelta(delta, state.row);
  if (row === null || !isWholeRow(row)) return null;
  return isLater ? { ...change, shown: row } : { ...rest, row };
}

/** The columns of `shown` whose values come from a later state of the row, not from the change itself. */
export function laterColumns({ row, delta, shown }: WriteChange): string[] {
  if (row !== null || shown === undefined) return [];
  const { columns } = shown.table;
  return columns.filter(({ isKey }, at) => !isKey && delta?.values[at] === undefined).map(({ name }) => name);
}

/** The state of a key on the target, as far as `deltaStep` needs it. */
export interface DeltaTarget {
  /** The dot of the winner. Null if the key is absent or deleted, or if its row has vanished. */
  readonly live: Dot | null;
  readonly seen: Clock;
  /**
   * The purge horizon (versioning/purge.ts). The node has merged every write that this clock covers, even if the key's
   * tombstone is gone.
   */
  readonly purged: Clock;
  /**
   * Whether the shard is being copied to this node. A missing base is then fetched and not awaited, because the copy
   * may take hours to reach the key.
   */
  readonly copying: boolean;
}

/**
 * - `skip`: the node has seen the change.
 * - `keep`: the node can apply the change, because it has all values that the change left out.
 * - `wait`: the node has not seen the base, which may still arrive from another node.
 * - `fetch`: the node must fetch the key's whole state from another node.
 */
export type DeltaStep = 'skip' | 'keep' | 'wait' | 'fetch';

export function deltaStep(change: WriteChange, { live, seen, purged, copying }: DeltaTarget): DeltaStep {
  const { base, version } = change;
  const merged = join(seen, purged);
  if (change.seen === null ? covers(merged, version.dot) : includes(merged, change.seen)) return 'skip';
  if (base === undefined || base === null) return 'fetch';
  if (base.seen !== undefined) {
    if (includes(seen, base.seen)) return 'keep';
    return copying || includes(merged, base.seen) ? 'fetch' : 'wait';
  }
  if (change.delta === undefined) return 'fetch';
  if (live !== null && sameDot(live, base.dot)) return 'keep';
  return copying || covers(merged, base.dot) ? 'fetch' : 'wait';
}

/**
 * Fills a delta with the values of the row of its base, which may be a delta too. Returns null if that row lacks a
 * column, because the table was altered between the two.
 */
export function fillDelta(delta: RowDelta, base: RowDelta): RowDelta | null {
  const values = [...delta.values];
  for (const [at, { name, type }] of delta.table.columns.entries()) {
    if (values[at] !== undefined) continue;
    const from = base.table.columns.findIndex((column) => column.name === name && column.type === type);
    if (from < 0) return null;
    values[at] = base.values[from];
  }
  return { table: delta.table, values };
}
