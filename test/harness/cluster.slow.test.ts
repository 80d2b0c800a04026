/** Other tests rely on the cluster to notice what goes wrong. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from './cluster.ts';

test('a child that crashes fails the test, and one that the test ends does not', async () => {
  const cluster = await startCluster({ count: 1, gateways: 0, children: 'all', supervised: true });
  const { replicator } = cluster;
  await replicator.stop();
  await replicator.start();
  const { pid } = replicator.process;
  process.kill(pid!, 'SIGKILL');
  await eventually('it runs again', () => replicator.process.pid !== pid && replicator.isAwake);
  await replicator.kill();
  expect(cluster.crashes).toHaveLength(1);
  await expect(cluster[Symbol.asyncDispose]()).rejects.toThrow(/has crashed \(SIGKILL\)/);
});

test('a node in another region joins, gets all writes, and leaves', async () => {
  await using cluster = await startCluster({
    count: 2,
    spare: 1,
    servers: true,
    regions: ['eu', 'us', 'us'],
    collections: { docs: {}, parts: { replicationFactor: 1 } },
    env: { PGQUORUM_REBALANCE: 'off' },
  });
  await cluster.ready();
  await cluster.join(2);
  await cluster.query(2, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.caughtUp();
  expect(await cluster.everywhere('select id from docs')).toEqual(Array(3).fill([{ id: 'k' }]));
  await cluster.client().vectors.upsert('parts', [{ id: 'k', embedding: [1, 2, 3] }]);
  for (const collection of ['docs', 'parts']) await cluster.converged(collection);
  await cluster.leave(2);
  await cluster.healthy();
});
