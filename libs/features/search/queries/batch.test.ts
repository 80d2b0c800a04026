import { expect, test } from '@jest/globals';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { connectionsMax, parseSearches, partsOf, searchesMax } from './batch.ts';

const definition: CollectionDefinition = {
  dimension: 2,
  metric: 'l2',
  vectorType: 'vector',
  shards: 8,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'none' },
};

const parse = (searches: unknown) => parseSearches({ searches }, definition);
const code = (searches: unknown): Promise<string | null> =>
  parse(searches).then(
    () => null,
    (cause: { code: string }) => cause.code,
  );

test('a search that is not valid has its own error; one with a field that nobody knows refuses all', async () => {
  expect(await parse([{ embedding: [1, 2] }, { embedding: [1] }, {}, { id: '' }])).toMatchObject([
    { k: 10 },
    { code: 'dimension_mismatch' },
    { code: 'invalid_request' },
    { code: 'invalid_key' },
  ]);
  expect(await code([{ id: 'a' }, { id: 'b', near: 1 }])).toBe('unknown_field');
  expect(await code([{ id: 'a' }, { embedding: { base64: '', more: 1 } }])).toBe('unknown_field');
  expect(await code([{ id: 'a' }, 'b'])).toBe('invalid_request');
  expect(await code({ id: 'a' })).toBe('invalid_request');
});

test('neither the searches nor their matches are more than there may be', async () => {
  const many = (length: number, k: number) => Array.from({ length }, () => ({ id: 'a', k }));
  expect(await code(many(searchesMax, 100))).toBeNull();
  expect(await code(many(searchesMax + 1, 1))).toBe('request_too_large');
  expect(await code(many(searchesMax, 101))).toBe('request_too_large');
});

test('searches go together when they ask for the same of the nodes, and no connection idles', () => {
  const sizes = (count: number, odd: (at: number) => object = () => ({})) =>
    partsOf(
      Array.from({ length: count }, (_, at) => ({
        request: { token: null, allowPartial: false, ...odd(at) } as never,
      })),
    ).map(({ length }) => length);
  expect(sizes(0)).toEqual([]);
  expect(sizes(1)).toEqual([1]);
  expect(sizes(connectionsMax)).toEqual(Array.from({ length: connectionsMax }, () => 1));
  expect(sizes(10)).toEqual([3, 3, 3, 1]);
  expect(sizes(100)).toEqual([...Array.from({ length: 12 }, () => 8), 4]);
  expect(sizes(8, (at) => ({ allowPartial: at % 2 === 0 }))).toEqual([2, 2, 2, 2]);
});
