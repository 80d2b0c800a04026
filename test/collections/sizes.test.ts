/** GET /v1/collection-sizes. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import type { SizedCollectionPage } from '../../libs/client/index.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

let gateway: TestGateway;
beforeAll(async () => {
  gateway = await freshGateway({ count: 3 });
});
afterAll(async () => gateway[Symbol.asyncDispose]());

async function sizes() {
  const { items } = (await gateway.send('GET', '/v1/collection-sizes')).body as SizedCollectionPage;
  return Object.fromEntries(items.map(({ name, size }) => [name, size]));
}

async function fill(name: string, definition: object): Promise<void> {
  await gateway.send('PUT', `/v1/collections/${name}`, {
    body: { dimension: 1, ...definition },
  });
  const vectors = Array.from({ length: 40 }, (_, at) => ({ id: `v${at}`, embedding: [1] }));
  await gateway.send('POST', `/v1/collections/${name}/vectors?consistency=all`, { body: { vectors } });
  await gateway.send('DELETE', `/v1/collections/${name}/vectors/v0?consistency=all`);
}

test('small collections are counted without their deleted rows, also if they are held in parts', async () => {
  const counted = { rows: 39, estimated: false };
  await fill('whole', {});
  expect(await sizes()).toMatchObject({ whole: counted });
  await fill('parts', { replicationFactor: 2, shards: 4 });
  expect(await sizes()).toMatchObject({ whole: counted, parts: counted });
  expect((await sizes())['whole']!.bytes).toBeGreaterThan(8000);
});

test('a large collection is estimated, and a locked one does not hold up the list', async () => {
  await gateway.send('PUT', '/v1/collections/large', { body: { dimension: 1 } });
  const clients = gateway.nodes.map(({ url }) => new pg.Client(url));
  try {
    for (const client of clients) {
      await client.connect();
      await client.query(`insert into large (id) select repeat('x', 400) || n from generate_series(1, 2500) n;
        select pg_stat_force_next_flush()`);
      await client.query('begin; lock table whole');
    }
    expect(await sizes()).toMatchObject({ large: { rows: 2500, estimated: true }, whole: undefined });
  } finally {
    await Promise.all(clients.map((client) => client.end()));
  }
});
