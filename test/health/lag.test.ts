/**
 * Lag, status and their events from a replicator: in an idle cluster, with an edge that is stuck, and with a collection
 * that waits.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { problemCodes } from '#core/health/problems/problem.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';

const env = {
  PGQUORUM_HEARTBEAT_INTERVAL_MS: '200',
  PGQUORUM_LAG_READY_MAX_MS: '6000',
  PGQUORUM_METRICS_PORT: '0',
};
let gateway: TestGateway;
let cluster: Cluster;
let client: GrpcClient;
const reported: { type: string; body: Record<string, unknown> }[] = [];

beforeAll(async () => {
  cluster = await startCluster({ count: 2, env, started: 'gateways' });
  ({ gateway } = cluster);
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 1 } });
  client = new GrpcClient(gateway.gateway.grpcPort);
  const stream = client.stream('Replication', 'Events', {
    types: ['replica-status', 'lag-exceeded', 'synced'],
  });
  stream.on('data', ({ type, bodyJson }: { type: string; bodyJson: string }) =>
    reported.push({ type, body: JSON.parse(bodyJson) as Record<string, unknown> }),
  );
  stream.on('error', () => undefined); // cancelled at the end
  await cluster.replicator.start();
});

afterAll(async () => {
  client[Symbol.dispose]();
  await cluster[Symbol.asyncDispose]();
});

interface Edge {
  readonly from: string;
  readonly to: string;
  readonly ms: number | null;
  readonly changes: number | null;
  readonly parked: number;
  readonly state: string;
}
interface Replica {
  readonly id: string;
  readonly status: string;
  readonly lagMs: number | null;
  readonly lastSync: string | null;
}
const get = async <T>(path: string): Promise<T> => (await gateway.send('GET', path)).body as T;
const edge = async (to: string): Promise<Edge> =>
  (await get<{ edges: Edge[] }>('/v1/replication/lag')).edges.find((candidate) => candidate.to === to)!;
const replicas = async (): Promise<Replica[]> =>
  (await get<{ items: Replica[] }>('/v1/replication/replicas')).items;
const statuses = async (): Promise<string[]> => (await replicas()).map(({ status }) => status);
const activeAgain = () =>
  eventually('both are active', async () => (await statuses()).every((status) => status === 'active'));
const reportedOf = (type: string, fields: Record<string, unknown>) =>
  eventually(`${type} ${JSON.stringify(fields)} is reported`, () =>
    reported.find(
      (event) =>
        event.type === type && Object.entries(fields).every(([field, value]) => event.body[field] === value),
    ),
  );
const port = (): number => metricsPortIn(cluster.log);
/** Metrics of the edge into the second node. */
const counted = async (name: string, outcome?: string): Promise<number> =>
  metricIn(await metricsAt(port()), `pgquorum_${name}`, {
    origin: 'n1',
    target: 'n2',
    ...(outcome === undefined ? {} : { outcome }),
  }) ?? 0;
const batches = async (): Promise<{ count: number; seconds: number }> => ({
  count: await counted('apply_batch_seconds_count'),
  seconds: await counted('apply_batch_seconds_sum'),
});
const ready = async (): Promise<{ gateway: number; replicator: number }> => ({
  gateway: (await gateway.send('GET', '/readyz')).status,
  replicator: (await fetch(`http://127.0.0.1:${port()}/readyz`)).status,
});

test('an idle cluster is active, and has no lag', async () => {
  await activeAgain();
  for (const replica of ['n1', 'n2']) await reportedOf('replica-status', { replica, status: 'active' });
  for (const [from, to] of [
    ['n1', 'n2'],
    ['n2', 'n1'],
  ])
    await reportedOf('synced', { from, to });
  const before = await replicas();
  expect(before.map(({ lagMs }) => lagMs)).toEqual([expect.any(Number), expect.any(Number)]);
  await eventually('both have synced again, with nothing written', async () =>
    (await replicas()).every(
      ({ lastSync }, at) => Date.parse(lastSync!) > Date.parse(before[at]!.lastSync!) + 300,
    ),
  );
  await eventually('nothing is behind', async () => (await edge('n2')).changes === 0);
  const lags = async (): Promise<unknown[]> => [
    (await get<{ maxMs: number }>('/v1/replication/lag')).maxMs,
    ...(await replicas()).map(({ lagMs }) => lagMs),
    metricIn(await get('/metrics'), 'pgquorum_replication_lag_seconds'),
  ];
  await eventually('nothing lags', async () => (await lags()).every((lag) => lag === 0));
  expect(await get('/metrics')).toMatch(/^pgquorum_replication_lag_changes\{from="n1",to="n2",.*\} 0$/m);
  await eventually('both are ready', async () => {
    const { gateway: gatewayStatus, replicator: two } = await ready();
    return gatewayStatus === 200 && two === 200;
  });
});

test('batches are counted by their way', async () => {
  const ways = async (): Promise<number[]> => {
    const text = await metricsAt(port());
    const labels = { origin: 'n1', target: 'n2' };
    return ['fast', 'slow', 'refused'].map(
      (path) => metricIn(text, 'pgquorum_apply_batches_total', { ...labels, path }) ?? 0,
    );
  };
  const pathsAfter = async (statement: string): Promise<number[]> => {
    const before = await ways();
    await gateway.sql(0, statement);
    return eventually('the batch is counted', async () => {
      const added = (await ways()).map((count, at) => count - before[at]!);
      return added.some((count) => count > 0) && added;
    });
  };
  await activeAgain();
  expect(await pathsAfter(`insert into docs (id) values ('path')`)).toEqual([1, 0, 0]);
  // The apply session learns of the new trigger only when the fast path refuses a batch.
  await gateway.sql(
    1,
    `create trigger idle before update on docs for each row execute function suppress_redundant_updates_trigger();
    alter table docs enable always trigger idle`,
  );
  try {
    expect(await pathsAfter(`update docs set metadata = '{"n": 1}' where id = 'path'`)).toEqual([0, 0, 1]);
    expect(await pathsAfter(`delete from docs where id = 'path'`)).toEqual([0, 1, 0]);
  } finally {
    await gateway.sql(1, 'drop trigger idle on docs');
  }
});

test('what an edge applies is counted and timed, and a loop that breaks is counted and runs again', async () => {
  await activeAgain();
  const before = { written: await counted('changes_applied_total', 'written'), batches: await batches() };
  await gateway.sql(0, `insert into docs (id) select 'counted' || i from generate_series(1, 9) i`);
  await eventually(
    'nine more changes are counted',
    async () => (await counted('changes_applied_total', 'written')) === before.written + 9,
  );
  const { count, seconds } = await batches();
  expect(count - before.batches.count).toBeGreaterThanOrEqual(1);
  expect(count - before.batches.count).toBeLessThanOrEqual(9);
  expect(seconds).toBeGreaterThan(before.batches.seconds);

  const loop = { loop: 'jobs n2' };
  const ofLoop = async (): Promise<(number | null)[]> => {
    const text = await metricsAt(port());
    return ['running', 'restarts_total'].map((name) => metricIn(text, `pgquorum_loop_${name}`, loop));
  };
  expect(await ofLoop()).toEqual([1, null]);
  // Several loops share the terminated session, and only those that query next get the error. So repeat until the
  // `jobs` loop gets it.
  const breaks = async (): Promise<boolean> => {
    if ((await ofLoop())[1] !== null) return true;
    await gateway.sql(
      1,
      `select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'pgquorum work'
        and datname = current_database()`,
    );
    return false;
  };
  await eventually('it breaks', breaks, { everyMs: 1500 });
  await eventually('it runs again', async () => JSON.stringify(await ofLoop()) === '[1,1]');
});

test('a stuck edge has growing lag, and all stay ready; when it moves again, it has synced', async () => {
  await activeAgain();
  reported.length = 0;
  const user = new pg.Client(gateway.nodes[1]!.url);
  await user.connect();
  try {
    // Changes can be applied but not committed, because the progress cannot be written.
    await user.query('begin; lock table pgquorum.progress in exclusive mode');
    await gateway.sql(0, `insert into docs (id) select 'stuck' || i from generate_series(1, 7) i`);
    const exceeded = await reportedOf('lag-exceeded', { from: 'n1', to: 'n2', happened: 'exceeded' });
    expect(exceeded.body).toMatchObject({ limitMs: 2000, ms: expect.any(Number), bytes: expect.any(Number) });
    expect(exceeded.body['ms']).toBeGreaterThan(2000);
    await eventually('it is stuck', async () => (await statuses())[1] === 'lagging');
    await reportedOf('replica-status', { replica: 'n2', status: 'lagging', was: 'active' });
    const first = await edge('n2');
    expect(first.changes).toBeGreaterThanOrEqual(7);
    await eventually('it lags by more', async () => (await edge('n2')).ms! > first.ms! + 500);
    expect(await ready()).toEqual({ gateway: 200, replicator: 200 });
    expect(await get('/v1/cluster/health')).toMatchObject({
      status: 'degraded',
      problems: [
        {
          what: expect.stringContaining('n1 to n2: lags'),
          cause: 'lock',
          why: expect.stringContaining('pgquorum.progress'),
        },
      ],
    });
    for (const metrics of [() => get<string>('/metrics'), () => metricsAt(port())])
      await eventually('the metrics show it', async () => {
        const text = await metrics();
        const counts = problemCodes.map((code) => metricIn(text, 'pgquorum_problems', { code }));
        expect(counts).toEqual(problemCodes.map((code) => (code === 'edge_lagging' ? 1 : 0)));
        const statuses = ['healthy', 'degraded', 'unavailable'];
        expect(statuses.map((status) => metricIn(text, 'pgquorum_health', { status }))).toEqual([0, 1, 0]);
        return true;
      });
    expect((await statuses())[0]).toBe('active');
    // The first changes may already be on their way into the database. The others have to wait behind them.
    for (const name of ['first', 'then'])
      await gateway.sql(0, `insert into docs (id) select '${name}' || i from generate_series(1, 100) i`);
    await eventually('what waits is counted', async () => (await counted('lane_changes')) >= 100);
  } finally {
    await user.end();
  }
  await activeAgain();
  await reportedOf('lag-exceeded', { from: 'n1', to: 'n2', happened: 'over' });
  await reportedOf('replica-status', { replica: 'n2', status: 'active', was: 'lagging' });
  await reportedOf('synced', { from: 'n1', to: 'n2', was: 'lagging' });
  await eventually('nothing is behind', async () => (await edge('n2')).changes === 0);
  expect(await gateway.sql(1, `select from docs where id like 'stuck%'`)).toHaveLength(7);
  await eventually('nothing waits', async () => (await counted('lane_changes')) === 0);
  // The same event is never repeated, although the lag is checked five times per second.
  const lags = reported
    .filter(({ type, body }) => type === 'lag-exceeded' && body['to'] === 'n2')
    .map(({ body }) => body['happened']);
  expect(lags.filter((happened, at) => happened === lags[at - 1])).toEqual([]);
});

test('a collection that waits pauses the replica and is counted, and the cluster stays ready', async () => {
  await activeAgain();
  reported.length = 0;
  const before = await counted('changes_set_aside_total', 'parked');
  await gateway.sql(0, 'alter table docs add lang text');
  await gateway.sql(0, `insert into docs (id, lang) values ('a', 'en'), ('b', 'de')`);
  await reportedOf('replica-status', { replica: 'n2', status: 'paused', was: 'active' });
  await eventually('two changes are missing', async () => (await edge('n2')).changes === 2);
  expect(await edge('n2')).toMatchObject({ state: 'paused', parked: 2 });
  expect(await counted('changes_set_aside_total', 'parked')).toBe(before + 2);
  expect(await ready()).toEqual({ gateway: 200, replicator: 200 });
  await gateway.sql(1, 'alter table docs add lang text');
  await reportedOf('replica-status', { replica: 'n2', status: 'active', was: 'paused' });
  expect(await edge('n2')).toMatchObject({ parked: 0 });
});

test('a node that joins, leaves or has missed changes says so', async () => {
  await activeAgain();
  reported.length = 0;
  for (const status of ['joining', 'leaving']) {
    await gateway.sql(1, `update pgquorum.shard_role set role = $1 where shard = 0`, [status]);
    await reportedOf('replica-status', { replica: 'n2', status });
  }
  await gateway.sql(1, `update pgquorum.shard_role set role = 'replica'`);
  await activeAgain();
  await gateway.sql(1, `update pgquorum.source set problem = 'position_lost: the slot is gone'`);
  await reportedOf('replica-status', { replica: 'n2', status: 'resync' });
  await gateway.sql(1, 'update pgquorum.source set problem = null');
  await activeAgain();
});

test('what was told is not told again by a replicator that starts', async () => {
  await activeAgain();
  await eventually('all of it is reported', async () => {
    const rows = await gateway.sql<{ state: string }>(
      0,
      `select state from pgquorum.watched where kind <> 'lag'`,
    );
    return rows.length === 4 && rows.every(({ state }) => state === 'active');
  });
  const events = async (): Promise<number> =>
    (await gateway.sql(0, `select from pgquorum.event where type in ('replica-status', 'synced')`)).length;
  const before = await events();
  await cluster.replicator.stop();
  await cluster.replicator.start();
  const beats = async (): Promise<string> =>
    (await gateway.sql<{ at: string }>(0, 'select max(at)::text as at from pgquorum.pulse'))[0]!.at;
  const started = await beats();
  await eventually('it runs', async () => (await beats()) > started && (await ready()).replicator === 200);
  expect(await events()).toBe(before);
});
