/**
 * The change stream while a node is down. The changes of the other nodes continue. The changes that the node had
 * committed follow when it is back, and everything stays in order.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../../harness/cluster.ts';
import { ChangeListener, listen } from '../../changelog/change-listener.ts';
import { confirming } from '../../identity/confirming.ts';

test('a node that crashes holds up nobody, and its changes come when it is back', async () => {
  await using cluster = await startCluster({
    count: 2,
    servers: true,
    collections: ['docs'],
    started: 'gateways',
  });
  const [peer, origin] = cluster.numbered;
  const base = cluster.gateways[0]!.url;
  const insert = (node: number, id: string) =>
    cluster.query(node, `insert into docs (id, embedding) values ($1, '[1,2,3]')`, [id]);
  await using listener = await listen(base);
  await insert(0, 'a1');
  await insert(1, 'b1');
  await listener.until(2);
  const { last } = listener;
  await cluster.servers[1]!.kill9();
  await insert(0, 'a2');
  await listener.until(3);
  expect(listener.keys[2]).toBe('a2');
  // A client that returns now also gets the changes of the other nodes. A new stream is refused, because it would have
  // no position for the node that is down.
  await using resumed = await listen(base, { from: last });
  await resumed.until(1);
  expect(resumed.keys).toEqual(['a2']);
  const refused = await eventually('the crash is noticed', async () => {
    const answer = await ChangeListener.open(base);
    if (answer instanceof ChangeListener) await answer.close();
    return !(answer instanceof ChangeListener) && answer;
  });
  expect(refused).toMatchObject({ status: 503, code: 'replicas_unavailable' });
  await cluster.servers[1]!.start();
  await using _ = confirming(origin!, [peer!]);
  await insert(1, 'b2');
  await insert(0, 'a3');
  await listener.until(5);
  await resumed.until(3);
  expect(listener.keys.slice(3).toSorted()).toEqual(['a3', 'b2']);
  expect(resumed.keys.slice(1).toSorted()).toEqual(['a3', 'b2']);
  expect([...listener.problems, ...resumed.problems]).toEqual([]);
});
