import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import type { WeightedNode } from './parts.ts';
import { arrangeSets, type ReplicaSet } from './sets.ts';

/** One letter for each node: its zone. A dot is a node that has gone. */
const nodesIn = (zones: string): WeightedNode[] =>
  zones.split('').flatMap((zone, at) => (zone === '.' ? [] : { name: `${at + 1}`, zone, weight: 1 }));

const shown = (sets: readonly ReplicaSet[]): string => sets.map(({ nodes }) => nodes.join('')).join(' ');

const after = (factor: number, ...steps: string[]): ReplicaSet[] =>
  steps.reduce<ReplicaSet[]>((sets, zones) => arrangeSets(sets, nodesIn(zones), factor), []);

test.each([
  ['aa', '12'],
  ['aaaaa', '12345'],
  ['aaaaaa', '123 456'],
  ['aabbcc', '135 246'],
  ['abcabcabc', '123 456 789'],
  ['abcabca', '123 4567'],
])('nodes in the zones %s form the sets %s', (zones, sets) => {
  expect(shown(after(3, zones))).toBe(sets);
});

test('zones come before disjoint sets', () => {
  expect(shown(after(3, 'aaaabc'))).toBe('123456');
  expect(shown(after(2, 'bcaa'))).toMatch(/^(13 24|14 23|23 14|24 13)$/);
});

test('a lost node leaves a vacant place and changes no weight, and the next node takes the place', () => {
  const degraded = after(3, 'abcabc', 'abca.c');
  expect(degraded).toEqual([
    { name: 's1', nodes: ['1', '2', '3'], weight: 1 },
    { name: 's2', nodes: ['4', '6'], weight: 1 },
  ]);
  expect(shown(after(3, 'abcabc', 'abca.c', 'abca.cb'))).toBe('123 467');
});

test('three new nodes form a set, and a set whose nodes have all left is gone', () => {
  expect(shown(after(3, 'abc', 'abcabc', 'abcabcabc'))).toBe('123 456 789');
  expect(shown(after(3, 'abcabcabc', 'abc...abc'))).toBe('123 789');
  expect(shown(after(3, 'abcabcabc', '.bca.cab.'))).toBe('237 468');
});

test('a set is as heavy as its nodes allow', () => {
  expect(after(3, 'aaaaaaa').map(({ weight }) => weight)).toEqual([1, 1.33]);
  expect(after(3, 'abcabca').map(({ weight }) => weight)).toEqual([1, 1]);
});

test('after any history, each node is in one set, and arranging again changes nothing', async () => {
  const zones = fc.array(fc.constantFrom('a', 'b', 'c', 'd'), { minLength: 1, maxLength: 16 });
  const absences = fc.array(fc.array(fc.boolean(), { minLength: 16, maxLength: 16 }), { maxLength: 4 });
  await fc.assert(
    fc.property(fc.integer({ min: 1, max: 4 }), zones, absences, (factor, all, absent) => {
      const steps = absent.map((gone) => all.map((zone, at) => (gone[at] ? '.' : zone)).join(''));
      const sets = after(factor, ...steps, all.join(''));
      const nodes = nodesIn(all.join(''));
      expect(sets.flatMap((set) => set.nodes).toSorted()).toEqual(nodes.map(({ name }) => name).toSorted());
      expect(arrangeSets(sets, nodes, factor)).toEqual(sets);
    }),
    { numRuns: 1000 },
  );
});
