/**
 * A gateway dies when only the first node has dropped a collection. The drop is decided by then. If the collection is
 * created again, it must not have the old rows on any node.
 */
import { expect, test } from '@jest/globals';
import type { AppProcess } from '../harness/processes.ts';
import { Scene } from '../guarantees/failpoints/scene.ts';

const ask = async (gateway: AppProcess, method: string): Promise<{ status: number; body: string }> => {
  const answer = await fetch(`${(await gateway.listening()).http}/v1/collections/docs`, {
    method,
    ...(method === 'PUT'
      ? { headers: { 'content-type': 'application/json' }, body: '{"dimension": 3, "shards": 4}' }
      : {}),
  });
  return { status: answer.status, body: await answer.text() };
};

test('a collection that was dropped on one node only is dropped on all before it is made again', async () => {
  await using scene = await Scene.open(3);
  const places = [0, 1, 2];
  const rows = () =>
    Promise.all(places.map((place) => scene.query<{ id: string }>(place, 'select id from docs')));
  const gateway = scene.gateway();
  const diesAt = (method: string): Promise<void> =>
    scene.dies(gateway, 'collections-committed', {
      during: () => expect(ask(gateway, method)).rejects.toThrow('fetch failed'),
    });
  gateway.start();
  expect(await ask(gateway, 'PUT')).toMatchObject({ status: 201 });
  for (const place of places)
    await scene.query(place, `insert into docs (id, embedding) values ('old', '[1,2,3]')`);
  await diesAt('DELETE');
  await expect(scene.query(0, 'select from docs')).rejects.toMatchObject({ code: '42P01' });
  expect(await scene.query(1, 'select from docs')).toHaveLength(1);

  // The gateway dies again, while it creates the collection.
  await diesAt('PUT');
  expect(await scene.query(0, 'select from docs')).toEqual([]);
  expect(await scene.query(1, 'select from docs')).toHaveLength(1);
  gateway.start();
  expect(await ask(gateway, 'PUT')).toMatchObject({ status: 200 });
  expect(await rows()).toEqual([[], [], []]);
});
