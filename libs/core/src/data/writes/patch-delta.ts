/**
 * Leaves out of a state what a patch has not changed, when the gateway sends the patch to a replica itself. Pure.
 *
 * The result has the form of a change in the log, and the replica follows the same rule (model/changes/delta.ts). If it
 * lacks the values, it writes nothing, and the gateway sends the whole state.
 */
import type { PublishedCollection } from '../../changelog/wal/catalog.pg.ts';
import type { TableImage, WriteChange } from '../../model/changes/change.ts';
import { sameDot, type Dot } from '../../model/clocks/dot.ts';

/**
 * Describes the row of the version `dot`, which a patch has left.
 * - `column`: this column has the same value as in the version `base`.
 * - `row`: the patch had only operations on CRDT fields, so the version is older than the patch.
 */
export type Unchanged =
  | { readonly kind: 'column'; readonly dot: Dot; readonly base: Dot; readonly column: string }
  | { readonly kind: 'row'; readonly dot: Dot };

/** Returns the table without the columns that need not be read. */
export function withoutUnchanged(source: PublishedCollection, unchanged: Unchanged): PublishedCollection {
  const isRead = ({ name }: { readonly name: string }): boolean =>
    source.keyColumns.includes(name) || (unchanged.kind === 'column' && name !== unchanged.column);
  const image = { ...source.image, columns: source.image.columns.filter(isRead) };
  return { ...source, columns: source.columns.filter(isRead), image };
}

/**
 * Makes a delta or an operation of a state that was read without the unchanged columns of `table`. Returns null if the
 * whole state is needed: the key was written again, or it has an open conflict.
 */
export function deltaOf(state: WriteChange, table: TableImage, unchanged: Unchanged): WriteChange | null {
  const { version, row, seen, losers } = state;
  if (row === null || losers.length > 0 || !sameDot(version.dot, unchanged.dot)) return null;
  if (unchanged.kind === 'row')
    return seen === null ? null : { ...state, row: null, base: { dot: version.dot, seen: version.clock } };
  const read = new Map(row.table.columns.map(({ name }, at) => [name, row.values[at]]));
  const values = table.columns.map(({ name }) => read.get(name));
  return { ...state, row: null, delta: { table, values }, base: { dot: unchanged.base } };
}
