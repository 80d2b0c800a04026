import { expect, test } from '@jest/globals';
import { isSame, reportRows, type RowSource } from './row-report.ts';

/** `rows`: key -> text of the row and, if given, its hlc. One row is read at a time. */
const source = (node: string, origin: number, rows: Record<string, [string, string?]>): RowSource => {
  const left = Object.entries(rows);
  return {
    node,
    read: async () => left.splice(0, 1).map(([key, [hash, hlc = '0']]) => ({ key, hash, hlc, origin })),
  };
};

test('keys of all nodes are counted, and of rows that differ the one that merging keeps is named', async () => {
  const report = await reportRows([
    source('n1', 1, { a: ['same'], b: ['one', '7'], c: ['one'], e: ['one'] }),
    source('n2', 2, { a: ['same'], b: ['two', '5'], c: ['two'], d: ['two'] }),
    // The row `c` is equal to that of n1, so it gets the version of n1.
    source('n3', 3, { a: ['same'], c: ['one'] }),
  ]);
  expect(report).toEqual({
    nodes: [
      { node: 'n1', rows: 4, onlyHere: 1, wins: 1 },
      { node: 'n2', rows: 4, onlyHere: 1, wins: 1 },
      { node: 'n3', rows: 2, onlyHere: 0, wins: 0 },
    ],
    shared: 3,
    differing: 2,
    samples: [
      { key: 'b', nodes: ['n1', 'n2'], winner: 'n1' },
      { key: 'c', nodes: ['n1', 'n2', 'n3'], winner: 'n2' },
    ],
  });
  expect(isSame(report)).toBe(false);
});

test('tables are the same when no key is missing anywhere; keys are in the order of their bytes', async () => {
  const rows: Record<string, [string]> = { '\u{ffee}': ['x'], '\u{1f600}': ['y'] };
  expect(isSame(await reportRows([source('n1', 1, rows), source('n2', 2, rows)]))).toBe(true);
  const missing = await reportRows([source('n1', 1, rows), source('n2', 2, { '\u{1f600}': ['y'] })]);
  expect(missing).toMatchObject({ shared: 1, differing: 0 });
  expect(isSame(missing)).toBe(false);
});
