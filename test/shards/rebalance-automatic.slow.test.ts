/** The leader rebalances, or suggests it, when a node joins, has been down for long, and is back. */
import { expect, test } from '@jest/globals';
import type { RebalancePlan } from '#core/shards/plan/plan.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Scene } from '../membership/scene.ts';
import { placedExactly } from './placed.ts';

const definition = { dimension: 3, shards: 3, replicationFactor: 2, index: { type: 'none' } };

interface Told {
  readonly happened: string;
  readonly job?: string;
  readonly plan: RebalancePlan;
}

const told = (scene: Scene, node: number, cause: string): Promise<Told> =>
  eventually(`there is an event because ${cause}`, async () => {
    const sql = `select body from pgquorum.event where type = 'rebalance' and body -> 'causes' ? $1`;
    return (await scene.query<{ body: Told }>(node, sql, [cause]))[0]?.body;
  });

const replicasOn = async (scene: Scene, node: number): Promise<string[][]> =>
  (
    await scene.query<{ replicas: string[] }>(
      node,
      'select replicas from pgquorum.topology_shard order by shard',
    )
  ).map(({ replicas }) => replicas);

/** Resolves when the leader has seen the mode. */
async function setMode(scene: Scene, node: number, mode: string): Promise<void> {
  await scene.call('PUT', '/v1/cluster/rebalance/mode', { mode });
  await eventually(`the leader knows that the mode is ${mode}`, async () => {
    const sql = `select from pgquorum.topology_setting where name = 'rebalance-situation' and value ->> 'mode' = $1`;
    return (await scene.query(node, sql, [mode])).length === 1;
  });
}

async function fill(scene: Scene): Promise<void> {
  await scene.call('PUT', '/v1/collections/docs', definition);
  await scene.query(
    0,
    `insert into docs (id, embedding) select 'k' || i, '[1,2,3]' from generate_series(1, 30) i`,
  );
}

test('after a join, `suggest` tells a plan and moves nothing, and `on` carries it out', async () => {
  await using scene = await Scene.start({ log: 'wal', databases: 4, members: 3 });
  scene.replicator.start();
  await fill(scene);
  await setMode(scene, 0, 'suggest');
  const before = await replicasOn(scene, 0);
  const { name, url, zone } = scene.fresh.nodes[3]!;
  await scene.call('POST', '/v1/replication/replicas', { name, url, zone, weight: 4 });
  const suggested = await told(scene, 0, 'n4 has joined');
  expect(suggested.happened).toBe('suggested');
  expect(suggested.plan.nodes[3]).toMatchObject({ name, before: { shards: 0 }, after: { shards: 3 } });
  expect(await replicasOn(scene, 0)).toEqual(before);
  expect(await scene.call('GET', '/v1/jobs?kind=rebalance')).toEqual({ items: [] });

  await setMode(scene, 0, 'on');
  const { job } = await told(scene, 1, 'the mode is now on');
  expect(await scene.finished(job!)).toMatchObject({ state: 'done', result: { moved: 3 } });
  expect((await placedExactly(scene.fresh.nodes, 'docs', definition)).size).toBe(30);
  for (const replicas of await replicasOn(scene, 0)) expect(replicas).toContain(name);
});

test('a node that is down for long is replaced, and its successor later gets what only that node had', async () => {
  await withServers({ count: 3 }, async (servers) => {
    // Continuous verification would hide a gap.
    const env = { PGQUORUM_REBALANCE_AFTER_MS: '1000', PGQUORUM_VERIFY_ROWS_PER_S: '0' };
    await using scene = await Scene.start({ log: 'wal', databases: 3, members: 3, servers, each: true, env });
    for (const replicator of scene.replicators) replicator.start();
    await fill(scene);
    await placedExactly(servers.nodes, 'docs', definition);
    const [failing, source] = (await replicasOn(scene, 0))[0]!.map((name) => Number(name.slice(1)) - 1) as [
      number,
      number,
    ];
    const target = 3 - failing - source;
    const { name } = servers.nodes[failing]!;
    await setMode(scene, target, 'off');

    // The target skips a write that the other replica never receives.
    await scene.replicators[source]!.kill('SIGKILL');
    const id = 'abcdefghijklm'.split('').find((key) => shardOf(key, definition) === 0)!;
    await scene.query(failing, `insert into docs (id, embedding) values ($1, '[3,2,1]')`, [id]);
    const [written] = await scene.query<{ lsn: string }>(
      failing,
      `select pg_current_wal_lsn() - '0/0' as lsn`,
    );
    await eventually('the target has skipped the write', async () => {
      const sql = 'select from pgquorum.progress where origin = $1 having min(position) >= $2';
      return (await scene.query(target, sql, [failing + 1, written!.lsn])).length === 1;
    });
    await servers.nodes[failing]!.kill9();
    scene.replicators[source]!.start();
    await eventually('the leader has seen the failure', async () => {
      const sql = `select from pgquorum.topology_setting where value -> 'failed' ? $1`;
      return (await scene.query(target, sql, [name])).length === 1;
    });
    expect(await scene.call('GET', '/v1/jobs?kind=rebalance')).toMatchObject({ items: [] });

    await setMode(scene, target, 'on');
    const { job, plan } = await told(scene, target, 'the mode is now on');
    expect(plan.steps[0]).toMatchObject({ from: name, cause: 'failure' });
    expect(await scene.finished(job!)).toMatchObject({ state: 'done', result: { skipped: 0 } });
    expect((await replicasOn(scene, target)).flat()).not.toContain(name);
    expect(await scene.query(target, 'select from docs where id = $1', [id])).toEqual([]);
    expect(await scene.query(target, 'select origin from pgquorum.pause where missed')).toEqual([
      { origin: failing + 1 },
    ]);

    await setMode(scene, target, 'suggest');
    await servers.nodes[failing]!.start();
    const states = await placedExactly(servers.nodes, 'docs', definition);
    expect([states.size, states.has(id)]).toEqual([31, true]);
    expect((await told(scene, target, `${name} is back`)).plan.steps).toMatchObject([
      { to: name },
      { to: name },
    ]);
  });
});
