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

test('a failing wait says what it saw on each node, in a session, and through a client', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'gateways' });
  const session = await cluster.session(0);
  await session.query(`insert into docs values ('left', '[1,2,3]')`);
  const failureOf = (read: () => Promise<unknown>) =>
    eventually('nothing is left', () => read().then(() => false), { withinMs: 0 }).catch(String);
  const sql = 'select id from docs';
  const onEachNode = await failureOf(() => cluster.everywhere(sql));
  expect(onEachNode).toContain(`saw [ { id: 'left' } ] from n1: ${sql}`);
  expect(onEachNode).toContain(`saw [] from n2: ${sql}`);
  expect(await failureOf(() => session.query(sql))).toContain(`saw [ { id: 'left' } ] from ${sql}`);
  expect(await failureOf(() => cluster.client().collections.list())).toContain('"name":"docs"');
});
