/**
 * The replicator that moves a shard is killed with SIGKILL at each step, while users write on all nodes. The move must
 * continue from there, and nothing may be lost or left behind.
 */
import { expect, test } from '@jest/globals';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { moveJob } from '#core/shards/moves/jobs.pg.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { withClient } from '../guarantees/convergence/states.ts';
import { failpointsOf } from '../guarantees/failpoints/places.ts';
import { definition, Scene } from '../guarantees/failpoints/scene.ts';
import { placedExactly } from './placed.ts';
import { ShardUsers } from './users.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

test('a move whose replicator dies at each step is finished by the next one', async () => {
  await using scene = await Scene.open(3);
  const nodes = scene.addresses();
  await foundCluster({ nodes, cluster: scene.cluster, log: 'wal' });
  const parts = { ...definition, shards: 2, replicationFactor: 2 };
  const names = nodes.map(({ name }) => name);
  const replicas = [names.slice(0, 2), names.slice(1, 3)];
  await createCollection({ nodes, name: 'docs', definition: parts, replicas });
  const [first, ...others] = [0, 1, 2].map((place) => scene.replicator(place));
  for (const other of others) other.start();
  await scene.query(
    0,
    `insert into docs (id, embedding) select 'k' || i, array_fill(i, array[8])::vector from generate_series(1, 200) i`,
  );
  const users = new ShardUsers(scene.servers, 'docs');
  try {
    const { id } = await withClient(scene.servers[0]!, (client) =>
      startJob(client, {
        kind: moveJob.kind,
        arguments: { collection: 'docs', shard: 0, from: names[0], to: names[2] },
      }),
    );
    for (const point of failpointsOf('shards')) await scene.dies(first!, point);
    first!.start();
    await eventually(
      'the shard has moved',
      async () => {
        const job = (await withClient(scene.servers[0]!, (client) => readJob(client, id)))!;
        if (['failed', 'cancelled'].includes(job.state)) throw new Error(JSON.stringify(job.error));
        return job.state === 'done';
      },
      { everyMs: 100 },
    );
  } finally {
    await users.stop();
  }
  expect(users.refused.filter((code) => code !== '40P01')).toEqual([]);
  const states = await placedExactly(scene.servers, 'docs', parts);
  expect(users.missing(states)).toEqual([]);
  expect([...states.keys()].filter((key) => key.startsWith('k'))).toHaveLength(200);
  expect(await scene.query(1, 'select replicas from pgquorum.shard_map where shard = 0')).toEqual([
    { replicas: [names[2], names[1]] },
  ]);
  expect([...scene.reached].toSorted()).toEqual(failpointsOf('shards').toSorted());
});
