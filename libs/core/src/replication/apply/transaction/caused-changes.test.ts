import { expect, test } from '@jest/globals';
import { causedRows, type WatchedStatement, type WrittenKeys } from './caused-changes.ts';

const reportOf = (...lines: readonly (readonly [string, number, ...string[]])[]): string =>
  ['on', ...lines.map(([name, depth, ...ids]) => JSON.stringify([name, depth, ids.map((id) => [id])]))].join(
    '\n',
  );
const watched = (overrides: Partial<WatchedStatement>): WatchedStatement => ({
  collection: 'folders',
  kind: 'remove',
  acting: true,
  report: reportOf(),
  ...overrides,
});
const written = new Map<string, WrittenKeys>([
  ['folders', { removed: new Set(['f1', 'f2']), upserted: new Set(['f3']) }],
  ['files', { removed: new Set(['d1']), upserted: new Set(['d2']) }],
]);

test('a removal causes what its foreign keys do to rows that the transaction does not write', () => {
  const acts = reportOf(['folders', 1, 'f1', 'f2', 'f9'], ['files', 1, 'd1', 'd2', 'd3'], ['notes', 1, 'n1']);
  expect(causedRows([watched({ report: acts })], written)).toEqual(
    new Map([
      ['folders', [['f9']]],
      ['files', [['d3']]],
      ['notes', [['n1']]],
    ]),
  );
});

test('a row that is written and then changed once more is not what was written', () => {
  const statement = { kind: 'write' as const, report: reportOf(['folders', 1, 'f3']) };
  expect(causedRows([watched(statement)], written).size).toBe(0);
  const twice = { kind: 'write' as const, report: reportOf(['folders', 1, 'f3'], ['folders', 1, 'f3']) };
  expect(causedRows([watched(twice)], written)).toEqual(new Map([['folders', [['f3']]]]));
  const other = { kind: 'write' as const, report: reportOf(['folders', 1, 'f3'], ['files', 1, 'd2']) };
  expect(causedRows([watched(other)], written)).toEqual(new Map([['files', [['d2']]]]));
});

test('a trigger that writes a collection is drift; one that finds nothing to write is none', () => {
  const inner = (...ids: string[]) => watched({ acting: false, report: reportOf(['audit', 2, ...ids]) });
  expect(causedRows([inner()], written).size).toBe(0);
  expect(() => causedRows([inner('a')], written)).toThrow(/folders writes rows of collection audit/);
});

test('a statement for all tables touches each of its rows once, and causes the rest', () => {
  const caused = (...lines: (readonly [string, number, ...string[]])[]) =>
    causedRows([watched({ kind: 'together', report: reportOf(...lines) })], written);
  expect(caused(['folders', 1, 'f1', 'f3'], ['files', 1, 'd1', 'd2'])).toEqual(new Map());
  expect(caused(['files', 1, 'd2'], ['files', 1, 'd2', 'd3'])).toEqual(
    new Map([['files', [['d2'], ['d3']]]]),
  );
});
