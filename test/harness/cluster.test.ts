/** Tests the test cluster itself, because other tests rely on it to notice a crashed program. */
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
