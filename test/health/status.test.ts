/**
 * The status of nodes and edges, which a gateway derives from the databases. The test sets sources and progress like a
 * replicator.
 */
import { setTimeout as delay } from 'node:timers/promises';
import { afterAll, beforeAll, beforeEach, expect, test } from '@jest/globals';
import pg from 'pg';
import { eventually } from '#testing/wait.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

let gateway: TestGateway;

beforeAll(async () => {
  gateway = await freshGateway({
    count: 2,
    env: { PGQUORUM_LAG_READY_MAX_MS: '5000', PGQUORUM_FAILURE_TIMEOUT_MS: '10000' },
  });
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 1, shards: 16 } });
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

const all = async (text: string) => {
  for (const node of [0, 1]) await gateway.sql(node, text);
};

beforeEach(async () => {
  await all('update pgquorum.heartbeat set at = clock_timestamp()');
  await all(`update pgquorum.source set problem = null, state = 'ready'`);
  await all('update pgquorum.progress set commit_time = clock_timestamp()');
  await all('delete from pgquorum.pause');
  await delay(260); // the gateway caches a status for 250 ms
});

const body = async <T>(path: string) => (await gateway.send('GET', path)).body as T;
interface Lag {
  maxMs: number | null;
  edges: {
    from: string;
    to: string;
    ms: number | null;
    bytes: number | null;
    state: string;
    problem: string | null;
  }[];
}

test('all is well', async () => {
  expect(await gateway.send('GET', '/readyz')).toMatchObject({ status: 200, body: { status: 'ready' } });
  const lag = await body<Lag>('/v1/replication/lag');
  expect(lag.edges).toMatchObject([
    { from: 'n2', to: 'n1', state: 'active', problem: null, bytes: expect.any(Number) },
    { from: 'n1', to: 'n2', state: 'active', problem: null, bytes: expect.any(Number) },
  ]);
  expect(lag.maxMs).toBe(Math.max(...lag.edges.map((edge) => edge.ms!)));
  expect(lag.maxMs).toBeLessThan(3000);
  const { items } = await body<{ items: { lastHeartbeat: string; primaryOf: number }[] }>(
    '/v1/cluster/nodes',
  );
  expect(items).toMatchObject([
    { id: 'n1', number: 1, zone: 'z1', status: 'alive', shards: 16 },
    { id: 'n2', number: 2, status: 'alive' },
  ]);
  expect(items.reduce((sum, node) => sum + node.primaryOf, 0)).toBe(16);
  expect(Date.now() - Date.parse(items[0]!.lastHeartbeat)).toBeLessThan(5000);
  expect(await body('/v1/cluster/health')).toEqual({
    status: 'healthy',
    healthyNodes: 2,
    totalNodes: 2,
    problems: [],
  });
  expect(await body('/v1/replication/replicas')).toMatchObject({
    items: [
      { id: 'n1', status: 'active', lagMs: expect.any(Number), lastSync: expect.stringMatching(/Z$/) },
      { id: 'n2' },
    ],
  });
});

test('bytes are those that the origin has written and the edge has not confirmed', async () => {
  const before = (await body<Lag>('/v1/replication/lag')).edges[0]!.bytes!;
  await gateway.sql(
    1,
    `insert into docs (id, metadata) select i::text, jsonb_build_object('text', repeat('x', 100))
      from generate_series(1, 1000) i`,
  );
  await delay(260);
  expect((await body<Lag>('/v1/replication/lag')).edges[0]!.bytes! - before).toBeGreaterThan(100_000);
});

test('an edge lags by the age of its last commit, and is syncing if it has applied nothing', async () => {
  const [before] = await gateway.sql(0, 'select position::text from pgquorum.progress where origin = 2');
  await gateway.sql(
    0,
    `update pgquorum.progress set position = 0, commit_time = clock_timestamp() - interval '20 s' where origin = 2`,
  );
  try {
    const late = await body<Lag>('/v1/replication/lag');
    expect(late.edges[0]).toMatchObject({ state: 'lagging' });
    expect(late.edges[0]!.ms).toBeGreaterThan(19_000);
    expect(await body('/v1/cluster/health')).toMatchObject({ problems: [{ code: 'edge_lagging' }] });
    expect((await gateway.send('GET', '/readyz')).status).toBe(200);
    await gateway.sql(0, 'update pgquorum.progress set commit_time = null where origin = 2');
    await delay(260);
    expect((await body<Lag>('/v1/replication/lag')).edges[0]).toMatchObject({ ms: null, state: 'syncing' });
  } finally {
    await gateway.sql(
      0,
      `update pgquorum.progress set position = $1, commit_time = clock_timestamp() where origin = 2`,
      [before!['position']],
    );
  }
});

test.each([
  [`update pgquorum.source set problem = 'slot_in_use: somebody else reads it'`, 'down', /somebody else/],
  [`update pgquorum.source set problem = 'position_lost: the slot is gone'`, 'resync', /position_lost/],
  [
    `with lost as (insert into pgquorum.resync (origin, log, reason, phase)
      values (2, 'wal', 'the slot is gone', 'copying'))
     update pgquorum.source set state = 'resync'`,
    'resync',
    /^resync: the slot is gone$/,
  ],
  [`update pgquorum.source set state = 'creating'`, 'joining', /being prepared/],
  [
    `insert into pgquorum.pause (collection, origin, code, reason)
      values ('docs', 2, 'schema_drift', 'column x differs')`,
    'paused',
    /docs is paused: schema_drift/,
  ],
])('%s shows in health, and the gateway stays ready', async (statement, state, problem) => {
  await gateway.sql(0, statement);
  await delay(260);
  const { edges } = await body<Lag>('/v1/replication/lag');
  expect(edges[0]).toMatchObject({ from: 'n2', to: 'n1', state });
  expect(edges[0]!.problem).toMatch(problem);
  expect(edges[1]).toMatchObject({ state: 'active' });
  expect((await gateway.send('GET', '/readyz')).status).toBe(200);
  expect(await body('/v1/cluster/health')).toMatchObject({ status: 'degraded' });
});

test('every list comes in pages when it is asked for them', async () => {
  for (const path of [
    '/v1/cluster/nodes',
    '/v1/replication/replicas',
    '/v1/cluster/shards/docs',
    '/v1/collections',
    '/v1/conflicts',
    '/v1/dead-letters',
    '/v1/jobs',
  ]) {
    const { items, nextCursor } = await body<{ items: object[]; nextCursor?: string }>(`${path}?limit=1`);
    if (nextCursor === undefined) continue;
    const second = await body<{ items: object[] }>(`${path}?limit=1&cursor=${nextCursor}`);
    const all = await body<{ items: { id: unknown }[] }>(path);
    const ids = [...items, ...second.items].map((item) => (item as { id: unknown }).id);
    expect({ path, ids }).toEqual({ path, ids: all.items.slice(0, 2).map(({ id }) => id) });
  }
  expect(await gateway.send('GET', '/v1/collections?limit=0')).toMatchObject({
    status: 400,
    body: { code: 'invalid_request' },
  });
});

test('the gateway is not ready while all its nodes have a gap, and is ready as soon as one has none', async () => {
  await all(`update pgquorum.source set problem = 'position_lost: the slot is gone'`);
  await delay(260);
  expect(await gateway.send('GET', '/readyz')).toMatchObject({
    status: 503,
    body: {
      code: 'not_ready',
      reasons: ['node n1 has missed changes of node n2', 'node n2 has missed changes of node n1'],
    },
  });
  await gateway.sql(0, 'update pgquorum.source set problem = null');
  expect((await gateway.send('GET', '/readyz')).status).toBe(200);
});

test('readiness does not wait for a node whose status hangs', async () => {
  const user = new pg.Client(gateway.nodes[1]!.url);
  await user.connect();
  try {
    await user.query('begin; lock table pgquorum.clock_view');
    const waiting = `select from pg_locks where relation = 'pgquorum.clock_view'::regclass and not granted`;
    await eventually('an answer comes while the node still waits', async () => {
      await delay(260);
      if ((await gateway.sql(1, waiting)).length > 0) return false;
      const { status } = await gateway.send('GET', '/readyz');
      return status === 200 && (await gateway.sql(1, waiting)).length > 0;
    });
  } finally {
    await user.end();
  }
});

test('a node without heartbeats is suspect', async () => {
  await gateway.sql(1, `update pgquorum.heartbeat set at = clock_timestamp() - interval '30 s'`);
  await delay(260);
  expect(await body('/v1/cluster/nodes')).toMatchObject({
    items: [{ status: 'alive' }, { status: 'suspect' }],
  });
  expect(await body('/v1/cluster/health')).toMatchObject({
    status: 'degraded',
    healthyNodes: 1,
    problems: [{ code: 'node_silent', node: 'n2', cause: 'no_replicator' }],
  });
});

test('metrics count requests, writes and lag', async () => {
  await gateway.send('POST', '/v1/collections/docs/vectors', {
    body: {
      vectors: [
        { id: 'm', embedding: [1] },
        { id: 'n', embedding: [1, 2] },
      ],
    },
  });
  const text = await body<string>('/metrics');
  for (const line of [
    /pgquorum_writes_total\{collection="docs",outcome="ok",.*\} 1$/m,
    /pgquorum_writes_total\{collection="docs",outcome="dimension_mismatch",.*\} 1$/m,
    /pgquorum_http_request_seconds_count\{.*route="\/v1\/collections\/:collection\/vectors",method="POST",status="200"\} 1$/m,
    /pgquorum_replication_lag_seconds\{from="n2",to="n1",.*\} \d/m,
    /pgquorum_replication_lag_bytes\{from="n1",to="n2",.*\} \d/m,
    /pgquorum_wal_kept_bytes\{node="n1",slot="\w+",.*\} \d/m,
    /pgquorum_parked_changes\{from="n1",to="n2",.*\} 0$/m,
    /pgquorum_replica_status\{replica="n2",status="active",.*\} 1$/m,
    /pgquorum_node_up\{node="n1",zone="z1",.*\} 1$/m,
    /pgquorum_pool_connections\{node="n1",state="idle",.*\} \d/m,
    /nodejs_eventloop_lag_seconds/,
  ])
    expect(text).toMatch(line);
});
