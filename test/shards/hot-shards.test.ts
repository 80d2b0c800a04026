/** In the rebalance mode `load`, the leader moves hot shards. plan/balance.test.ts has the rule for when it does. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { sum } from '#core/model/placement/parts.ts';
import type { RebalancePlan } from '#core/rebalancing/plan/plan.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';
import { untilCreated } from '../support/sharded-sql.ts';

const definition = { dimension: 3, shards: 18, replicationFactor: 2 };
const keys = Array.from({ length: 2000 }, (_, at) => `k${at}`);
const keysOf = (shard: number, count: number): string[] =>
  keys.filter((key) => shardOf(key, definition) === shard).slice(0, count);

/** Reads the rows, which must all exist. Returns the part of them that the busiest node has answered. */
async function busiestShare(cluster: Cluster, ids: readonly string[]): Promise<number> {
  const { items } = await cluster.call<{ items: { node?: string; error?: object }[] }>(
    'POST',
    '/v1/collections/docs/vectors/get?consistency=one',
    { ids },
  );
  expect(items.filter(({ error }) => error !== undefined)).toEqual([]);
  const byNode = Map.groupBy(items, ({ node }) => node);
  return Math.max(...byNode.values().map(({ length }) => length)) / ids.length;
}

function keepReading(cluster: Cluster, ids: readonly string[]) {
  const state = { failures: [] as string[], isStopped: false };
  const reading = (async () => {
    for (; !state.isStopped; await sleep(250))
      await busiestShare(cluster, ids).catch((cause: unknown) => state.failures.push(String(cause)));
  })();
  const stop = async (): Promise<void> => {
    state.isStopped = true;
    await reading;
  };
  return cluster.use({ state, [Symbol.asyncDispose]: stop });
}

test('under a skewed load on six nodes, the share of the busiest node falls, and then the shards stay', async () => {
  await using cluster = await startCluster({
    count: 6,
    // All nodes share one machine. A busy moment should not start an election.
    env: { PGQUORUM_ELECTION_TIMEOUT_MS: '3000' },
    replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
    tuning: { loadCheckIntervalMs: 0 },
  });
  const client = cluster.client();
  await client.collections.put('docs', definition);
  await untilCreated(cluster, 'docs');
  await cluster.ready();
  const checks = async (outcome: string): Promise<number> =>
    metricIn(await metricsAt(metricsPortIn(cluster.log)), 'pgquorum_load_checks_total', { outcome }) ?? 0;

  // One node is the primary of all four busy shards. The first has 40% of the reads, so it is hot on any node.
  const before = await cluster.map('docs');
  const byPrimary = Map.groupBy(before, ({ replicas }) => replicas[0]!);
  const [busiest, held] = [...byPrimary].find(([, { length }]) => length >= 4)!;
  const ids = [20, 10, 10, 10].flatMap((count, at) => keysOf(held[at]!.shard, count));
  const rows = ids.map((id) => ({ id, embedding: [1, 2, 3] }));
  await client.vectors.upsert('docs', rows, { consistency: 'all' });
  // On a busy machine, another replica may answer a read that is late.
  const untilShare = (share: number) =>
    eventually(
      `the busiest node answers ${share} of the reads`,
      async () => (await busiestShare(cluster, ids)) === share,
      { ...longWait, everyMs: 500 },
    );
  const reader = keepReading(cluster, ids);
  await eventually('the gateway has reported the reads', async () => {
    const { nodes } = await client.cluster.planRebalance({ by: 'load' });
    return sum(nodes, (node) => node.before.load) > 15;
  });
  await untilShare(1);
  expect([await checks('steady'), await checks('uneven'), await checks('started')]).toEqual([0, 0, 0]);

  await client.cluster.setRebalanceMode('load');
  const jobs = async () => (await client.jobs.list({ kind: 'rebalance' })).items;
  await untilShare(0.4);
  await eventually(
    'the jobs are done',
    async () => (await jobs()).every(({ state }) => state === 'done'),
    longWait,
  );
  const sql = `select body from pgquorum.event where type = 'rebalance' order by arrival limit 1`;
  const [first] = await cluster.query<{ body: { plan: RebalancePlan } }>(0, sql);
  expect(first!.body).toMatchObject({
    happened: 'started',
    causes: [expect.stringContaining(`${busiest} has a load of`)],
    plan: { by: 'load', steps: expect.arrayContaining([expect.objectContaining({ kind: 'move' })]) },
  });

  const spread = await cluster.map('docs');
  const started = await checks('started');
  const steady = await checks('steady');
  await eventually(
    'the leader has checked four more times',
    async () => (await checks('steady')) >= steady + 4,
  );
  expect(await cluster.map('docs')).toEqual(spread);
  expect(await jobs()).toHaveLength(started);
  // Each start took two checks.
  expect(await checks('uneven')).toBeGreaterThanOrEqual(started);
  await untilShare(0.4);
  expect(await client.cluster.hotShards()).toContainEqual(expect.objectContaining({ id: held[0]!.shard }));
  expect(reader.state.failures).toEqual([]);
});
