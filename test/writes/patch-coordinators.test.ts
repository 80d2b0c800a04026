/** A patch is repeated on another node while nothing is replicated. After replication it must count once. */
import { expect, test } from '@jest/globals';
import type { ConflictRules } from '#core/tables/conflict-rules.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

const conflicts: ConflictRules = {
  strategy: 'crdt',
  crdt: { views: 'g-counter', stock: 'pn-counter', tags: 'or-set' },
};
/** Writes are at ONE, so that the gateway does not bring them to the other node. */
const twoNodes = { count: 2, env: { PGQUORUM_CONSISTENCY_LEVEL: 'one' }, started: 'nodes' } as const;
const vectors = '/v1/collections/docs/vectors';

/** Starts a gateway that cannot reach this node, because its address has a port on which nothing listens. */
const gatewayWithout = (cluster: Cluster, place: number): Promise<TestGateway> =>
  cluster.startGateway(
    withUrl(cluster, place, Object.assign(new URL(cluster.nodes[place]!.url), { port: '1' }).href),
  );

const withUrl = (cluster: Cluster, place: number, url: string) => ({
  PGQUORUM_NODES: JSON.stringify(cluster.addresses().with(place, { ...cluster.address(place), url })),
});

interface Result {
  readonly coordinator: string;
  readonly version: { readonly text: string };
  readonly operation?: { readonly origin: string };
}

const settled = async (cluster: Cluster) => {
  for (let round = 0; round < 2; round += 1) await cluster.edges.caughtUp();
};

test('an increment that is repeated under its key on a second node counts once on both', async () => {
  await using cluster = await startCluster({ ...twoNodes, collections: { docs: { conflicts } } });
  await using first = await gatewayWithout(cluster, 1);
  await using second = await gatewayWithout(cluster, 0);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]', '{"n":0}'), ('b', '[1,2,3]', '{"n":0}')`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  const send = async (gateway: TestGateway, id: string, body: object, key: string) => {
    const answer = await gateway.send('PATCH', `${vectors}/${id}`, {
      body,
      headers: { 'idempotency-key': key },
    });
    expect(answer.status).toBe(200);
    return answer.body as Result;
  };
  const both = {
    metadata: { n: 1 },
    crdt: { views: { increment: 3 }, stock: { decrement: 2 }, tags: { add: 'x' } },
  };
  const fields = { crdt: { views: { increment: 10 } } };
  for (const [gateway, name] of [
    [first, 'n1'],
    [second, 'n2'],
  ] as const) {
    for (const [id, body] of [
      ['a', both],
      ['b', fields],
    ] as const) {
      const done = await send(gateway, id, body, id);
      expect(done).toMatchObject({ coordinator: name, operation: { origin: name } });
    }
    // This increment has a different request on each node, so both must count.
    await send(gateway, 'b', { crdt: { views: { increment: 1 } } }, `own ${name}`);
  }
  const values = (place: number, id: string) =>
    cluster.query(place, `select pgquorum.crdt_get('docs', $1) as crdt`, [id]);
  for (const place of [0, 1])
    expect(await values(place, 'a')).toEqual([{ crdt: { views: 3, stock: -2, tags: ['x'] } }]);

  cluster.edges.startAll();
  await settled(cluster);
  for (const place of [0, 1]) {
    expect(await values(place, 'a')).toEqual([{ crdt: { views: 3, stock: -2, tags: ['x'] } }]);
    expect(await values(place, 'b')).toEqual([{ crdt: { views: 12, stock: 0, tags: [] } }]);
    expect(await cluster.query(place, `select metadata from docs where id = 'a'`)).toEqual([
      { metadata: { n: 1 } },
    ]);
    expect(await cluster.query(place, `select id from pgquorum.conflict where state = 'open'`)).toEqual([]);
  }
  const [firstState, other] = await cluster.states('docs');
  expect(other).toEqual(firstState);
  // After replication, every node recognizes a repetition.
  for (const gateway of [first, second]) {
    await send(gateway, 'a', both, 'a');
    await send(gateway, 'b', fields, 'b');
  }
  await settled(cluster);
  for (const place of [0, 1]) {
    expect(await values(place, 'a')).toEqual([{ crdt: { views: 3, stock: -2, tags: ['x'] } }]);
    expect(await values(place, 'b')).toEqual([{ crdt: { views: 12, stock: 0, tags: [] } }]);
  }
});

test('a repeated compare-and-set that has lost is refused, and no other write is done twice', async () => {
  await using cluster = await startCluster({ ...twoNodes, collections: ['docs'] });
  await using first = await gatewayWithout(cluster, 1);
  await using second = await gatewayWithout(cluster, 0);
  await cluster.query(0, `insert into docs select unnest('{lost,buried,twice,plain}'::text[]), '[1,2,3]'`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  const sql = `select id, origin || '.' || counter as text from pgquorum.version_docs where id <> 'plain'`;
  const versions = await cluster.query<{ id: string; text: string }>(0, sql);
  const send = async (gateway: TestGateway, id: string, by: string) => {
    const ifMatch = versions.find((version) => version.id === id)?.text;
    const headers = { 'idempotency-key': `${id} ${by}`, ...(ifMatch ? { 'if-match': ifMatch } : {}) };
    return (await gateway.send('PATCH', `${vectors}/${id}`, { body: { metadata: { by } }, headers })).status;
  };
  const sendAll = async (gateway: TestGateway, by: string) => ({
    lost: await send(gateway, 'lost', by),
    buried: await send(gateway, 'buried', by),
    twice: await send(gateway, 'twice', 'both'),
    plain: await send(gateway, 'plain', by),
  });
  const done = { lost: 200, buried: 200, twice: 200, plain: 200 };
  expect(await sendAll(first, 'loser')).toEqual(done);
  expect(await sendAll(second, 'winner')).toEqual(done);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.query(0, `update docs set embedding = null where id in ('buried', 'twice')`);
  await settled(cluster);
  expect(await sendAll(first, 'loser')).toEqual({ ...done, lost: 412, buried: 412 });
  expect(await sendAll(first, 'winner')).toEqual(done);
  expect(await cluster.query(0, `select from docs where metadata ->> 'by' = 'loser'`)).toEqual([]);
});

test('a repeat through another gateway is answered with what the first one did', async () => {
  await using cluster = await startCluster({ ...twoNodes, collections: { docs: { conflicts } } });
  const start = (zone: string) => cluster.startGateway({ PGQUORUM_ZONE: zone });
  await using near1 = await start(cluster.nodes[0]!.zone);
  await using near2 = await start(cluster.nodes[1]!.zone);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  const send = async (gateway: TestGateway, body: object, key: string) => {
    const answer = await gateway.send('PATCH', `${vectors}/a?coordinator=nearest`, {
      body,
      headers: { 'idempotency-key': key },
    });
    expect(answer.status).toBe(200);
    return answer.body as Result;
  };
  const body = { crdt: { views: { increment: 1 }, tags: { add: 'x' } } };
  const done = await send(near1, body, 'k');
  expect(done).toMatchObject({ coordinator: 'n1' });
  expect(await send(near2, body, 'k')).toEqual(done);
  expect(await send(near2, body, 'other')).toMatchObject({ coordinator: 'n2' });
  expect(await cluster.query(1, `select pgquorum.crdt_get('docs', 'a') -> 'views' as views`)).toEqual([
    { views: 1 },
  ]);
  cluster.edges.startAll();
  await settled(cluster);
  for (const place of [0, 1])
    expect(await cluster.query(place, `select pgquorum.crdt_get('docs', 'a') -> 'views' as views`)).toEqual([
      { views: 2 },
    ]);
});

test('when the answer to a commit is lost, a patch goes on elsewhere only if it can not count twice', async () => {
  await using cluster = await startCluster({ ...twoNodes, collections: { docs: { conflicts } } });
  const { url, zone } = cluster.address(0);
  const proxy = cluster.outlasting(await FaultProxy.beforeUrl(url));
  const gateway = await cluster.startGateway({
    ...withUrl(cluster, 0, proxy.through(url)),
    PGQUORUM_ZONE: zone,
  });
  await cluster.query(
    0,
    `insert into docs select 'k' || i, '[1,2,3]', '{"n":0}' from generate_series(1, 4) i`,
  );
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  const send = async (id: string, body: object, headers: Record<string, string> = {}) => {
    await eventually('n1 is used again', async () => {
      const probe = await gateway.send('POST', `${vectors}?coordinator=nearest`, {
        body: { vectors: [{ id: 'probe', embedding: null }] },
      });
      return (probe.body as { results: Result[] }).results[0]!.coordinator === 'n1';
    });
    proxy.toClient.cutWithin = (piece) => piece.includes('COMMIT\0');
    const answer = await gateway.send('PATCH', `${vectors}/${id}?coordinator=nearest`, { body, headers });
    proxy.heal();
    return answer;
  };
  const increment = { crdt: { views: { increment: 1 } } };
  expect(await send('k1', increment)).toMatchObject({
    status: 504,
    body: { code: 'write_outcome_unknown' },
  });
  expect(await send('k2', { metadata: { n: 1 } })).toMatchObject({
    status: 200,
    body: { coordinator: 'n2' },
  });
  const versions = await cluster.query<{ text: string }>(
    1,
    `select origin || '.' || counter as text from pgquorum.version_docs where id in ('k3', 'k4') order by id`,
  );
  const [k3, k4] = versions.map(({ text }) => ({ 'if-match': text }));
  expect(await send('k3', { metadata: { n: 1 } }, k3)).toMatchObject({
    status: 200,
    body: { coordinator: 'n2' },
  });
  // The second node has another version, but the first one may have committed the patch. So this must not be reported
  // as a simple mismatch.
  await cluster.query(1, `update docs set metadata = '{"n":2}' where id = 'k4'`);
  expect(await send('k4', { metadata: { n: 1 } }, k4)).toMatchObject({
    status: 504,
    body: { code: 'write_outcome_unknown' },
  });
  // The commit is sent together with the version check. The answer is lost, so the gateway cannot know that the first
  // node has refused the patch too.
  expect(await send('k4', { metadata: { n: 1 } }, k3)).toMatchObject({ status: 504 });
  const answered = { body: { metadata: { n: 1 } }, headers: k3! };
  expect(await gateway.send('PATCH', `${vectors}/k4`, answered)).toMatchObject({ status: 412 });
  cluster.edges.startAll();
  await settled(cluster);
  for (const place of [0, 1]) {
    expect(await cluster.query(place, `select pgquorum.crdt_get('docs', 'k1') -> 'views' as views`)).toEqual([
      { views: 1 },
    ]);
    expect(await cluster.query(place, `select metadata from docs where id in ('k2', 'k3')`)).toEqual([
      { metadata: { n: 1 } },
      { metadata: { n: 1 } },
    ]);
    expect(
      await cluster.query(place, `select key from pgquorum.conflict where state = 'open' and key <> 'probe'`),
    ).toEqual([{ key: 'k4' }]);
  }
});
