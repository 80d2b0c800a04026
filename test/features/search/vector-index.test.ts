/** The asynchronous vector index: every visible row is found, whatever the replicator is doing. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { entriesSql } from '#core/tables/vector-index.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import {
  codesInMemory,
  expectExact,
  indexedOn,
  indexOn,
  insertSql,
  notFoundSql,
  randomVectorSql,
  searchUntilInMemory,
} from './vector-index.ts';

const dimension = 8;
const nodes = ['n1', 'n2'];
let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 2 });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function create(name: string, more: object = {}): Promise<number> {
  await cluster.client().collections.put(name, { dimension, metric: 'l2', ...more });
  await cluster.query(0, insertSql(name, 'k', 600));
  await indexedOn(cluster, 1, name);
  return (await indexedOn(cluster, 0, name)).edition!;
}

const notFound = (place: number, name: string, where: string) =>
  cluster.query(place, notFoundSql(name, `select * from ${name} where ${where}`));
const countOf = async (table: string): Promise<number> =>
  (await cluster.query(0, `select from ${table}`)).length;
const near = [0.1, 0.2, 0.3, 0.1, -0.2, 0.3, 0, 0.1];

const expectExactOnAll = (name: string, more: object = {}) =>
  expectExact(cluster.client(), name, { embedding: near, ...more }, nodes);

/** Searches until the gateway has this number of codes. */
async function untilCodes(name: string, count: number): Promise<void> {
  await eventually(`the gateway has ${count} codes`, async () => {
    await searchUntilInMemory(cluster.client(), name, { embedding: near }, nodes);
    expect(await codesInMemory(cluster.client(), name)).toMatchObject({ codes: count });
    return true;
  });
  await expectExactOnAll(name);
}

test('a small collection is searched exactly, and each node builds an index when it has grown', async () => {
  const { definition } = await cluster.client().collections.put('grown', { dimension, metric: 'l2' });
  expect(definition.index).toEqual({ type: 'async' });
  await cluster.query(0, insertSql('grown', 'a', 50));
  await cluster.caughtUp();
  expect(await expectExact(cluster.client(), 'grown', { embedding: near }, [])).toMatchObject([
    { way: 'all' },
  ]);
  expect(await notFound(0, 'grown', 'true')).toEqual([]);

  await cluster.query(0, insertSql('grown', 'b', 3000));
  for (const place of cluster.places) await indexedOn(cluster, place, 'grown');
  await cluster.caughtUp();
  expect(await expectExactOnAll('grown')).toMatchObject([{ way: 'nearest' }]);
  expect(await expectExactOnAll('grown', { filter: { n: { $gt: 1500 } } })).toMatchObject([{ way: 'index' }]);

  await cluster.query(
    1,
    `${insertSql('grown', 'c', 20)}; update grown set embedding = embedding + embedding where id like 'a%'`,
  );
  await cluster.caughtUp();
  for (const place of cluster.places) expect(await notFound(place, 'grown', `id ~ '^[ac]'`)).toEqual([]);

  await cluster.client().collections.drop('grown');
  const left = `select from pg_class where relname ~ '^index_(log|nearest)_'
    union all select from pgquorum.index_edition`;
  await eventually(
    'its tables are dropped',
    async () => (await cluster.everywhere(left)).flat().length === 0,
  );
});

test('without a replicator each write is found, and only a new key or vector gets an entry', async () => {
  const edition = await create('alone');
  await cluster.replicator.stop();
  try {
    const log = `${entriesSql(edition!)} e`;
    await cluster.query(0, `update alone set metadata = '{"n": 7}'; update alone set embedding = embedding`);
    expect(await countOf(log)).toBe(600);
    await cluster.query(
      0,
      `update alone set embedding = ${randomVectorSql(dimension, 'id')} where id = 'k1';
       update alone set id = 'renamed' where id = 'k2'; update alone set embedding = null where id = 'k3';
       with gone as (delete from alone where id = 'k4' returning *)
       insert into alone select 'again', embedding from gone`,
    );
    expect(await countOf(log)).toBe(603);
    expect(await notFound(0, 'alone', `id in ('k1', 'renamed', 'again')`)).toEqual([]);
  } finally {
    await cluster.replicator.start();
  }
});

test('a writer that began before the edition loses no row', async () => {
  await cluster.client().collections.put('late', { dimension, metric: 'l2' });
  await using user = await cluster.session(0);
  await user.query(`begin; ${insertSql('late', 'early', 1)}`);
  await cluster.query(0, insertSql('late', 'k', 600));
  // Nothing blocks the build on the other node. Waiting for it gives this node enough time for a build too.
  await indexedOn(cluster, 1, 'late');
  await eventually(
    'the edition has begun',
    async () => (await indexOn(cluster, 0, 'late')).buildProgress !== null,
  );
  await user.query(`${insertSql('late', 'earlier', 1)}; commit`);
  await indexedOn(cluster, 0, 'late');
  expect(await notFound(0, 'late', `id !~ '^k'`)).toEqual([]);
});

test('outdated entries are passed over, and leave the log and the memory; an old snapshot keeps its rows', async () => {
  const edition = await create('churned');
  await expectExactOnAll('churned');
  const before = (await codesInMemory(cluster.client(), 'churned'))!;
  await using reader = await cluster.session(0);
  await reader.query('begin isolation level repeatable read; select from churned');
  const sampleSql = notFoundSql('churned', 'select * from churned order by id limit 30');
  {
    // The indexer cannot note its work, so it sweeps nothing.
    await using holder = await cluster.session(0);
    await holder.query(`begin; select from pgquorum.index_edition where number = ${edition} for share`);
    for (let times = 0; times < 8; times++)
      await cluster.query(0, `update churned set embedding = ${randomVectorSql(dimension, 'id')}`);
    await cluster.query(0, `delete from churned where metadata -> 'n' > '300'`);
    await cluster.caughtUp();
    await untilCodes('churned', 9 * 600);
    expect(await cluster.query(0, sampleSql)).toEqual([]);
  }
  await untilCodes('churned', 300);
  expect((await codesInMemory(cluster.client(), 'churned'))!.bytes).toBeLessThan(3 * before.bytes);
  expect(await countOf(`${entriesSql(edition!)} e`)).toBe(300);
  expect(await notFound(0, 'churned', 'true')).toEqual([]);
  expect((await reader.query(sampleSql)).rows).toEqual([]);
});

test('vectors that move away from the centre get a new edition, and the gateway follows', async () => {
  const edition = await create('moved', { quantization: 'binary' });
  const search = { id: 'k7', k: 1 };
  await expectExact(cluster.client(), 'moved', search, nodes);
  await cluster.query(0, `update moved set embedding = embedding + array_fill(3, '{${dimension}}')::vector`);
  await cluster.caughtUp();
  await indexedOn(cluster, 0, 'moved', edition);
  // The gateway still knows only the old edition.
  const old = `select from pg_class where relname = 'index_log_${edition}'`;
  await eventually('the old one is dropped', async () => (await cluster.query(0, old)).length === 0);
  await expectExact(cluster.client(), 'moved', search, nodes);
});
