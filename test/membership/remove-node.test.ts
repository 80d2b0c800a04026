/** Which nodes can be removed, and which cannot. */
import { expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { topicsOf } from './traces.ts';

const [otherLog] = (await changeLogs(['kafka'])).toReversed();

test('the last node can not be removed, nor an unknown one, nor one that answers as lost', async () => {
  const log = otherLog!;
  await using cluster = await startCluster({ log, count: 2, started: 'gateways' });
  const remove = (path: string) => cluster.gateway.send('DELETE', `/v1/replication/replicas/${path}`);
  expect(await remove('n9')).toMatchObject({ status: 404, body: { code: 'node_not_found' } });
  expect(await remove('n2?lost=true')).toMatchObject({ status: 409, body: { code: 'node_reachable' } });
  expect(await remove('n2?lost=yes')).toMatchObject({ status: 400, body: { code: 'invalid_request' } });
  expect((await remove(log === 'kafka' ? 'n2?topics=delete' : 'n2')).status).toBe(202);
  expect(await remove('n1')).toMatchObject({ status: 409, body: { code: 'membership_busy' } });
  await cluster.replicator.start();
  await eventually(
    'there is one left',
    async () => {
      const { items } = await cluster.call<{ items: object[] }>('GET', '/v1/cluster/nodes');
      return items.length === 1;
    },
    longWait,
  );
  expect(await remove('n1')).toMatchObject({ status: 409, body: { code: 'last_node' } });
  if (log === 'kafka')
    await eventually('its topic is gone', async () => {
      const topics = await topicsOf(cluster);
      return topics.join() === `pgquorum.${cluster.name}.n1`;
    });
});
