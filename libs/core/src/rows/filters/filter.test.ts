import { expect, test } from '@jest/globals';
import { parseFilter, passesAll } from './filter.ts';

const lang = { key: 'lang', match: { value: 'en' } };
const year = { path: ['year'], operator: 'GreaterThanEqual', valueInt: 2020 };

test.each<[string, object]>([
  ['operators without $', { n: { gte: 5, lt: 9 }, a: 1, b: { in: [1] } }],
  ['a bound without a field', { gte: 5 }],
  ["Qdrant's must", { must: [lang] }],
  ["Qdrant's condition", lang],
  [
    "Qdrant's should and must_not",
    { should: [lang, { key: 'a[].n', range: { gt: 1, lt: null } }], must_not: [{ has_id: [1] }] },
  ],
  ["Weaviate's condition", year],
  [
    "Weaviate's operands",
    { operator: 'Or', operands: [year, { path: ['tags'], operator: 'ContainsAny', valueText: ['a'] }] },
  ],
  ["Elasticsearch's range", { range: { n: { gte: 5 } } }],
  [
    "Elasticsearch's bool",
    { bool: { filter: [{ term: { a: 1 } }, { terms: { b: [2] } }], should: [{ term: { c: 3 } }] } },
  ],
])('%s: refused with a hint', (_name, filter) => {
  expect(() => parseFilter(filter)).toThrow('filters are written as in MongoDB');
  expect(() => parseFilter({ $or: [filter] })).toThrow(/filter\.\$or\.0\..*another database's filter/);
});

test.each<object>([
  { must: true, should: ['a'], key: 'k', operator: 'Ann', term: 'spring', lt: 'labas' },
  { must: { $eq: [lang] }, 'must.key': 'lang', range: { $gte: 1 } },
  { gte: { $eq: 5 } },
  { n: { $eq: { gte: 5 } }, 'n.gte': 5, size: { gte: 5, unit: 'cm' } },
])('fields and values may have the same names: %j', (filter) => {
  expect(() => parseFilter(filter)).not.toThrow();
});

test('$nin of nothing passes all rows, so a delete with it needs `all`', () => {
  expect([[], [1]].map(($nin) => passesAll({ a: { $nin } }))).toEqual([true, false]);
});
