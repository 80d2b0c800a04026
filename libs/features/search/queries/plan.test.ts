import { expect, test } from '@jest/globals';
import { planFilteredCodes, planFilteredSearch, planLikeSimilar } from './plan.ts';
import type { Sample } from '#core/rows/filters/sample.ts';

const indexes = { metadata: true, ranges: [], columns: [] };
/** A sample of 1% of a table with 100,000 rows. */
const sample = (passing: number): Sample => ({
  rows: 1000,
  passing,
  share: 0.01,
  isVectorIndexed: true,
  found: null,
  indexes,
});
const way = (k: number, sampled: Sample, isFilterIndexed = false) =>
  planFilteredSearch(k, sampled, isFilterIndexed);
const all = { kind: 'all' };

test('if many rows pass the filter, the vector index is read, up to twice as far as an even spread needs', () => {
  expect(way(10, sample(500))).toEqual({ kind: 'index', read: 60, wanted: 12 });
  expect(way(10, sample(10))).toEqual({ kind: 'index', read: 2020, wanted: 12 });
});

test('where few pass, or there is no vector index, all that pass are compared', () => {
  expect(way(10, sample(0))).toEqual(all);
  expect(way(10, sample(1))).toEqual(all);
  expect(way(10, { ...sample(500), isVectorIndexed: false })).toEqual(all);
});

test('rows that an index on the metadata finds are compared sooner', () => {
  expect(way(10, sample(10), true)).toEqual({ ...all, indexes });
  expect(way(10, sample(500), true)).toMatchObject({ kind: 'index' });
});

test('the rows that an index finds in vain count against it', () => {
  expect(way(10, { ...sample(10), found: 20 }, true)).toEqual({ ...all, indexes });
  expect(way(10, { ...sample(10), found: 900 }, true)).toMatchObject({ kind: 'index' });
});

test('a search does without a sample if a similar filter was selective, up to where the vector index is better', () => {
  expect(planLikeSimilar(10, sample(28))).toEqual({ ...all, indexes, ifFoundAtMost: 2829 });
  expect([28, 29].map((passing) => way(10, sample(passing), true).kind)).toEqual(['all', 'index']);
  expect(planLikeSimilar(10, sample(29))).toBeNull();
  expect(planLikeSimilar(10, { ...sample(1), found: 500 })).toBeNull();
});

const byCodes = (sampled: Sample, isToasted = true, uses = 1) =>
  planFilteredCodes({ k: 10, isBinary: true, isToasted, uses }, sampled, { kind: 'all', indexes });

test('with codes, a wide filter is tested on the nearest rows, and the keys of a narrow one are listed', () => {
  const listing = { kind: 'codes', listsKeys: { ...all, indexes } };
  expect(byCodes(sample(500))).toMatchObject({ ...listing, share: 0.5 });
  expect(byCodes(sample(500))).not.toMatchObject({ candidatesMax: 0 });
  expect(byCodes(sample(5))).toMatchObject({ ...listing, candidatesMax: 0 });
});

test('with codes, few rows are still all compared, and millions of keys are never listed', () => {
  expect(byCodes({ ...sample(0), rows: 0 })).toMatchObject(all);
  expect(byCodes({ ...sample(20), share: 1 })).toMatchObject(all);
  expect(byCodes(sample(3), false)).toMatchObject(all);
  expect(byCodes({ ...sample(500), share: 0.0001 })).toMatchObject({ kind: 'codes', listsKeys: null });
});

test('the keys of a filter are listed once it is repeated often enough, unless most rows pass', () => {
  const listing = { candidatesMax: 0, listsKeys: all };
  expect(byCodes(sample(50), false, 1)).not.toMatchObject(listing);
  expect(byCodes(sample(50), false, 10)).toMatchObject(listing);
  expect(byCodes(sample(3), false, 10)).toMatchObject(listing);
  expect(byCodes(sample(400), false, 10_000)).not.toMatchObject(listing);
});
