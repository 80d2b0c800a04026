/** Which nodes can be removed, and which cannot. */
import { expect, test } from '@jest/globals';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { Scene } from './scene.ts';
import { topicsOf } from './topics.ts';

const [otherLog] = (await changeLogs(['kafka'])).toReversed();

test('the last node can not be removed, nor an unknown one, nor one that answers as lost', async () => {
  const log = otherLog!;
  await using scene = await Scene.start({ log, databases: 2, members: 2 });
  const remove = (path: string) => scene.gateway.send('DELETE', `/v1/replication/replicas/${path}`);
  expect(await remove('n9')).toMatchObject({ status: 404, body: { code: 'node_not_found' } });
  expect(await remove('n2?lost=true')).toMatchObject({ status: 409, body: { code: 'node_reachable' } });
  expect(await remove('n2?lost=yes')).toMatchObject({ status: 400, body: { code: 'invalid_request' } });
  expect((await remove(log === 'kafka' ? 'n2?topics=delete' : 'n2')).status).toBe(202);
  expect(await remove('n1')).toMatchObject({ status: 409, body: { code: 'membership_busy' } });
  scene.replicator.start();
  await eventually('there is one left', async () => {
    const { items } = await scene.call<{ items: object[] }>('GET', '/v1/cluster/nodes');
    return items.length === 1;
  });
  expect(await remove('n1')).toMatchObject({ status: 409, body: { code: 'last_node' } });
  if (log === 'kafka')
    await eventually('its topic is gone', async () => {
      const topics = await topicsOf((await sharedKafka()).brokers, scene.fresh.cluster);
      return topics.join() === `pgquorum.${scene.fresh.cluster}.n1`;
    });
});
