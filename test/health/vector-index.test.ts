/** Health, metrics and the API show the rows that wait for an asynchronous vector index, and its builds. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { eventually } from '#testing/wait.ts';
import type { MeasuredCollection, SizedCollectionPage } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { metricIn } from '../support/metric-lines.ts';
import { followAdvice, healthOf, untilHealthy } from './health-fixture.ts';

const env = { PGQUORUM_HEARTBEAT_INTERVAL_MS: '100' };
let gateway: TestGateway;
let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ count: 1, env });
  ({ gateway } = cluster);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Creates a collection whose index is cheap to build. */
const create = (name: string) =>
  gateway.send('PUT', `/v1/collections/${name}`, {
    body: { dimension: 3, index: { m: 4, efConstruction: 8 } },
  });

const insert = (name: string, rows: number) =>
  gateway.sql(
    0,
    `insert into ${name} (id, embedding) select gen_random_uuid(), array[random(), random(), random()]::public.vector
       from generate_series(1, ${rows}); select pg_stat_force_next_flush()`,
  );

const measured = async (name: string) =>
  (await gateway.send('GET', `/v1/collections/${name}`)).body as MeasuredCollection;

const untilIndex = (name: string, fields: Record<string, unknown>) =>
  eventually(`the index of ${name} has ${JSON.stringify(fields)}`, async () => {
    const [state] = (await measured(name)).vectorIndex!;
    expect(state).toMatchObject(fields);
    return state;
  });

const gauge = async (name: string, collection: string) =>
  metricIn((await gateway.send('GET', '/metrics')).body as string, name, { node: 'n1', collection });

test('a small collection has no graph, and health does not mention it', async () => {
  await create('docs');
  await insert('docs', 10);
  await untilIndex('docs', { node: 'n1', quantization: null, waiting: 10, waitingMax: null, problem: null });
  await untilHealthy(gateway);
  expect((await healthOf(gateway)).vectorIndexes).toBeUndefined();
});

test('a build that waits is shown, and is no problem', async () => {
  const old = new pg.Client(gateway.nodes[0]!.url);
  await old.connect();
  try {
    await old.query('begin isolation level repeatable read; select 1');
    await insert('docs', 590);
    await untilIndex('docs', { buildWaits: true, buildProgress: 0.95 });
    await eventually(
      'the metric shows it',
      async () => (await gauge('pgquorum_index_build_ratio', 'docs')) === 0.95,
    );
    expect(await healthOf(gateway)).toMatchObject({
      status: 'healthy',
      vectorIndexes: [{ node: 'n1', collection: 'docs', waiting: 600, buildWaits: true }],
    });
  } finally {
    await old.end();
  }
  await untilIndex('docs', { waiting: 0, buildProgress: null, waitingMax: expect.any(Number) });
});

test('the size of a collection includes its graph and its tail', async () => {
  await eventually('both sizes are the sum', async () => {
    const [sum] = await gateway.sql<{ bytes: number }>(
      0,
      `select sum(pg_total_relation_size(oid))::float8 as bytes from pg_class
       where relname ~ '^(docs|index_(graph|tail)_[0-9]+)$'`,
    );
    const { items } = (await gateway.send('GET', '/v1/collection-sizes')).body as SizedCollectionPage;
    expect([(await measured('docs')).bytes, items[0]!.size!.bytes]).toEqual([sum!.bytes, sum!.bytes]);
    return true;
  });
});

test('without a replicator the rows wait, and at their limit health says that writers are slow', async () => {
  await cluster.replicator.stop();
  await insert('docs', 100);
  const { waitingMax } = await untilIndex('docs', { waiting: 100 });
  await eventually(
    'the metric shows them',
    async () => (await gauge('pgquorum_index_waiting_rows', 'docs')) === 100,
  );
  expect((await healthOf(gateway)).problems.map(({ code }) => code)).not.toContain('index_behind');
  // Lower the limit, so that the test need not write tens of thousands of rows.
  expect(waitingMax).toBeGreaterThan(1000);
  await gateway.sql(0, 'update pgquorum.index_progress set waiting_max = 100');
  await followAdvice(
    gateway,
    { code: 'index_behind', collection: 'docs', cause: 'no_replicator' },
    ({ says }) => {
      says(/start a replicator for node n1/);
      return cluster.replicator.start();
    },
  );
  await untilIndex('docs', { waiting: 0 });
});

test('health names the error that keeps an index from being built', async () => {
  await create('blocked');
  // Exhausts the sequence. Each attempt to build the index fails until the sequence is reset.
  await gateway.sql(0, `select setval('pgquorum.index_number', 2147483647)`);
  await insert('blocked', 600);
  await followAdvice(
    gateway,
    { code: 'index_failed', node: 'n1', collection: 'blocked' },
    async ({ what, says }) => {
      expect(what).toContain('reached maximum value');
      await untilIndex('blocked', { problem: expect.stringContaining('reached maximum value') });
      says(/remove the cause on node n1/);
      await gateway.sql(0, `select setval('pgquorum.index_number', 1000)`);
      // Restart the replicator, or its next attempt would come only after half a minute.
      await cluster.replicator.stop();
      await cluster.replicator.start();
    },
  );
  await untilIndex('blocked', { waiting: 0, problem: null });
});
