/** The leader rebalances, or suggests it, when a node joins, has been down for long, and is back. */
import { expect, test } from '@jest/globals';
import type { RebalancePlan } from '#core/rebalancing/plan/plan.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { placedExactly } from '../harness/checkers/placed.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { insertOnPrimaries } from '../support/sharded-sql.ts';

const definition = {
  dimension: 3,
  shards: 3,
};

interface Reported {
  readonly happened: string;
  readonly job?: string;
  readonly plan: RebalancePlan;
}

const reported = (cluster: Cluster, node: number, cause: string): Promise<Reported> =>
  eventually(
    `there is an event because ${cause}`,
    async () => {
      const sql = `select body from pgquorum.event where type = 'rebalance' and body -> 'causes' ? $1`;
      return (await cluster.query<{ body: Reported }>(node, sql, [cause]))[0]?.body;
    },
    longWait,
  );

const replicasOn = async (cluster: Cluster, node: number): Promise<string[][]> =>
  (
    await cluster.query<{ replicas: string[] }>(
      node,
      'select replicas from pgquorum.topology_shard order by shard',
    )
  ).map(({ replicas }) => replicas);

/** Resolves when the leader has seen the mode. */
async function setMode(cluster: Cluster, node: number, mode: string): Promise<void> {
  await cluster.call('PUT', '/v1/cluster/rebalance/mode', { mode });
  await eventually(`the leader knows that the mode is ${mode}`, async () => {
    const sql = `select from pgquorum.topology_setting where name = 'rebalance-situation' and value ->> 'mode' = $1`;
    return (await cluster.query(node, sql, [mode])).length === 1;
  });
}

async function fill(cluster: Cluster, replicationFactor = 2): Promise<void> {
  await cluster.call('PUT', '/v1/collections/docs', { ...definition, replicationFactor });
  await insertOnPrimaries(cluster, 'docs', 30);
}

test('after a join, `suggest` reports a plan and moves nothing, and `on` executes it', async () => {
  await using cluster = await startCluster({ spare: 1 });
  // With a replication factor of 3, the new node joins the only replica set, in which its weight counts.
  await fill(cluster, 3);
  await setMode(cluster, 0, 'suggest');
  const before = await replicasOn(cluster, 0);
  const { name, url, zone } = cluster.nodes[3]!;
  await cluster.call('POST', '/v1/replication/replicas', { name, url, zone, weight: 4 });
  const suggested = await reported(cluster, 0, 'n4 has joined');
  expect(suggested.happened).toBe('suggested');
  expect(suggested.plan.nodes[3]).toMatchObject({ name, before: { shards: 0 }, after: { shards: 3 } });
  expect(await replicasOn(cluster, 0)).toEqual(before);
  expect(await cluster.call('GET', '/v1/jobs?kind=rebalance')).toEqual({ items: [] });

  await setMode(cluster, 0, 'on');
  const { job } = await reported(cluster, 1, 'the mode is now on');
  expect(await cluster.finished(job!, jobWait)).toMatchObject({ state: 'done', result: { moved: 3 } });
  expect((await placedExactly(cluster.nodes, 'docs', definition)).size).toBe(30);
  for (const replicas of await replicasOn(cluster, 0)) expect(replicas).toContain(name);
});

test('a node that is down for long is replaced, and its successor later gets what only that node had', async () => {
  // Anti-entropy is off, because it would repair a missed write and so hide the bug.
  const env = { PGQUORUM_REBALANCE_AFTER_MS: '1000', PGQUORUM_VERIFY_ROWS_PER_S: '0' };
  await using cluster = await startCluster({
    servers: true,
    replicators: 'each',
    env,
  });
  await fill(cluster);
  await placedExactly(cluster.servers, 'docs', definition);
  const [failing, source] = (await replicasOn(cluster, 0))[0]!.map((name) => Number(name.slice(1)) - 1) as [
    number,
    number,
  ];
  const target = 3 - failing - source;
  const { name } = cluster.servers[failing]!;
  await setMode(cluster, target, 'off');

  // The target skips a write that the other replica never receives.
  await cluster.replicators[source]!.stop();
  const id = 'abcdefghijklm'.split('').find((key) => shardOf(key, definition) === 0)!;
  await cluster.query(failing, `insert into docs (id, embedding) values ($1, '[3,2,1]')`, [id]);
  const [written] = await cluster.query<{ lsn: string }>(
    failing,
    `select pg_current_wal_lsn() - '0/0' as lsn`,
  );
  await eventually('the target has skipped the write', async () => {
    const sql = 'select from pgquorum.progress where origin = $1 having min(position) >= $2';
    return (await cluster.query(target, sql, [failing + 1, written!.lsn])).length === 1;
  });
  await cluster.servers[failing]!.kill9();
  await cluster.replicators[source]!.start();
  await eventually(
    'the leader has seen the failure',
    async () => {
      const sql = `select from pgquorum.topology_setting where value -> 'failed' ? $1`;
      return (await cluster.query(target, sql, [name])).length === 1;
    },
    longWait,
  );
  expect(await cluster.call('GET', '/v1/jobs?kind=rebalance')).toMatchObject({ items: [] });

  await setMode(cluster, target, 'on');
  const { job, plan } = await reported(cluster, target, 'the mode is now on');
  expect(plan.steps[0]).toMatchObject({ from: name, cause: 'failure' });
  expect(await cluster.finished(job!, jobWait)).toMatchObject({ state: 'done', result: { skipped: 0 } });
  expect((await replicasOn(cluster, target)).flat()).not.toContain(name);
  expect(await cluster.query(target, 'select from docs where id = $1', [id])).toEqual([]);
  expect(await cluster.query(target, 'select origin from pgquorum.pause where missed')).toEqual([
    { origin: failing + 1 },
  ]);

  await setMode(cluster, target, 'suggest');
  await cluster.servers[failing]!.start();
  const states = await placedExactly(cluster.servers, 'docs', definition);
  expect([states.size, states.has(id)]).toEqual([31, true]);
  expect((await reported(cluster, target, `${name} is back`)).plan.steps).toMatchObject([
    { to: name },
    { to: name },
  ]);
});
