/** The index `async` with all types and metrics, and with odd vectors: in the gateway, on the node, and in SQL. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { CollectionRequest } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import {
  buildIndex,
  expectExact,
  indexOn,
  notFoundSql,
  searchCodesSql,
  searchUntilInMemory,
} from './vector-index.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'gateways' });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** SQL for the element `i` of the row `n`. */
const scattered = `(hashtext(n || ' ' || i) / 2 ^ 32)`;
const grouped = `sign(hashtext(n % 40 || '/' || i)) + ${scattered}`;
const vectorSql = (dimension: number, element: string): string =>
  `(select array_agg(${element}) from generate_series(1, ${dimension}) i)::vector`;

type Definition = CollectionRequest & { dimension: number };
type Kind = [what: string, definition: Definition, element: string, quantization: string];

const kinds: Kind[] = [
  ...(['vector', 'halfvec'] as const).flatMap((vectorType) =>
    (['cosine', 'l2', 'inner-product', 'l1'] as const).flatMap((metric): Kind[] => [
      [`short ${vectorType}s with ${metric}`, { dimension: 7, vectorType, metric }, scattered, 'none'],
      [
        `long ${vectorType}s with ${metric}`,
        { dimension: 131, vectorType, metric },
        `2 + ${grouped}`,
        metric === 'l1' ? 'none' : 'binary',
      ],
    ]),
  ),
  ['bits with hamming', { dimension: 131, vectorType: 'bit' }, scattered, 'none'],
  ['bits with jaccard', { dimension: 60, vectorType: 'bit', metric: 'jaccard' }, scattered, 'none'],
  ['large values', { dimension: 8, metric: 'l2' }, `1e9 * ${scattered}`, 'none'],
  ['large values as signs', { dimension: 64, metric: 'l2' }, `1e9 * (${grouped})`, 'binary'],
  ['small values', { dimension: 64 }, `1e-10 * (${grouped})`, 'binary'],
  ['vectors whose signs tell nothing', { dimension: 64 }, `sign(n % 2 - 0.5) + ${scattered} / 9`, 'none'],
  ['more dimensions than hnsw takes', { dimension: 4100 }, grouped, 'binary'],
];

async function insert(name: string, vector: string, from: number, to: number): Promise<void> {
  const rows = `select n, ${vector}, jsonb_build_object('n', n) from generate_series(${from}, ${to}) n`;
  await cluster.query(0, `insert into ${name} ${rows}`);
}

test.each(kinds)('%s are indexed and found', async (_, definition, element, quantization) => {
  const name = `kind_${kinds.findIndex((kind) => kind[1] === definition)}`;
  const api = cluster.client();
  await api.collections.put(name, definition);
  const numbers = vectorSql(definition.dimension, element);
  const vector = definition.vectorType === 'bit' ? `binary_quantize(${numbers})` : numbers;
  await insert(name, vector, 1, definition.dimension > 1000 ? 200 : 520);
  await buildIndex(cluster, name);
  expect(await indexOn(cluster, 0, name)).toMatchObject({ quantization });
  for (const n of [607, 608]) {
    // The second row is newer than the codes in memory.
    await insert(name, vector, n, n);
    const search = { id: String(n), k: 3, recall: 0.9999 };
    const distancesOf = (rows: readonly { distance: number | null }[]) =>
      rows.map(({ distance }) => distance);
    const exact = distancesOf((await api.vectors.search(name, { ...search, exact: true })).matches);
    for (const { matches, explain } of await searchUntilInMemory(api, name, search)) {
      expect(distancesOf(matches)).toEqual(exact);
      expect(explain![0]!.candidates).toBeLessThan(200);
    }
    const sql = `select s.* from ${name} t, ${searchCodesSql(name, 'embedding', 3, '0.9999')} s
      where t.id = '${n}'`;
    expect(distancesOf(await cluster.query<{ distance: number }>(0, sql))).toEqual(exact);
  }
});

test.each(['cosine', 'l2', 'inner-product'] as const)(
  'with %s, extreme vectors fail no write and no search',
  async (metric) => {
    const api = cluster.client();
    for (const dimension of [8, 64]) {
      const name = `extreme_${metric.slice(0, 2)}_${dimension}`;
      await api.collections.put(name, { dimension, metric });
      await insert(name, vectorSql(dimension, grouped), 1, 520);
      await buildIndex(cluster, name);
      const sizes = `('{0, 1e-44, 1e-22, 1e18, 1e25, 3.4e38, -3.4e38}'::real[])[n - 600]`;
      await insert(name, vectorSql(dimension, `${sizes} * (i = 1 or n % 2 = 0)::int`), 601, 607);
      await buildIndex(cluster, name);
      // The cosine distance of pgvector is wrong for a vector whose square underflows.
      if (metric === 'cosine') await cluster.query(0, `delete from ${name} where id in ('602', '603')`);
      await expectExact(api, name, { id: '7', k: 5, recall: 0.9999 });
      for (const id of metric === 'cosine' ? ['604'] : ['601', '602', '603', '604', '605', '606', '607']) {
        const { length } = (await api.vectors.search(name, { id, exact: true })).matches;
        expect((await api.vectors.search(name, { id })).matches).toHaveLength(length);
        const sql = `select from ${name} t, ${searchCodesSql(name, 'embedding')} where t.id = '${id}'`;
        expect(await cluster.query(0, sql)).toHaveLength(length);
      }
    }
  },
);

test('the longest code fits into the log beside a long key', async () => {
  await cluster.client().collections.put('longest', { dimension: 64_000, vectorType: 'bit' });
  await buildIndex(cluster, 'longest');
  await cluster.query(
    0,
    `insert into longest select string_agg(md5(n::text), ''), 5::bit(64000) from generate_series(1, 7) n`,
  );
  await expectExact(cluster.client(), 'longest', { embedding: '1'.repeat(64_000), k: 1 });
});

test('many equal vectors hide no other row, and each of them is found', async () => {
  await cluster.client().collections.put('equal', { dimension: 64, quantization: 'binary' });
  await insert('equal', vectorSql(64, `case when n % 5 < 3 then 1 else ${scattered} end`), 1, 1000);
  await buildIndex(cluster, 'equal');
  expect(await cluster.query(0, notFoundSql('equal', `select * from equal where id like '%03'`))).toEqual([]);
  await expectExact(cluster.client(), 'equal', { id: '3', k: 1 });
  await expectExact(cluster.client(), 'equal', { id: '5', k: 600 });
});

test('a gateway that gets only narrow filters uses the codes too', async () => {
  await cluster.client().collections.put('narrow', { dimension: 600 });
  await insert('narrow', vectorSql(600, grouped), 1, 1000);
  await buildIndex(cluster, 'narrow');
  const search = { id: '7', k: 15, filter: { n: { $lt: 320 } }, recall: 0.999_999 };
  const { explain } = await cluster
    .client()
    .vectors.search('narrow', { ...search, recall: 0.5, explain: true });
  expect(explain).toMatchObject([{ way: 'index' }]);
  await expectExact(cluster.client(), 'narrow', search);
});

test('whole vectors are chosen if signs tell groups apart, but the groups are large', async () => {
  await cluster.client().collections.put('crowded', { dimension: 64, metadataIndex: false });
  await insert('crowded', vectorSql(64, `sign(hashtext(n % 16 || '/' || i)) + ${scattered} / 4`), 1, 7000);
  await buildIndex(cluster, 'crowded');
  expect(await indexOn(cluster, 0, 'crowded')).toMatchObject({ quantization: 'none' });
});
