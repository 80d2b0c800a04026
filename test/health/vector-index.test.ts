/** Health, metrics and the API show the state of the index `async`, a gateway's memory, and SQL that lacks an index. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { MeasuredCollection, SizedCollectionPage } from '../../libs/client/index.ts';
import { allProblemsText } from '../../apps/cli/src/status-text.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { metricIn } from '../support/metric-lines.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem } from './health-fixture.ts';

const env = { PGQUORUM_HEARTBEAT_INTERVAL_MS: '100' };
let gateway: TestGateway;
let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ count: 1, env, tuning: { indexCheckIntervalMs: 200 } });
  ({ gateway } = cluster);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

const dimension = 16;
const embedding = Array.from({ length: dimension }, () => 0.5);

/** With the metric l1, the codes are whole vectors. So few rows need much memory. */
const create = (name: string, more = {}) =>
  gateway.send('PUT', `/v1/collections/${name}`, { body: { dimension, metric: 'l1', ...more } });

const insert = (name: string, rows: number) =>
  gateway.sql(
    0,
    `insert into ${name} (id, embedding)
       select gen_random_uuid(), array[random(), random()] || array_fill(0::float8, '{${dimension - 2}}')
       from generate_series(1, ${rows}); select pg_stat_force_next_flush()`,
  );

async function search(through: TestGateway, more = {}): Promise<void> {
  const { body } = await through.send('POST', '/v1/collections/docs/search', {
    body: { embedding, ...more },
  });
  expect(body).toHaveProperty('matches.length', 10);
}

/** Does `work` before each request, so that it goes on while a test waits for health. */
const during = (work: () => Promise<unknown>, asked = () => gateway): Pick<TestGateway, 'send'> => ({
  send: async (...request) => {
    await work();
    return asked().send(...request);
  },
});

const statusText = async () => allProblemsText({ health: await healthOf(gateway), nodes: [], lagMs: null });

const measured = async (name: string) =>
  (await gateway.send('GET', `/v1/collections/${name}`)).body as MeasuredCollection;

const untilIndex = (name: string, fields: Record<string, unknown>) =>
  eventually(`the index of ${name} has ${JSON.stringify(fields)}`, async () => {
    const [state] = (await measured(name)).vectorIndex!;
    expect(state).toMatchObject(fields);
    return state;
  });

const metric = async (name: string, labels: Record<string, string>, of = gateway) =>
  metricIn((await of.send('GET', '/metrics')).body as string, `pgquorum_${name}`, labels);

const docs = { collection: 'docs' };

test('an option of hnsw without its type is refused with the way out', async () => {
  expect((await create('docs', { index: { m: 32 } })).body).toMatchObject({
    detail: expect.stringContaining('set "type": "hnsw"'),
  });
});

test('a small collection has no codes, and health does not mention it', async () => {
  await create('docs');
  await insert('docs', 10);
  await untilIndex('docs', { node: 'n1', quantization: null, rows: 10, problem: null });
  await search(gateway);
  await untilHealthy(gateway);
  expect(await healthOf(gateway)).not.toHaveProperty('vectorIndexes');
  expect(await healthOf(gateway)).not.toHaveProperty('searchMemory');
});

test('a large collection without codes is shown, and so is its build, which is no problem', async () => {
  await cluster.replicator.stop();
  await insert('docs', 10_490);
  await eventually(
    'the metric shows the rows',
    async () => (await metric('unindexed_rows', docs))! >= 10_500,
  );
  expect(await statusText()).toContain('no vector index yet: docs on n1');
  await using older = await cluster.session(0);
  await older.query('begin; lock docs in row exclusive mode');
  await cluster.replicator.start();
  await untilIndex('docs', { buildProgress: 0 });
  await eventually('the metric shows the build', async () => (await metric('index_build_ratio', docs)) === 0);
  await untilHealthy(gateway);
  await older.query('commit');
  await untilIndex('docs', { quantization: 'none', rows: 10_500, buildProgress: null });
});

test('the size of a collection includes its codes', async () => {
  await eventually('both sizes are the sum', async () => {
    const [sum] = await gateway.sql<{ bytes: number }>(
      0,
      `select sum(pg_total_relation_size(oid))::float8 as bytes from pg_class
       where relname ~ '^(docs|index_log_[0-9]+)$'`,
    );
    const { items } = (await gateway.send('GET', '/v1/collection-sizes')).body as SizedCollectionPage;
    expect([(await measured('docs')).bytes, items[0]!.size!.bytes]).toEqual([sum!.bytes, sum!.bytes]);
    return true;
  });
});

test('a gateway says why it cannot read the codes, and then how much memory they take', async () => {
  const [edition] = await gateway.sql<{ number: number }>(0, 'select number from pgquorum.index_edition');
  const rename = (names: string) =>
    gateway.sql(0, `alter table pgquorum.index_log_${edition!.number} rename ${names}`);
  await rename('digest to hidden');
  const searching = during(() => search(gateway));
  await followAdvice(searching, { code: 'codes_unreadable', ...docs }, ({ why }) => {
    expect(why).toMatch(/^node n1: .*digest/);
    return rename('hidden to digest');
  });
  const { searchMemory } = await healthOf(searching);
  expect(searchMemory!.collections).toMatchObject([
    { ...docs, codes: 10_500, nodes: ['n1'], neededBytes: null },
  ]);
  expect(await metric('search_memory_bytes', docs)).toBeGreaterThan(10_500 * 4 * dimension);
  expect(await metric('search_memory_max_bytes', {})).toBe(searchMemory!.bytesMax);
  expect(await metric('code_searches_total', { ...docs, codes: 'gateway' })).toBeGreaterThan(0);
  expect(await statusText()).toMatch(/search memory of this gateway, [\d.]+ MiB of 256 MiB: docs [\d.]+ MiB/);
});

test('a gateway in which a collection does not fit names a budget that is enough', async () => {
  let asked = await cluster.startGateway({ PGQUORUM_SEARCH_MEMORY_BYTES_MAX: String(2 ** 20) });
  const searching = during(
    () => search(asked),
    () => asked,
  );
  await followAdvice(searching, { code: 'search_memory_full', ...docs }, async ({ says }) => {
    expect(await metric('code_searches_total', { ...docs, codes: 'node' }, asked)).toBeGreaterThan(0);
    asked = await cluster.startGateway({ PGQUORUM_SEARCH_MEMORY_BYTES_MAX: says(/BYTES_MAX=(\d+)/) });
    await eventually('the codes are in memory', async () => {
      const { searchMemory } = await healthOf(searching);
      expect(searchMemory!.collections).toMatchObject([{ nodes: ['n1'], neededBytes: null }]);
      return true;
    });
  });
});

test('plain searches in SQL are reported while they go on, but other scans are not', async () => {
  await using application = await cluster.session(0, { application_name: 'shop' });
  const repeat = (sql: string) =>
    application.query(`${sql}; `.repeat(4) + 'select pg_stat_force_next_flush()');
  const near = `'[${embedding.join()}]'`;
  const searching = during(() => repeat(`select id from docs order by embedding <+> ${near} limit 3`));
  await untilProblem(searching, { code: 'sql_needs_index' });
  await untilHealthy(
    during(async () => {
      await repeat(`select count(embedding) from docs; select pgquorum.search('docs', ${near}, recall => 1)`);
      await search(gateway, { exact: true });
    }),
  );
  await followAdvice(searching, { code: 'sql_needs_index', ...docs }, async ({ says, call }) => {
    says(/pgquorum collections change docs --index hnsw/);
    const { job } = (await call()).body as { job: { id: string } };
    expect(await cluster.finished(job.id)).not.toHaveProperty('error');
  });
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
  await untilIndex('blocked', { quantization: 'none', problem: null });
});
