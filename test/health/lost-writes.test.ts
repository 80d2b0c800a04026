/** Health counts the writes that have lost a conflict, whatever became of their records. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { lostWritesSql } from '#core/health/status/report.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { metricIn } from '../support/metric-lines.ts';
import { followAdvice, healthOf, untilHealthy } from './health-fixture.ts';

const env = { PGQUORUM_HEARTBEAT_INTERVAL_MS: '500', PGQUORUM_LOST_WRITES_MAX: '10' };
const nodes = [0, 1, 2];
let gateway: TestGateway;
let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ env });
  ({ gateway } = cluster);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Waits until the query returns `count` rows in total over all nodes. */
const untilRows = (count: number, sql: string) =>
  eventually(`${count} rows: ${sql}`, async () => {
    const found = await Promise.all(nodes.map((node) => gateway.sql(node, sql)));
    return found.flat().length === count;
  });

const records = (name: string, state: string): string =>
  `select from pgquorum.conflict where collection = '${name}' and state = '${state}'`;

async function create(name: string, rows: number, more: object = {}): Promise<void> {
  const body = { dimension: 1, shards: 4, ...more };
  expect(await gateway.send('PUT', `/v1/collections/${name}`, { body })).toMatchObject({ status: 201 });
  const vectors = Array.from({ length: rows }, (_, at) => ({ id: `k${at}`, embedding: [1] }));
  await gateway.send('POST', `/v1/collections/${name}/vectors?consistency=all`, { body: { vectors } });
}

/** Runs two statements on different nodes, so that neither sees the other. The second one wins. */
async function concurrently(first: string, second: string, [place, other] = [0, 1]): Promise<void> {
  const client = new pg.Client(gateway.nodes[place]!.url);
  await client.connect();
  try {
    await client.query(`set pgquorum.scope = node; begin; ${first}`);
    await gateway.sql(other, second);
    await client.query('commit');
  } finally {
    await client.end();
  }
}

const set = (name: string, value: number): string => `update ${name} set embedding = '[${value}]'`;

const untilLost = (collection: string, fields: object) =>
  eventually(`health counts the lost writes of ${collection}`, async () => {
    expect((await healthOf(gateway)).lostWrites).toContainEqual(
      expect.objectContaining({ collection, ...fields }),
    );
    return true;
  });

test('a few lost writes are shown, each once, and the cluster stays healthy', async () => {
  await create('few', 3);
  await concurrently(set('few', 2), `${set('few', 3)} where id = 'k0'; delete from few where id <> 'k0'`);
  await untilRows(3 * 3, records('few', 'open'));
  await untilLost('few', { count: 3, perMinute: 0.6, tolerated: true });
  await untilHealthy(gateway);
});

test('conflicts that lose nothing do not count', async () => {
  for (const node of nodes)
    await gateway.sql(
      node,
      `create function public.keep(ours jsonb, theirs jsonb, context jsonb) returns jsonb
        language sql immutable return '"theirs"'::jsonb`,
    );
  await create('equal', 2);
  await create('deleted', 2);
  await create('siblings', 2, { conflicts: { strategy: 'vector-clock' } });
  await create('merged', 2, { conflicts: { strategy: 'custom', resolver: 'sql:public.keep' } });
  await create('counted', 2, { conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } });
  await create('last', 1);
  const add = `select pgquorum.counter_add('counted', 'k0', 'n')`;
  await concurrently(add, add);
  const insert = `insert into equal (id, embedding) values ('a', '[2]'), ('b', '[2]')`;
  await concurrently(insert, insert);
  await concurrently('delete from deleted', 'delete from deleted');
  for (const name of ['siblings', 'merged', 'last']) await concurrently(set(name, 2), set(name, 3));
  for (const name of ['equal', 'deleted', 'siblings']) await untilRows(3 * 2, records(name, 'open'));
  await untilRows(3 * 2, records('merged', 'resolved'));
  await untilLost('last', { count: 1 });
  expect((await healthOf(gateway)).lostWrites!.map(({ collection }) => collection)).toEqual(['few', 'last']);
});

test('the rows that an attach merges do not count, but two equal increments do', async () => {
  for (const node of nodes)
    await gateway.sql(
      node,
      `create table old (id int primary key, n int); insert into old values (1, ${node})`,
    );
  const attached = await gateway.send('POST', '/v1/collections/old/attach', {
    body: { table: 'public.old', merge: 'all' },
  });
  expect(attached.status).toBeLessThan(300);
  await untilRows(3 * 2, records('old', 'open'));
  await untilHealthy(gateway);
  const increment = 'update old set n = n + 1';
  await concurrently(increment, increment);
  await untilLost('old', { count: 1 });
});

test('the writes of shards on different nodes add up', async () => {
  await create('spread', 8, { replicationFactor: 2, shards: 16 });
  for (const [place, other] of [
    [0, 1],
    [1, 2],
    [2, 0],
  ] as const) {
    const shared = await gateway.sql<{ id: string }>(other, 'select id from spread');
    const where = `where id = any('{${shared.map(({ id }) => id).join()}}')`;
    const own = await gateway.sql<{ id: string }>(place, `select id from spread ${where}`);
    const both = `where id = any('{${own.map(({ id }) => id).join()}}')`;
    await concurrently(`${set('spread', 2)} ${both}`, `${set('spread', 3)} ${both}`, [place, other]);
  }
  await untilRows(2 * 8, records('spread', 'open'));
  await untilLost('spread', { count: 8 });
});

test('old records do not count again on a node that copies their shard', async () => {
  for (const node of nodes)
    await gateway.sql(
      node,
      `update pgquorum.conflict set found_at = now() - interval '6 min' where collection = 'spread'`,
    );
  const [entry] = await gateway.sql<{ shard: number; replicas: string[] }>(
    0,
    `select m.shard, m.replicas from pgquorum.shard_map m join pgquorum.conflict c using (collection, shard)
      where collection = 'spread' limit 1`,
  );
  const { shard, replicas } = entry!;
  const to = gateway.nodes.findIndex(({ name }) => !replicas.includes(name));
  const body = { from: replicas[1], to: gateway.nodes[to]!.name };
  await gateway.send('POST', `/v1/cluster/shards/spread/${shard}/move`, { body });
  const copied = await eventually('the records are copied', async () => {
    const sql = `select lost from pgquorum.conflict where collection = 'spread' and shard = ${shard}`;
    return (await gateway.sql(to, sql))[0];
  });
  expect(copied).toEqual({ lost: false });
});

test('many lost writes are a problem although later writes have closed their records', async () => {
  await create('accounts', 15);
  await concurrently(set('accounts', 2), set('accounts', 3));
  await untilRows(3 * 15, records('accounts', 'open'));
  await gateway.sql(2, set('accounts', 4));
  await untilRows(3 * 15, records('accounts', 'superseded'));
  await untilLost('accounts', { count: 15, perMinute: 3, tolerated: false });
  await followAdvice(gateway, { code: 'writes_lost', collection: 'accounts' }, async ({ what, says }) => {
    expect(what).toBe('accounts has lost 15 writes in conflicts in the last 5 minutes, 3 per minute');
    expect((await healthOf(gateway)).status).toBe('degraded');
    const metrics = (await gateway.send('GET', '/metrics')).body as string;
    const labels = { collection: 'accounts', tolerated: 'false' };
    expect(metricIn(metrics, 'pgquorum_lost_writes_per_minute', labels)).toBe(3);
    says(/one node.*leased.*locking reads at quorum.*If-Match.*CRDT counter.*resolver/);
    says(/pgquorum collections change accounts --lost-writes accept/);
    await gateway.send('PATCH', '/v1/collections/accounts', {
      body: { conflicts: { lostWrites: 'accept' } },
    });
  });
  await untilLost('accounts', { count: 15, tolerated: true });
  await untilHealthy(gateway);
});

/** Adds `count` copies of a conflict record of the collection `last`. Each is up to one second older than `age`. */
const addRecords = (count: number, age: string) =>
  gateway.sql(
    0,
    `insert into pgquorum.conflict select r.* from pgquorum.conflict c, generate_series(1, ${count}) n,
        jsonb_populate_record(c, jsonb_build_object('n', n, 'id', gen_random_uuid(), 'state', 'superseded',
          'loser_row', null, 'applied', true, 'found_at', now() - interval '${age}' - random() * interval '1 s')) r
      where c.collection = 'last' and c.state = 'open'`,
  );

async function recordsRead(): Promise<number> {
  const [row] = await gateway.sql<{ 'QUERY PLAN': unknown }>(
    0,
    `explain (analyze, format json) ${lostWritesSql}`,
  );
  let read = 0;
  JSON.stringify(row, (_, step: Record<string, number | string> | null) => {
    if (step?.['Relation Name'] === 'conflict')
      read +=
        (Number(step['Actual Rows']) + Number(step['Rows Removed by Filter'] ?? 0)) *
        Number(step['Actual Loops']);
    return step;
  });
  return read;
}

test('old records are not read, and a flood is read only up to a limit', async () => {
  await addRecords(5000, '6 min');
  await gateway.sql(0, 'analyze pgquorum.conflict');
  expect(await recordsRead()).toBeLessThan(60);
  await untilLost('last', { count: 1 });
  await addRecords(6000, '1 min');
  expect(await recordsRead()).toBeLessThan(5060);
  await untilLost('last', { count: 5000, tolerated: false });
  // The rate is calculated over the time span of the records that were read, not over the whole five minutes.
  const { perMinute } = (await healthOf(gateway)).lostWrites!.find(
    ({ collection }) => collection === 'last',
  )!;
  expect(perMinute).toBeGreaterThan(5000 / 5);
});
