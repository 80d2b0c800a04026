/** Clients read their own writes through any gateway and from any node, with the token of a write. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { importLines } from '../features/import-export/line-client.ts';

let cluster: Cluster;
let gateways: TestGateway[];

/** Starts one gateway in the zone of each node. */
beforeAll(async () => {
  // At QUORUM, reads would find the writes without a token.
  cluster = await startCluster({ env: { PGQUORUM_CONSISTENCY_LEVEL: 'one' }, started: 'nodes' });
  gateways = await Promise.all(
    cluster.nodes.map((server) => cluster.startGateway({ PGQUORUM_ZONE: server.zone })),
  );
  for (const [name, extra] of [
    ['docs', {}],
    ['spread', { replicationFactor: 2, shards: 8 }],
  ] as const)
    await eventually(`${name} is created`, async () => {
      const body = { dimension: 3, coordinator: 'primary', ...extra };
      expect((await gateways[0]!.send('PUT', `/v1/collections/${name}`, { body })).status).toBeLessThan(300);
      return true;
    });
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

async function write(ids: readonly string[], n: number, collection = 'docs'): Promise<string> {
  const { status, body } = await gateways[0]!.send('POST', `/v1/collections/${collection}/vectors`, {
    body: { vectors: ids.map((id) => ({ id, embedding: [1, 2, 3], metadata: { n } })) },
  });
  expect(status).toBe(200);
  return (body as { token: string }).token;
}

const get = (gateway: TestGateway, id: string, query: string, collection = 'docs') =>
  gateway.send('GET', `/v1/collections/${collection}/vectors/${id}${query}`);

const search = (gateway: TestGateway, extra: object, collection = 'docs') =>
  gateway.send('POST', `/v1/collections/${collection}/search`, {
    body: { embedding: [1, 2, 3], k: 200, ...extra },
  });

const idsOf = (body: unknown) => (body as { matches: { id: string }[] }).matches.map(({ id }) => id);

test('nothing replicates yet: every gateway finds the one node that has it', async () => {
  const token = await write(['a'], 1);
  for (const gateway of gateways) {
    expect(await get(gateway, 'a', `?token=${token}`)).toMatchObject({
      status: 200,
      body: { metadata: { n: 1 } },
    });
    expect(idsOf((await search(gateway, { token })).body)).toEqual(['a']);
  }
});

test('a search near a stored vector begins with the one that the token names', async () => {
  const put = (id: string, embedding: number[], query: string) =>
    gateways[0]!.send('POST', `/v1/collections/docs/vectors${query}`, {
      body: { vectors: [{ id, embedding }] },
    });
  await put('moving', [9, 0, 0], '?consistency=all');
  await put('moving far', [0, 9, 0], '?consistency=all');
  // Each node has the row with another embedding now, and only one node has the write that the token names.
  const { body } = await gateways[0]!.send('GET', '/v1/collections/docs/vectors/moving');
  const other = gateways.findIndex((_, at) => cluster.nodes[at]!.name !== (body as { node: string }).node);
  const { token } = (
    await gateways[other]!.send('POST', '/v1/collections/docs/vectors?coordinator=nearest', {
      body: { vectors: [{ id: 'moving', embedding: [0, 8, 0] }] },
    })
  ).body as { token: string };
  for (const gateway of gateways) {
    const near = { id: 'moving', embedding: undefined, k: 2, filter: undefined };
    const found = await search(gateway, { ...near, token });
    expect(idsOf(found.body).toSorted()).toEqual(['moving', 'moving far']);
  }
});

test('an older version of the key is not what the token names, and neither is the row after a delete', async () => {
  await gateways[0]!.send('POST', '/v1/collections/docs/vectors?consistency=all', {
    body: { vectors: [{ id: 'b', embedding: [1, 2, 3], metadata: { n: 1 } }] },
  });
  const token = await write(['b'], 2);
  for (const gateway of gateways)
    expect((await get(gateway, 'b', `?token=${token}`)).body).toMatchObject({ metadata: { n: 2 } });
  const removed = await gateways[0]!.send('DELETE', '/v1/collections/docs/vectors/b?consistency=one');
  const { token: last } = removed.body as { token: string };
  for (const gateway of gateways) {
    expect((await get(gateway, 'b', `?token=${last}`)).status).toBe(404);
    expect((await get(gateway, 'b', `?token=${last}&consistency=quorum`)).status).toBe(404);
  }
});

/** The token of a version that no node has: a later counter of the same origin. */
function neverReached(token: string): string {
  const later = JSON.parse(Buffer.from(token, 'base64url').toString()) as { w: [string, number, number][] };
  later.w[0]![2] += 1_000_000;
  return Buffer.from(JSON.stringify(later)).toString('base64url');
}

test('a read that is cancelled while it waits for a token does not stop the gateway', async () => {
  const token = neverReached(await write(['left'], 1));
  const readOthers = async (): Promise<void> => {
    for (let reads = 0; reads < 10; reads++) expect((await get(gateways[0]!, 'left', '')).status).toBe(200);
  };
  using client = new GrpcClient(gateways[0]!.gateway.grpcPort);
  const deadline = Date.now() + 60_000;
  const call = client.exchange('Vectors', 'Get', { deadline });
  const ended = new Promise((resolve) => call.on('error', resolve).on('data', resolve));
  call.end({ collection: 'docs', ids: ['left'], token });
  await readOthers();
  call.cancel();
  expect(await ended).toMatchObject({ details: 'Cancelled on client' });
  await readOthers();
  expect(Date.now()).toBeLessThan(deadline - 5000);
});

test('where nobody has it the read says so when its time is over, and nothing else', async () => {
  await write(['beside'], 1);
  const never = neverReached(await write(['c'], 1));
  // The timeout is generous. If not even the first attempt ends in time, the answer is `timeout` instead.
  const waiting = [
    get(gateways[0]!, 'c', `?timeoutMs=5000&token=${never}`),
    get(gateways[0]!, 'c', `?timeoutMs=5000&consistency=all&token=${never}`),
    gateways[0]!.send('POST', '/v1/collections/docs/search?timeoutMs=5000', {
      body: { embedding: [1, 2, 3], token: never },
    }),
  ];
  for (const answer of await Promise.all(waiting))
    expect(answer).toMatchObject({ status: 504, body: { code: 'not_yet_visible' } });
  // A key that is not in the token is not affected.
  expect((await get(gateways[0]!, 'beside', `?token=${never}`)).status).toBe(200);
  for (const [query, code] of [
    ['token=x', 'invalid_token'],
    [`token=${await write(['x'], 1, 'spread')}`, 'invalid_token'],
  ])
    expect(await get(gateways[0]!, 'c', `?${query}`)).toMatchObject({ status: 400, body: { code } });
});

test('what is on its way is waited for', async () => {
  const token = await write(['d'], 1);
  const origin = (await gateways[0]!.send('GET', '/v1/collections/docs/vectors/d')).body as { node: string };
  const from = cluster.numbered.findIndex((node) => node.name === origin.node);
  // This gateway does not know the node that took the write, so only the others can answer.
  const others = cluster.addresses().filter((_, place) => place !== from);
  await using reader = await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(others) });
  const waiting = get(reader, 'd', `?timeoutMs=20000&token=${token}`);
  const searching = search(reader, { token });
  cluster.edges.startAll();
  expect(await waiting).toMatchObject({ status: 200, body: { metadata: { n: 1 } } });
  expect(idsOf((await searching).body)).toContain('d');
  await cluster.edges.stop();
});

test('a large batch is named by how far its nodes have written', async () => {
  const ids = Array.from({ length: 120 }, (_, at) => `big${at}`);
  cluster.edges.startAll();
  for (const collection of ['docs', 'spread']) {
    const token = await write(ids, 7, collection);
    expect(token.length).toBeLessThan(400);
    for (const gateway of gateways) {
      const found = await search(gateway, { token, filter: { n: 7 } }, collection);
      expect(idsOf(found.body)).toHaveLength(ids.length);
      expect(await get(gateway, ids[60]!, `?token=${token}`, collection)).toMatchObject({ status: 200 });
    }
  }
  await cluster.edges.stop();
});

/**
 * Starts replication. The inserts replace the constant traffic of replicators, because an idle log is read to its end
 * only after some seconds.
 */
async function replicate(): Promise<void> {
  cluster.edges.startAll();
  await cluster.everywhere(
    `insert into docs (id) select 'beat ' || number || clock_timestamp() from pgquorum.node`,
  );
}

test('a repeated delete of many, one of which was found elsewhere, is named as a whole', async () => {
  const ids = Array.from({ length: 60 }, (_, at) => `gone${at}`);
  await gateways[0]!.send('POST', '/v1/collections/docs/vectors?consistency=all', {
    body: { vectors: ids.map((id) => ({ id, embedding: [1, 2, 3], metadata: { gone: true } })) },
  });
  const remove = async (isRetry: boolean): Promise<{ token: string | null }> => {
    const { status, body } = await gateways[0]!.send(
      'POST',
      '/v1/collections/docs/vectors/delete?consistency=quorum',
      {
        body: { ids: [...ids, 'late'] },
        headers: { 'idempotency-key': 'gone', 'idempotency-retry': String(isRetry) },
      },
    );
    expect(status).toBe(200);
    return body as { token: string | null };
  };
  const primaryOf = async (id: string): Promise<number> => {
    const { body } = await gateways[0]!.send('GET', `/v1/cluster/shards/docs/of/${id}`);
    return cluster.numbered.findIndex(({ name }) => name === (body as { primary: string }).primary);
  };
  const behind = ((await primaryOf('gone0')) + 1) % 3;
  const holder = await cluster.session(behind);
  await holder.query(`begin; select from docs where id = 'gone0' for update`);
  const primary = await primaryOf('late');
  for (const place of [0, 1, 2].filter((candidate) => candidate !== primary))
    await cluster.query(place, `insert into docs (id, embedding) values ('late', '[1,2,3]')`);
  await remove(false);
  // Without the header, the repeat would ask only the primary, which the delete of `late` need not have reached.
  const { token } = await remove(true);
  // The row still exists on this node, but a client that has deleted it must not see it.
  const gone = (extra: object, query = '') =>
    gateways[behind]!.send('POST', `/v1/collections/docs/search${query}`, {
      body: { embedding: [1, 2, 3], k: 200, filter: { gone: true }, ...extra },
    });
  expect(idsOf((await gone({})).body)).toContain('gone0');
  // The node has received one of the two deletes.
  await eventually('the late one is gone there', async () => {
    const left = await cluster.query(behind, `select from docs where id = 'late'`);
    return left.length === 0;
  });
  expect(await gone({ token }, '?timeoutMs=700')).toMatchObject({ status: 504 });
  const seen = gone({ token });
  await holder.query('rollback');
  await replicate();
  expect(idsOf((await seen).body)).toEqual([]);
  expect((await get(gateways[behind]!, 'late', `?token=${token}`)).status).toBe(404);
  await cluster.edges.stop();
});

test('an import in two parts ends with a token for both', async () => {
  const lines = Array.from(
    { length: 700 },
    (_, at) => `{"id": "line${at}", "embedding": [1, 2, 3], "metadata": {"n": 70}}\n`,
  );
  const first = await importLines(gateways[0]!, 'docs', lines.slice(0, 600).join(''));
  expect(first.at(-1)).toMatchObject({ line: 600, written: 600 });
  const last = (await importLines(gateways[0]!, 'docs', lines.join(''), { query: '?from=600' })).at(-1)!;
  expect(last).toMatchObject({ line: 700, written: 100, token: expect.any(String) });
  const body = { embedding: [1, 2, 3], token: last.token, filter: { n: 70 }, k: 1000 };
  const found = gateways.map(async (gateway) => {
    const answer = await gateway.send('POST', '/v1/collections/docs/search?timeoutMs=60000', { body });
    expect(answer).toMatchObject({ status: 200 });
    return idsOf(answer.body).length;
  });
  await replicate();
  expect(await Promise.all(found)).toEqual([700, 700, 700]);
  await cluster.edges.stop();
});
