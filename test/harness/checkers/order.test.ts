import { expect, test } from '@jest/globals';
import { anomaliesOf, type Step, type Write } from './order.ts';

const write = (kind: Write['kind'], name: string, began: number, ended = began + 1): Step => ({
  kind,
  key: 'k',
  name,
  began,
  ended,
});
const read = (began: number, last: string | null, ...earlier: string[]): Step => ({
  kind: 'read',
  key: 'k',
  began,
  ended: began + 1,
  last,
  earlier,
});
const count = (began: number, value: number): Step => ({
  kind: 'count',
  key: 'k',
  began,
  ended: began + 1,
  value,
});

const a = write('upsert', 'a', 0);
const b = write('upsert', 'b', 2);
const deleted = write('delete', 'd', 2);
const patch = write('patch', 'p', 4);
const increment = write('increment', 'i', 0);

test.each<[string, Step[], RegExp]>([
  ['a write that loses to an earlier one', [a, b, read(4, 'a')], /upsert b .* has replaced/],
  ['a deleted row that comes back', [a, deleted, read(4, null), read(6, 'a')], /delete d .* has replaced/],
  [
    'a write that loses to an earlier delete',
    [deleted, write('upsert', 'c', 4), read(6, null)],
    /finds no row/,
  ],
  ['a repeat that undoes a later write', [a, b, read(4, 'b'), read(6, 'a')], /has replaced/],
  [
    'a read that goes back',
    [a, write('upsert', 'b', 2, Infinity), read(4, 'b'), read(6, 'a')],
    /has replaced/,
  ],
  ['a patch of an old row', [a, b, patch, read(6, 'p', 'a')], /patch p .* outdated/],
  ['a patch of a deleted row', [a, deleted, patch, read(6, 'p', 'a')], /patch p .* outdated/],
  [
    'a patch that loses a patch',
    [a, write('patch', 'o', 2), patch, read(6, 'p', 'a')],
    /patch p .* outdated/,
  ],
  ['a write that was refused', [a, read(4, 'b')], /invents b/],
  ['an increment that counts twice', [increment, count(2, 2)], /is 2, and must be from 1 to 1/],
  ['an increment that is lost', [increment, count(2, 0)], /is 0/],
])('the checker finds %s', (_, history, anomaly) => {
  expect(anomaliesOf(history)).toEqual([expect.stringMatching(anomaly)]);
});

test.each<[string, Step[]]>([
  ['writes one after the other', [read(-2, null), a, b, patch, read(6, 'p', 'b')]],
  ['either of two concurrent writes', [write('upsert', 'a', 0, 2.5), b, read(4, 'a')]],
  ['a write without an answer that comes late', [write('upsert', 'a', 0, Infinity), b, read(4, 'a')]],
  [
    'a patch that wins against a concurrent delete',
    [a, write('delete', 'd', 2, 5), patch, read(6, 'p', 'a')],
  ],
  ['an increment that is under way', [write('increment', 'i', 0, 9), count(2, 0), count(4, 1)]],
])('the checker accepts %s', (_, history) => {
  expect(anomaliesOf(history)).toEqual([]);
});
