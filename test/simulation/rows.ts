/**
 * The rows of the simulated table. Besides its key, a row has one narrow and two wide columns. Nodes and the model keep
 * it as one text, so that rows are easy to compare and to print.
 */
import type { RowDelta, RowImage, TableImage } from '#core/model/changes/change.ts';

/** Null for a tombstone. */
export type Row = string | null;

export const collection = 'simulated';
export const table: TableImage = {
  collection,
  columns: ['id', 'narrow', 'first', 'second'].map((name) => ({ name, type: 'text', isKey: name === 'id' })),
};

export const valuesIn = (row: string): string[] => row.split('|');

/** Sets of wide columns are bit masks. */
export const allWide = 3;
export const hasColumn = (mask: number, at: number): boolean => at > 0 && ((mask >> (at - 1)) & 1) === 1;

/** Whether Postgres stores the value out of line. Only then does the WAL leave it out. */
export const isToasted = (value: string): boolean => value.startsWith('wide');

/** The row after a statement that keeps some wide columns of `old`, and gives short values to some others. */
export function writtenRow(
  name: string,
  old: string | undefined,
  { keeps, short }: { readonly keeps: number; readonly short: number },
): string {
  const valueAt = (at: number): string =>
    old !== undefined && hasColumn(keeps, at)
      ? valuesIn(old)[at]!
      : `${hasColumn(short, at) ? 'short' : 'wide'} ${name}`;
  return `${name}|${valueAt(1)}|${valueAt(2)}`;
}

export const imageOf = (key: string, row: string): RowImage => ({
  table,
  values: [key, ...valuesIn(row)].map((value) => Buffer.from(value)),
});

/** Takes the values that a delta has left out from `stored`, as the statement on the target does. */
export const rowFrom = ({ values }: RowDelta, stored: string | undefined): string =>
  values
    .slice(1)
    .map((value, at) => value?.toString() ?? (stored === undefined ? 'missing' : valuesIn(stored)[at]!))
    .join('|');
