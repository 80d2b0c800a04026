/**
 * A node that was away answers immediately when it is back, but does not have the writes that the others took
 * meanwhile.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

// The name of the collection `books` makes n2 its primary.

const vectors = '/v1/collections/books/vectors';

let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    replicators: 'each',
    collections: { books: { dimension: 2 } },
    replicatorEnv: { PGQUORUM_HEARTBEAT_INTERVAL_MS: '250' },
  });
  ({ gateway } = cluster);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const patch = async (id: string, metadata: object): Promise<string> => {
  const { status, body } = await gateway.send('PATCH', `${vectors}/${id}`, { body: { metadata } });
  expect({ status, body }).toMatchObject({ status: 200 });
  return (body as { coordinator: string }).coordinator;
};
const coordinators = async (ids: readonly string[]): Promise<string[]> => {
  const { body } = await gateway.send('POST', vectors, {
    body: { vectors: ids.map((id) => ({ id, embedding: [1, 2] })) },
  });
  return (body as { results: { coordinator: string }[] }).results.map(({ coordinator }) => coordinator);
};

test('until it has caught up, it is written and read last, and patches lose nothing', async () => {
  const ofSecond = ['a', 'b', 'c', 'd'];
  await eventually('n2 is the primary', async () =>
    (await coordinators(ofSecond)).every((coordinator) => coordinator === 'n2'),
  );
  await cluster.replicators[1]!.stop();
  for (const id of ofSecond) await patch(id, { a: 1 });
  // The node that takes over may lack the last patches, which only one of the other nodes has.
  await cluster.servers[1]!.kill9();
  for (const id of ofSecond) expect(await patch(id, { b: 1 })).not.toBe('n2');

  await cluster.servers[1]!.start();
  await eventually('n2 counts as up', async () => {
    const { body } = await gateway.send('GET', '/v1/cluster/nodes');
    const { items } = body as { items: { id: string; breaker: string }[] };
    return items.find(({ id }) => id === 'n2')!.breaker === 'closed';
  });
  for (const id of ofSecond) {
    expect(await patch(id, { c: 1 })).not.toBe('n2');
    const { body } = await gateway.send('GET', `${vectors}/${id}`);
    expect(body).toMatchObject({ metadata: { a: 1, b: 1, c: 1 } });
  }

  await cluster.replicators[1]!.start();
  for (const id of ofSecond)
    await eventually('n2 is written to again', async () => (await patch(id, { d: 1 })) === 'n2');
  for (const id of ofSecond) {
    const { body } = await gateway.send('GET', `${vectors}/${id}?consistency=all`);
    expect(body).toMatchObject({ metadata: { a: 1, b: 1, c: 1, d: 1 } });
  }
  expect((await gateway.send('GET', '/v1/conflicts')).body).toMatchObject({ items: [] });
});
