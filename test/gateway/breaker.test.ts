/**
 * A node stops answering or becomes slow. Requests that do not need it must not wait for it, and it must be used again
 * soon after it is back.
 */
import { afterAll, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

// The name of the collection `notes` makes n1 its primary.

const vectors = '/v1/collections/notes/vectors';
const ids = Array.from({ length: 20 }, (_, at) => `k${at}`);

let cluster: Cluster;
let proxy: FaultProxy;
let gateway: TestGateway;
beforeAll(async () => {
  cluster = await startCluster({ started: 'nodes' });
  const [first, ...others] = cluster.addresses();
  proxy = cluster.outlasting(await FaultProxy.beforeUrl(first!.url));
  const nodes = [{ ...first, url: proxy.through(first!.url) }, ...others];
  gateway = await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes) });
  await gateway.send('PUT', '/v1/collections/notes', { body: { dimension: 1 } });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function upsert(id: string, level: string): Promise<{ status: number; coordinator?: string }> {
  const { status, body } = await gateway.send('POST', `${vectors}?consistency=${level}`, {
    body: { vectors: [{ id, embedding: [1] }] },
  });
  const [result] = (body as { results?: { coordinator?: string }[] }).results ?? [];
  return { status, ...(result?.coordinator === undefined ? {} : { coordinator: result.coordinator }) };
}

async function breaker(): Promise<string> {
  const { body } = await gateway.send('GET', '/v1/cluster/nodes');
  return (body as { items: { breaker: string }[] }).items[0]!.breaker;
}

const isUsed = () =>
  eventually('the node is used', async () => (await upsert(ids[0]!, 'one')).coordinator === 'n1');
beforeEach(async () => {
  await isUsed();
  for (const id of ids) expect((await upsert(id, 'all')).status).toBe(200);
});

const verbs: readonly ((id: string) => Promise<{ status: number }>)[] = [
  (id) => upsert(id, 'one'),
  (id) => upsert(id, 'quorum'),
  (id) => gateway.send('GET', `${vectors}/${id}`),
  (id) => gateway.send('GET', `${vectors}/${id}?consistency=quorum`),
  // No node has this id, so all nodes are asked.
  (id) => gateway.send('GET', `${vectors}/no-${id}`),
  () => gateway.send('POST', '/v1/collections/notes/search', { body: { embedding: [1], k: 1 } }),
];

/** Runs every request for every key, a few at a time. Returns the `share` quantile of their durations. */
async function slowest(share = 0.99): Promise<number> {
  const work = ids.flatMap((id) => verbs.map((verb) => () => verb(id)));
  const took: number[] = [];
  await Promise.all(
    Array.from({ length: 4 }, async () => {
      for (let request = work.pop(); request !== undefined; request = work.pop()) {
        const beganMs = performance.now();
        expect([200, 404]).toContain((await request()).status);
        took.push(performance.now() - beganMs);
      }
    }),
  );
  return took.toSorted((a, b) => a - b)[Math.floor(took.length * share) - 1]!;
}

test('a silent node costs the others nothing once it is detected, and is used again after its return', async () => {
  const usual = await slowest();
  proxy.blackHole();
  // Requests that were already waiting for the node continue on another one.
  const caught = ids.map((id) => upsert(id, 'quorum'));
  await eventually('it is found out', async () => (await breaker()) === 'open');
  expect((await Promise.all(caught)).filter(({ status }) => status !== 200)).toEqual([]);
  expect(await slowest()).toBeLessThan(3 * usual + 100);
  expect((await gateway.send('GET', '/metrics')).body).toMatch(
    /^pgquorum_node_breaker\{node="n1",state="open".*\} 1$/m,
  );
  proxy.heal();
  const healedMs = performance.now();
  await isUsed();
  expect(await breaker()).toBe('closed');
  expect(performance.now() - healedMs).toBeLessThan(10_000);
});

test('a repeat is answered at once by those who know what the first did, whoever is silent', async () => {
  const send = (query: string) =>
    gateway.send('POST', `${vectors}?${query}`, {
      body: { vectors: ids.map((id) => ({ id, embedding: [2] })) },
      headers: { 'idempotency-key': 'once' },
    });
  const versions = (body: unknown) =>
    (body as { results: { version: { text: string } }[] }).results.map(({ version }) => version.text);
  const first = await send('consistency=all');
  expect(first.status).toBe(200);
  proxy.blackHole();
  const repeated = await send('consistency=one&timeoutMs=1000');
  expect(repeated.status).toBe(200);
  expect(versions(repeated.body)).toEqual(versions(first.body));
  // Wait until the gateway notices the silence. Otherwise a lost probe could open the breaker during the next test.
  await eventually('it is found out', async () => (await breaker()) === 'open');
  proxy.heal();
});

test('a key that is reused for another body is refused, even if the nodes that know it answer last', async () => {
  const send = (id: string, embedding: number[]) =>
    gateway.send('POST', `${vectors}?consistency=all`, {
      body: { vectors: [{ id, embedding }] },
      headers: { 'idempotency-key': `for ${id}` },
    });
  // Send the requests one by one. A request that has to wait for a connection to a slow node continues without it.
  const firstIds = ids.slice(0, 3);
  for (const id of firstIds) expect((await send(id, [3])).status).toBe(200);
  proxy.toClient.delayMs = 300;
  const again = [];
  for (const id of firstIds) again.push((await send(id, [4])).status);
  proxy.heal();
  expect(again).toEqual([409, 409, 409]);
});

test('a node that answers too late is as good as none, until it is quick again', async () => {
  const usual = await slowest(0.9);
  proxy.toClient.delayMs = 1200;
  await eventually('it is found out', async () => (await breaker()) === 'open');
  // A few requests test the node from time to time and have to wait for it.
  expect(await slowest(0.9)).toBeLessThan(3 * usual + 100);
  // The breaker may be testing the node at this moment.
  expect(await breaker()).not.toBe('closed');
  // Other gateways may still run their transactions on the slow node. So this gateway must not take the locks on
  // another node.
  const operations = [{ op: 'get', collection: 'notes', ids: ['k0'], forUpdate: true }];
  const locking = await gateway.send('POST', '/v1/transactions/run?consistency=one&timeoutMs=500', {
    body: { operations },
  });
  expect(locking.body).toMatchObject({ code: 'transaction_aborted', reason: 'node' });
  proxy.heal();
  await isUsed();
});

test('a probe that comes too late does not cost the server a new connection', async () => {
  const node = cluster.nodes[0]!;
  const sessions = async (condition: string): Promise<number[]> => {
    const sql = `select pid from pg_stat_activity where datname = current_database()
      and application_name = 'pgquorum gateway status' and ${condition}`;
    return (await query<{ pid: number }>(node, sql)).map(({ pid }) => pid);
  };
  const late = await withConnection(node, { application: 'a test' }, async (client) => {
    await client.query('begin; lock table pgquorum.pulse');
    const pid = await eventually(
      'a probe waits',
      async () => (await sessions(`wait_event_type = 'Lock'`))[0],
    );
    await eventually('it is found out', async () => (await breaker()) === 'open');
    return pid;
  });
  await isUsed();
  expect(await sessions('true')).toContain(late);
});

test('a write at ALL waits while a node counts as lost only because a connection was', async () => {
  // The delay slows down each round trip that the gateway needs to find out that the node is still up.
  proxy.toClient.delayMs = 50;
  for (const id of ids.slice(0, 4)) {
    let isCut = false;
    proxy.toServer.cutWithin = (piece) => !isCut && piece.includes(`cut-${id}`) && (isCut = true);
    const cut = upsert(`cut-${id}`, 'all');
    await eventually('the connection is cut', () => isCut, { everyMs: 1 });
    const next = upsert(`next-${id}`, 'all');
    expect({ id, statuses: [(await cut).status, (await next).status] }).toEqual({ id, statuses: [200, 200] });
  }
  proxy.heal();
});
