import { expect, test } from '@jest/globals';
import { chooseSources, type Offer } from './choose-sources.ts';

const offer = (shards: number[], more: Partial<Offer> = {}): Offer => ({
  epoch: 1,
  shardCount: 3,
  shards: new Set(shards),
  behind: 0,
  farBehind: 0,
  ...more,
});
const choose = (offers: Record<string, Offer>, before: (string | null)[] = []) =>
  chooseSources(new Map(Object.entries(offers)), before);
const all = [0, 1, 2];

test('the first node is preferred, and then nodes that are sources already', () => {
  expect(choose({ a: offer(all), b: offer(all) })).toEqual(['a', 'a', 'a']);
  expect(choose({ a: offer([1]), b: offer([0, 1]) })).toEqual(['b', 'b', null]);
});

test('a shard keeps its source, unless another node is less behind', () => {
  const before = ['b', 'b', 'b'];
  const far = { behind: 1, farBehind: 1 };
  expect(choose({ a: offer(all), b: offer(all, { behind: 1 }) }, before)).toEqual(before);
  expect(choose({ a: offer(all, { behind: 1 }), b: offer(all, far) }, before)).toEqual(before);
  expect(choose({ a: offer([0]), b: offer(all, far) }, before)).toEqual(['a', 'b', 'b']);
});

test('a node that still has a dropped collection is no source', () => {
  expect(choose({ a: offer(all), b: offer([], { epoch: 2, shardCount: 0 }) })).toEqual([]);
  expect(choose({ a: offer(all), b: offer([], { epoch: 2, shardCount: 1 }) })).toEqual([null]);
});
