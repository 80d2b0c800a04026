/**
 * The replicator that moves a shard is killed with SIGKILL at each step, while users write on all nodes. The move must
 * continue from there, and nothing may be lost or left behind.
 */
import { expect, test } from '@jest/globals';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { moveJob } from '#core/rebalancing/moves/jobs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { failpointsOf } from '../guarantees/failpoints/places.ts';
import { placedExactly } from '../harness/checkers/placed.ts';
import { startCluster } from '../harness/cluster.ts';
import { ShardUsers } from './users.ts';
import { definition } from '../guarantees/failpoints/killing.ts';
import { insertOnPrimaries } from '../support/sharded-sql.ts';

test('a move whose replicator dies at each step is finished by the next one', async () => {
  await using cluster = await startCluster({ replicators: 'each', started: 'nodes' });
  const parts = { ...definition, shards: 2, replicationFactor: 2 } as const;
  await cluster.create('docs', parts);
  const names = cluster.nodes.map(({ name }) => name);
  const [first, ...others] = cluster.replicators;
  await Promise.all(others.map((other) => other.start()));
  await insertOnPrimaries(cluster, 'docs', 200, 'array_fill(i, array[8])::vector');
  const users = new ShardUsers(cluster.nodes, 'docs');
  try {
    await eventually('users write the shard on the node that it leaves', () =>
      users.written.keys().some((key) => key.startsWith(`${names[0]}-`) && shardOf(key, parts) === 0),
    );
    const client = await cluster.session(0);
    const { id } = await startJob(client, {
      kind: moveJob.kind,
      arguments: { collection: 'docs', shard: 0, from: names[0], to: names[2] },
    });
    for (const point of failpointsOf('shards')) await first!.dies(point);
    await first!.start();
    await eventually(
      'the shard has moved',
      async () => {
        const job = (await readJob(client, id))!;
        if (['failed', 'cancelled'].includes(job.state)) throw new Error(JSON.stringify(job.error));
        return job.state === 'done';
      },
      { ...longWait, everyMs: 100 },
    );
  } finally {
    await users.stop();
  }
  expect(users.refused.filter((code) => code !== '40P01')).toEqual([]);
  const states = await placedExactly(cluster.nodes, 'docs', parts);
  expect(users.missing(states)).toEqual([]);
  expect([...states.keys()].filter((key) => key.startsWith('k'))).toHaveLength(200);
  expect(await cluster.query(1, 'select replicas from pgquorum.shard_map where shard = 0')).toEqual([
    { replicas: [names[2], names[1]] },
  ]);
  expect(cluster.reached).toEqual(failpointsOf('shards').toSorted());
});
