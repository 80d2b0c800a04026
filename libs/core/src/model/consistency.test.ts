import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { isMet, reachedBy, requiredOf, shortfallOf } from './consistency.ts';

const names = (count: number): string[] => Array.from({ length: count }, (_, at) => `n${at + 1}`);

test.each([
  [1, 1],
  [2, 2],
  [3, 2],
  [4, 3],
  [5, 3],
])('a majority of %d is %d', (count, majority) => {
  const sets = [names(count)];
  expect(requiredOf('quorum', sets)).toBe(majority);
  expect(isMet('quorum', sets, new Set(names(majority)))).toBe(true);
  expect(isMet('quorum', sets, new Set(names(majority - 1)))).toBe(false);
  expect(isMet('all', sets, new Set(names(count)))).toBe(true);
  expect(isMet('all', sets, new Set(names(count - 1)))).toBe(false);
});

test('while replicas change the old ones and the new ones must have a majority each', () => {
  const sets = [
    ['a', 'b', 'c'],
    ['c', 'd', 'e'],
  ];
  expect(isMet('quorum', sets, new Set(['a', 'b']))).toBe(false);
  expect(isMet('quorum', sets, new Set(['a', 'c']))).toBe(false);
  expect(isMet('quorum', sets, new Set(['a', 'c', 'd']))).toBe(true);
  expect(reachedBy(sets, new Set(['a', 'b', 'c', 'd', 'e']))).toBe('all');
  expect(reachedBy(sets, new Set(['a', 'b']))).toBe('one');
  expect(reachedBy(sets, new Set())).toBeNull();
});

test('a node that is no replica counts for nothing', () => {
  expect(isMet('quorum', [['a', 'b', 'c']], new Set(['x', 'y', 'a']))).toBe(false);
});

test('quorums of sets that differ by one node always meet', async () => {
  await fc.assert(
    fc.property(
      fc.integer({ min: 1, max: 7 }),
      fc.array(fc.boolean(), { minLength: 8, maxLength: 8 }),
      fc.array(fc.boolean(), { minLength: 8, maxLength: 8 }),
      (count, first, second) => {
        const before = names(count);
        const after = names(count + 1);
        const chosen = (flags: boolean[]) => new Set(after.filter((_, at) => flags[at]));
        const nodes = chosen(first);
        const other = chosen(second);
        if (!isMet('quorum', [before], nodes) || !isMet('quorum', [after], other)) return;
        expect([...nodes].some((name) => other.has(name) && before.includes(name))).toBe(true);
      },
    ),
    { numRuns: 2000 },
  );
});

/** The first letter of a name is its zone. */
const zoneOf = (name: string): string => name[0]!;

test('copies count replicas, and zones count the zones of these replicas', () => {
  const sets = [['a1', 'a2', 'b1']];
  const demand = { copies: 2, zones: 2 };
  expect(shortfallOf(demand, sets, new Set(['a1', 'c1']), zoneOf)).toBe('1 of the 2 copies');
  expect(shortfallOf(demand, sets, new Set(['a1', 'a2', 'c1']), zoneOf)).toBe('1 of the 2 zones');
  expect(shortfallOf(demand, sets, new Set(['a2', 'b1']), zoneOf)).toBeNull();
});

test('while a shard moves, a demand must be met before and after the move', () => {
  const sets = [
    ['a1', 'a2', 'b1'],
    ['a1', 'a2', 'b2'],
  ];
  for (const far of ['b1', 'b2'])
    expect(shortfallOf({ zones: 2 }, sets, new Set(['a1', far]), zoneOf)).toBe('1 of the 2 zones');
  expect(shortfallOf({ zones: 2 }, sets, new Set(['a1', 'b1', 'b2']), zoneOf)).toBeNull();
});
