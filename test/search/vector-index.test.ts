/** The asynchronous vector index: every visible row is found, whatever the replicator is doing. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { indexOn, linkedOn, notFoundSql, randomVectorSql } from './vector-index.ts';

const dimension = 8;
let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 2 });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const insertSql = (table: string, prefix: string, count: number): string =>
  `insert into ${table} select '${prefix}' || n, ${randomVectorSql(dimension, 'n')}, jsonb_build_object('n', n % 2)
   from generate_series(1, ${count}) n`;

async function create(name: string, rows = 600): Promise<number> {
  await cluster.client().collections.put(name, { dimension, metric: 'l2' });
  await cluster.query(0, insertSql(name, 'k', rows));
  return (await linkedOn(cluster, 0, name)).edition!;
}

const notFound = (place: number, name: string, where: string) =>
  cluster.query(place, notFoundSql(name, `select * from ${name} where ${where}`));
const countOf = async (table: string): Promise<number> =>
  (await cluster.query(0, `select from ${table}`)).length;
const near = [0.1, 0.2, 0.3, 0.1, -0.2, 0.3, 0, 0.1];

async function expectExact(name: string, more: object = {}) {
  const ask = (how: object) => cluster.client().vectors.search(name, { embedding: near, ...more, ...how });
  const found = await ask({ explain: true });
  expect(found.matches).toEqual((await ask({ exact: true })).matches);
  return found.explain![0]!;
}

test('a small collection is searched exactly, and each node builds an index when it has grown', async () => {
  const { definition } = await cluster.client().collections.put('grown', { dimension, metric: 'l2' });
  expect(definition.index).toEqual({ type: 'async', m: 16, efConstruction: 64 });
  await cluster.query(0, insertSql('grown', 'a', 50));
  await cluster.caughtUp();
  expect(await expectExact('grown')).toMatchObject({ way: 'all' });
  expect(await notFound(0, 'grown', 'true')).toEqual([]);

  await cluster.query(0, insertSql('grown', 'b', 3000));
  for (const place of cluster.places) await linkedOn(cluster, place, 'grown');
  expect(await expectExact('grown')).toMatchObject({ way: 'nearest', quantization: 'halfvec' });
  expect(await expectExact('grown', { filter: { n: 1 } })).toMatchObject({
    way: 'index',
    quantization: 'halfvec',
  });
  const graphScans = `select from pg_stat_user_indexes where indexrelname ~ '^index_graph' and idx_scan > 0`;
  await eventually(
    'the graph was read',
    async () => (await cluster.everywhere(graphScans)).flat().length > 0,
  );

  await cluster.query(
    1,
    `${insertSql('grown', 'c', 20)}; update grown set embedding = embedding + embedding where id like 'a%'`,
  );
  await cluster.caughtUp();
  for (const place of cluster.places) expect(await notFound(place, 'grown', `id ~ '^[ac]'`)).toEqual([]);

  await cluster.client().collections.drop('grown');
  const left = `select from pg_class where relname ~ '^index_(graph|tail)_'
    union all select from pgquorum.index_edition`;
  await eventually(
    'its tables are dropped',
    async () => (await cluster.everywhere(left)).flat().length === 0,
  );
});

test('without a replicator each write is found, and the tail stops growing at its bound', async () => {
  const edition = await create('alone');
  await cluster.replicator.stop();
  try {
    const tail = `pgquorum.index_tail_${edition}`;
    await cluster.query(0, `update alone set metadata = '{"n": 7}'; update alone set embedding = embedding`);
    expect(await countOf(tail)).toBe(0);
    await cluster.query(
      0,
      `update alone set embedding = ${randomVectorSql(dimension, 'id')} where id = 'k1';
       update alone set id = 'renamed' where id = 'k2'; update alone set embedding = null where id = 'k3';
       with gone as (delete from alone where id = 'k4' returning *)
       insert into alone select 'again', embedding from gone`,
    );
    expect(await countOf(tail)).toBe(3);
    expect(await notFound(0, 'alone', `id in ('k1', 'renamed', 'again')`)).toEqual([]);

    const { waitingMax } = await indexOn(cluster, 0, 'alone');
    // The size of the tail (the entries that are not in the graph yet) is measured by its sequence, so entries that
    // were rolled back count too. Advancing the sequence makes the tail almost full.
    await cluster.query(
      0,
      `select setval('${tail}_number',
        (select linked + ${waitingMax} from pgquorum.index_state where number = ${edition}) - 1)`,
    );
    for (const prefix of ['last', 'beyond', 'further']) await cluster.query(0, insertSql('alone', prefix, 5));
    expect(await countOf(tail)).toBe(8);
    expect((await indexOn(cluster, 0, 'alone')).waiting).toBeGreaterThanOrEqual(waitingMax!);
    expect(await notFound(0, 'alone', `id !~ '^k'`)).toEqual([]);
  } finally {
    await cluster.replicator.start();
  }
  await linkedOn(cluster, 0, 'alone');
  expect(await notFound(0, 'alone', `id !~ '^k'`)).toEqual([]);
});

test('without a replicator the graph stops growing at ten entries for each row, and is replaced later', async () => {
  await cluster
    .client()
    .collections.put('worn', { dimension, metric: 'l2', index: { m: 4, efConstruction: 8 } });
  await cluster.query(0, insertSql('worn', 'k', 500));
  const { edition } = await linkedOn(cluster, 0, 'worn');
  await cluster.replicator.stop();
  const rewrite = `update worn set embedding = ${randomVectorSql(dimension, 'id')}; select pg_stat_force_next_flush()`;
  try {
    await cluster.query(0, 'update pgquorum.index_progress set waiting_max = 0');
    await using user = await cluster.session(0);
    for (let times = 0; times < 10; times++) await user.query(rewrite);
    expect(await indexOn(cluster, 0, 'worn')).toMatchObject({ edition, problem: null });
    for (let times = 0; times < 10; times++) await user.query(rewrite);
    expect(await countOf(`pgquorum.index_graph_${edition}`)).toBeLessThanOrEqual(14 * 500);
    expect(await indexOn(cluster, 0, 'worn')).toMatchObject({
      edition: null,
      problem: expect.stringContaining('outdated'),
    });
    expect(
      await cluster.query(0, `select from pgquorum.index_nearest_${edition}($1, 10)`, [JSON.stringify(near)]),
    ).toEqual([]);
    expect(await notFound(0, 'worn', `id < 'k15'`)).toEqual([]);
  } finally {
    await cluster.replicator.start();
  }
  await linkedOn(cluster, 0, 'worn', edition!);
  await cluster.caughtUp();
});

test('a writer that began before the edition, or has drawn a low number, loses no row', async () => {
  await cluster.client().collections.put('late', { dimension, metric: 'l2' });
  await using user = await cluster.session(0);
  await user.query(`begin; ${insertSql('late', 'early', 1)}`);
  await cluster.query(0, insertSql('late', 'k', 600));
  // Nothing blocks the build on the other node. Waiting for it gives this node enough time for a build too.
  await linkedOn(cluster, 1, 'late');
  await eventually(
    'the edition has begun',
    async () => (await indexOn(cluster, 0, 'late')).buildProgress !== null,
  );
  await user.query(`${insertSql('late', 'earlier', 1)}; commit`);
  await linkedOn(cluster, 0, 'late');

  await user.query(`begin; ${insertSql('late', 'low', 1)}`);
  for (const prefix of ['m', 'n']) {
    await cluster.query(0, insertSql('late', prefix, 5));
    await linkedOn(cluster, 0, 'late');
  }
  await user.query('commit');
  expect(await notFound(0, 'late', `id !~ '^k'`)).toEqual([]);
});

test('outdated entries are passed over, and an old snapshot delays only their removal', async () => {
  const edition = await create('churned');
  await using reader = await cluster.session(0);
  await reader.query('begin isolation level repeatable read; select from churned');
  for (let times = 0; times < 3; times++)
    await cluster.query(0, `update churned set embedding = ${randomVectorSql(dimension, 'id')}`);
  await cluster.query(0, `delete from churned where metadata ->> 'n' = '0'`);
  await eventually('the rows are linked while the build waits', async () => {
    expect(await indexOn(cluster, 0, 'churned')).toMatchObject({ edition, waiting: 0, buildWaits: true });
    return true;
  });
  const sampleSql = notFoundSql('churned', 'select * from churned order by id limit 30');
  expect(await cluster.query(0, sampleSql)).toEqual([]);
  expect((await reader.query(sampleSql)).rows).toEqual([]);
  await cluster.caughtUp();
  await expectExact('churned');

  await reader.query('commit');
  await eventually('a graph has each row once', async () => {
    const next = await linkedOn(cluster, 0, 'churned', edition);
    return (await countOf(`pgquorum.index_graph_${next.edition}`)) <= 500;
  });
  // The gateway's cache still has the old edition of the index, which is now dropped.
  const old = `select from pg_class where relname = 'index_graph_${edition}'`;
  await eventually('the old one is dropped', async () => (await cluster.query(0, old)).length === 0);
  for (let times = 0; times < 4; times++) await expectExact('churned');
});

test('a search in SQL needs the right to read all rows, and leaves the settings as they were', async () => {
  await create('guarded');
  const asSuper = (sql: string) => query({ url: cluster.nodes[0]!.superUrl }, sql);
  const role = `reader_${cluster.name}`;
  await asSuper(`create role ${role}`);
  await using user = await cluster.session(cluster.nodes[0]!.superUrl);
  await user.query(`set role ${role}`);
  const search = (k = 3) =>
    user.query(`select * from pgquorum.search('guarded', $1, $2)`, [JSON.stringify(near), k]);
  await expect(search()).rejects.toThrow('permission denied for collection guarded');
  await cluster.query(0, `grant select on guarded to ${role}`);
  await user.query('begin');
  const exact = `select id, embedding <-> '${JSON.stringify(near)}' as distance from guarded order by 2 limit 3`;
  expect((await search()).rows).toEqual(await cluster.query(0, exact));
  expect((await user.query('show hnsw.ef_search')).rows).toEqual([{ 'hnsw.ef_search': '40' }]);
  await user.query('commit');
  expect((await search(1000)).rows).toHaveLength(600);
  await cluster.client().collections.put('angles', { dimension: 2 });
  await expect(cluster.query(0, `select pgquorum.search('angles', '[0,0]')`)).rejects.toThrow(
    'must not be a zero vector',
  );
  await expect(search(0)).rejects.toThrow('k must be from 1 to 10000');
  await cluster.query(0, 'alter table guarded enable row level security');
  await expect(search()).rejects.toThrow('permission denied for collection guarded');
  await user.query(`reset role; drop owned by ${role}; drop role ${role}`);
});
