/**
 * Leaves values out of a state that the gateway sends to a replica before or after a patch. Pure.
 *
 * The result has the form of a change in the log, and the replica fills in the omitted values from its own row
 * (model/changes/delta.ts). If the replica lacks these values, it writes nothing, and the gateway sends the whole
 * state.
 */
import type { PublishedCollection } from '../../../changelog/index.pg.ts';
import type { TableImage, WriteChange } from '../../../model/changes/change.ts';
import { sameDot } from '../../../model/clocks/dot.ts';
import type { Unchanged } from '../writes.ts';

/** Returns the table without the columns that need not be read. */
export function withoutUnchanged(source: PublishedCollection, unchanged: Unchanged): PublishedCollection {
  const isRead = ({ name }: { readonly name: string }): boolean =>
    source.keyColumns.includes(name) || (unchanged.kind === 'column' && name !== unchanged.column);
  const image = { ...source.image, columns: source.image.columns.filter(isRead) };
  return { ...source, columns: source.columns.filter(isRead), image };
}

/**
 * Converts a state that was read without the unchanged columns of `table` into a delta, or into a CRDT operation.
 * Returns null if the whole state is needed: the key was written again, or it has an open conflict.
 */
export function deltaOf(state: WriteChange, table: TableImage, unchanged: Unchanged): WriteChange | null {
  const { version, row, seen, losers } = state;
  if (row === null || losers.length > 0 || !sameDot(version.dot, unchanged.dot ?? version.dot)) return null;
  if (unchanged.kind === 'row')
    return {
      ...state,
      row: null,
      seen: seen ?? version.clock,
      base: { dot: version.dot, seen: version.clock },
    };
  const read = new Map(row.table.columns.map(({ name }, at) => [name, row.values[at]]));
  const values = table.columns.map(({ name }) => read.get(name));
  return { ...state, row: null, delta: { table, values }, base: { dot: unchanged.base } };
}
