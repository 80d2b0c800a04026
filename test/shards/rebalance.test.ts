/**
 * Rebalances through the API. For kills and load see test/shards/rebalance-kills.test.ts, and for the automatic
 * modes test/shards/rebalance-automatic.test.ts.
 */
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { createCollection } from '#core/ddl/create/change.pg.ts';
import { shardsOn } from '#core/rebalancing/moves/shards.pg.ts';
import type { RebalancePlan } from '#core/rebalancing/plan/plan.ts';
import { decideOn, newestTopology } from '#core/topology/control/store.pg.ts';
import { storing } from '#core/rebalancing/plan/state.ts';
import { changeEntry } from '#core/rebalancing/moves/change.ts';
import { RebalanceSurvey } from '#core/rebalancing/automatic/survey.pg.ts';
import { startJob } from '#core/jobs/job-store.pg.ts';
import { isFinished, type JobView } from '#core/jobs/job.ts';
import { sum } from '#core/model/placement/parts.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import {
  createSharded,
  dropCollections,
  assignedTo,
  shardedCluster,
  untilPlaced,
  type ShardedCluster,
} from './sharded.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster({ count: 3, env: { PGQUORUM_REBALANCE: 'off' } });
});
afterEach(() => dropCollections(cluster));
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const path = '/v1/cluster/rebalance';

/** Creates a collection whose shards are all on n1 and n2, with n1 as their primary. */
async function uneven(name: string, shards: number, rows: number): Promise<void> {
  await createCollection({
    nodes: cluster.addresses(),
    name,
    definition: { ...testDefinition, shards, replicationFactor: 2, index: { type: 'none' } },
    place: () => Array.from({ length: shards }, () => ['n1', 'n2']),
  });
  await cluster.clients[0]!.query(
    `insert into ${name} select 'k' || i, '[1,2,3]' from generate_series(1, ${rows}) i`,
  );
  await untilPlaced(cluster, name);
}

const planned = async (by: string): Promise<RebalancePlan> =>
  (await cluster.gateway.send('POST', path, { body: { dryRun: true, by } })).body as RebalancePlan;

async function started(body: object = {}): Promise<string> {
  const answer = await cluster.gateway.send('POST', path, { body });
  expect(answer).toMatchObject({ status: 202 });
  return (answer.body as { job: JobView }).job.id;
}

const jobWhen = (id: string, holds: (job: JobView) => boolean): Promise<JobView> =>
  eventually('the job is that far', async () => {
    const job = (await cluster.gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;
    return holds(job) || isFinished(job.state) ? job : null;
  });
const ended = (id: string): Promise<JobView> => jobWhen(id, () => false);

test('a dry run changes nothing, the job does what it has shown, and an older plan is refused', async () => {
  await uneven('docs', 3, 30);
  const before = await cluster.map('docs');
  const plan = await planned('count');
  expect(plan).toMatchObject({
    needed: 2,
    moved: 2,
    steps: [{ to: 'n3' }, { to: 'n3' }],
    nodes: [3, 3, 0].map((shards) => ({ share: 2, before: { shards }, after: { shards: 2 } })),
  });
  using client = new GrpcClient(cluster.gateway.gateway.grpcPort);
  expect(await client.call('Cluster', 'Rebalance', { dryRun: true, by: 'bytes' })).toMatchObject({
    plan: { by: 'bytes', steps: expect.arrayContaining([expect.objectContaining({ to: 'n3' })]) },
  });
  expect(await cluster.map('docs')).toEqual(before);
  const rival = await RebalanceSurvey.of(cluster.numbered);

  const keys = plan.steps[0]!.rows + plan.steps[1]!.rows;
  expect(await ended(await started())).toMatchObject({
    state: 'done',
    progress: { done: keys, total: keys, unit: 'keys' },
    result: { moved: 2, skipped: 0 },
  });
  await untilPlaced(cluster, 'docs');
  expect((await assignedTo(cluster, 'docs')).size).toBe(30);
  const map = await cluster.map('docs');
  for (const { shard, from } of plan.steps) expect(map[shard]!.replicas).not.toContain(from);
  expect(await planned('count')).toMatchObject({ summary: 'nothing to do', steps: [] });

  // Two gateways may plan at the same moment.
  const late = await startJob(cluster.clients[1]!, rival.jobFor(plan));
  expect(await ended(late.id)).toMatchObject({ state: 'failed', error: { code: 'rebalance_running' } });
});

test('a rebalance takes the place of one whose job is gone, and undoes the move that it had begun', async () => {
  const { numbered: nodes } = cluster;
  await createSharded(cluster, 'left', { shards: 3 });
  await decideOn(nodes, storing(await newestTopology(nodes), 'rebalance-job', { job: 'gone', ended: false }));
  const [from] = await cluster.map('left');
  await changeEntry(shardsOn(nodes), { from: from!, to: { replicas: ['n1', 'n2'], next: ['n3', 'n2'] } });
  expect(await ended(await started())).toMatchObject({ state: 'done', result: { moved: 0 } });
  expect((await cluster.map('left'))[0]).toMatchObject({ replicas: ['n1', 'n2'], next: null });
});

test('a throttled rebalance shows the time left, keeps others out, and is taken back when cancelled', async () => {
  const { gateway } = cluster;
  await uneven('slow', 3, 4500);
  const throttle = (bytesPerSecond: number | null) =>
    gateway.send('PUT', '/v1/replication/throttle', { body: { bytesPerSecond } });
  await throttle(20_000);
  await eventually('the limit has reached the replicator', () =>
    cluster.replicator.log.includes('the bandwidth limits of edges have changed'),
  );
  const id = await started();
  const { state, progress } = await jobWhen(id, (job) => job.progress.secondsLeft !== undefined);
  expect(state).toBe('running');
  expect(progress.done).toBeLessThan(progress.total!);
  expect((await cluster.map('slow')).filter(({ next }) => next !== null)).toHaveLength(2);
  expect(await gateway.send('POST', path)).toMatchObject({
    status: 409,
    body: { code: 'rebalance_running', detail: expect.stringContaining(id) },
  });
  await gateway.send('DELETE', `/v1/jobs/${id}`);
  expect(await ended(id)).toMatchObject({ state: 'cancelled' });
  await throttle(null);
  for (const entry of await cluster.map('slow'))
    expect(entry).toMatchObject({ replicas: ['n1', 'n2'], next: null });
  await untilPlaced(cluster, 'slow');
});

test('hot shards are reported, and a rebalance by the load of all gateways gives one another primary', async () => {
  const { gateway } = cluster;
  await using other = await cluster.startGateway();
  await uneven('hot', 8, 1);
  const hot = async () =>
    (
      (await gateway.send('GET', '/v1/cluster/hot-shards')).body as {
        items: { id: number; primary: string; readsPerSecond: number }[];
      }
    ).items;
  expect(await hot()).toEqual([]);
  const keys = Array.from({ length: 4000 }, (_, at) => `k${at}`);
  for (const shard of [2, 5]) {
    const ids = keys.filter((key) => shardOf(key, { shards: 8 }) === shard).slice(0, 400);
    for (let times = 0; times < 3; times += 1)
      for (const reader of [gateway, other])
        await reader.send('POST', '/v1/collections/hot/vectors/get', { body: { ids } });
  }
  expect((await hot()).map(({ id, primary }) => `${id} ${primary}`).toSorted()).toEqual(['2 n1', '5 n1']);
  using client = new GrpcClient(gateway.gateway.grpcPort);
  expect(await client.call('Cluster', 'ListHotShards', {})).toMatchObject({
    items: [{ collection: 'hot', shard: { primary: 'n1' } }, { collection: 'hot' }],
  });
  await eventually('both gateways have reported their reads', async () => {
    const own = sum(await hot(), ({ readsPerSecond }) => readsPerSecond);
    return (await planned('load')).nodes[0]!.before.load > 1.9 * own;
  });
  const { job } = (await client.call('Cluster', 'Rebalance', { by: 'load' })) as { job: JobView };
  expect(await ended(job.id)).toMatchObject({ state: 'done', result: { preferred: 1, moved: 0 } });
  expect((await hot()).map(({ primary }) => primary).toSorted()).toEqual(['n1', 'n2']);
});

test('the mode overrides the setting until it is set to null', async () => {
  const { gateway } = cluster;
  const mode = async (method: string, body?: object) =>
    (await gateway.send(method, `${path}/mode`, body === undefined ? {} : { body })).body;
  expect(await mode('GET')).toEqual({ mode: 'off', overridden: false });
  expect(await mode('PUT', { mode: 'suggest' })).toEqual({ mode: 'suggest', overridden: true });
  expect(await mode('PUT', { mode: 'often' })).toMatchObject({ code: 'invalid_request' });
  using client = new GrpcClient(gateway.gateway.grpcPort);
  expect(await client.call('Cluster', 'GetRebalanceMode', {})).toMatchObject({ mode: 'suggest' });
  expect(await client.call('Cluster', 'SetRebalanceMode', {})).toMatchObject({ mode: 'off' });
});
