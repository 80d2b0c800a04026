/**
 * A gateway dies when only the first node has dropped a collection. The drop is decided by then. If the collection is
 * created again, it must not have the old rows on any node.
 */
import { expect, test } from '@jest/globals';
import { stoppedCluster } from '../guarantees/failpoints/killing.ts';
import type { Program } from '../harness/program.ts';

const ask = async (gateway: Program, method: string): Promise<{ status: number; body: string }> => {
  const answer = await fetch(`${gateway.url}/v1/collections/docs`, {
    method,
    ...(method === 'PUT'
      ? { headers: { 'content-type': 'application/json' }, body: '{"dimension": 3, "shards": 4}' }
      : {}),
  });
  return { status: answer.status, body: await answer.text() };
};

test('a collection that was dropped on one node only is dropped on all before it is made again', async () => {
  await using cluster = await stoppedCluster(3);
  const places = [0, 1, 2];
  const rows = () =>
    Promise.all(places.map((place) => cluster.query<{ id: string }>(place, 'select id from docs')));
  const gateway = cluster.gateways[0]!;
  const diesAt = (method: string): Promise<void> =>
    gateway.dies('collections-committed', {
      during: () => expect(ask(gateway, method)).rejects.toThrow('fetch failed'),
    });
  await gateway.start();
  expect(await ask(gateway, 'PUT')).toMatchObject({ status: 201 });
  for (const place of places)
    await cluster.query(place, `insert into docs (id, embedding) values ('old', '[1,2,3]')`);
  await diesAt('DELETE');
  await expect(cluster.query(0, 'select from docs')).rejects.toMatchObject({ code: '42P01' });
  expect(await cluster.query(1, 'select from docs')).toHaveLength(1);

  // The gateway dies again, while it creates the collection.
  await diesAt('PUT');
  expect(await cluster.query(0, 'select from docs')).toEqual([]);
  expect(await cluster.query(1, 'select from docs')).toHaveLength(1);
  await gateway.start();
  expect(await ask(gateway, 'PUT')).toMatchObject({ status: 200 });
  expect(await rows()).toEqual([[], [], []]);
});
