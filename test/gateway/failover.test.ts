/** A gateway while nodes stop and return. */
import { setTimeout as delay } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { createGateway } from '../../apps/gateway/src/gateway.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { settingsFor, type TestGateway } from '../support/gateway-fixture.ts';
import { eventually } from '#testing/wait.ts';
import { followAdvice } from '../health/health-fixture.ts';

const vectors = '/v1/collections/docs/vectors';

interface Result {
  id: string;
  coordinator: string;
  version: { text: string };
  error?: { code: string };
}

const upsert = async (
  gateway: TestGateway,
  ids: string[],
  options: { query?: string; key?: string } = {},
) => {
  const headers: Record<string, string> = options.key === undefined ? {} : { 'idempotency-key': options.key };
  const answer = await gateway.send('POST', `${vectors}${options.query ?? ''}`, {
    body: { vectors: ids.map((id) => ({ id, embedding: [1, 2, 3] })) },
    headers,
  });
  return { status: answer.status, body: answer.body as { results: Result[]; code?: string } };
};
const breakerOf = async (gateway: TestGateway, name: string): Promise<string | undefined> => {
  const { items } = (await gateway.send('GET', '/v1/cluster/nodes')).body as {
    items: { id: string; breaker: string }[];
  };
  return items.find(({ id }) => id === name)?.breaker;
};
/** All versions on a node, with their keys. */
const dotsOf = async (gateway: TestGateway, node: number): Promise<string[]> =>
  (
    await gateway.sql<{ dot: string }>(
      node,
      `select id || ' ' || origin || '.' || counter as dot from pgquorum.version_docs order by 1`,
    )
  ).map(({ dot }) => dot);
const coordinatorsOf = ({ body }: { body: { results: Result[] } }): string[] => [
  ...new Set(body.results.map(({ coordinator }) => coordinator)),
];
const idsOf = (prefix: string, count: number) => Array.from({ length: count }, (_, at) => `${prefix}-${at}`);

/** Writes are at ONE, because the tests lose one of the two nodes. */
const twoNodes = {
  count: 2,
  collections: ['docs'],
  env: { PGQUORUM_CONSISTENCY_LEVEL: 'one' },
  started: 'nodes',
} as const;

/** Starts a gateway that reaches n1 through a proxy. */
async function behindProxy(cluster: Cluster, oneWayMs = 0) {
  const [first, second] = cluster.addresses();
  const proxy = cluster.use(await FaultProxy.beforeUrl(first!.url));
  proxy.toServer.delayMs = proxy.toClient.delayMs = oneWayMs;
  const nodes = [{ ...first, url: proxy.through(first!.url) }, second];
  return { proxy, gateway: await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes) }) };
}

test('writes and reads go on while a node is down, and it is used again when it is back', async () => {
  await using cluster = await startCluster({ servers: true, collections: ['docs'], started: 'nodes' });
  const gateway = await cluster.startGateway();
  const ids = idsOf('key', 40);
  const before = await upsert(gateway, ids, { key: 'repeat' });
  expect(coordinatorsOf(before)).toEqual(['n3']);

  await cluster.servers[2]!.kill9();
  const during = await upsert(gateway, idsOf('during', 40));
  expect(during.status).toBe(200);
  expect(coordinatorsOf(during)).toEqual(['n1']);
  expect(
    (await gateway.send('POST', '/v1/collections/docs/search', { body: { embedding: [1, 2, 3] } })).status,
  ).toBe(200);
  expect((await gateway.send('GET', '/v1/cluster/nodes')).body).toMatchObject({
    items: [{ id: 'n1' }, { id: 'n2' }, { id: 'n3', status: 'down' }],
  });
  expect((await gateway.send('GET', '/v1/cluster/health')).body).toMatchObject({
    status: 'degraded',
    totalNodes: 3,
  });
  // The other two nodes are a majority.
  expect(await gateway.send('PUT', '/v1/collections/half', { body: { dimension: 3 } })).toMatchObject({
    status: 201,
  });
  expect((await gateway.send('GET', '/v1/collections/half')).status).toBe(200);

  await cluster.servers[2]!.start();
  await eventually('the gateway reaches n3', async () => (await breakerOf(gateway, 'n3')) === 'closed');
  // Until a replicator confirms the restarted node, a write on it cannot reach QUORUM.
  const unconfirmed = await upsert(gateway, ids);
  expect(unconfirmed).toMatchObject({ status: 200 });
  expect(coordinatorsOf(unconfirmed)).toEqual(['n1']);
  await cluster.replicator.start();
  await eventually(
    'n3 is used again',
    async () => coordinatorsOf(await upsert(gateway, ids)).join() === 'n3',
  );
});

test('a repeat on another node under the same key carries the same request', async () => {
  await using cluster = await startCluster({ ...twoNodes, servers: true });
  const gateway = await cluster.startGateway();
  const ids = idsOf('key', 20);
  const first = await upsert(gateway, ids, { key: 'k' });
  expect(coordinatorsOf(first)).toEqual(['n1']);
  await cluster.servers[0]!.stop();
  const repeated = await upsert(gateway, ids, { key: 'k' });
  expect(repeated.status).toBe(200);
  expect(coordinatorsOf(repeated)).toEqual(['n2']);
  await cluster.servers[0]!.start();
  const requests = async (node: number) =>
    gateway.sql<{ request: string }>(
      node,
      'select distinct request::text from pgquorum.version_docs where id = any($1)',
      [ids],
    );
  expect(await requests(1)).toEqual(await requests(0));
  expect(await requests(0)).toHaveLength(1);
  // The nodes remember the request, so a third try writes nothing.
  const dots = async () => [await dotsOf(gateway, 0), await dotsOf(gateway, 1)];
  const before = await dots();
  const third = await upsert(gateway, ids, { key: 'k' });
  expect(third.status).toBe(200);
  expect(await dots()).toEqual(before);
  expect(
    (await gateway.sql<{ count: number }>(1, 'select count(*)::int as count from pgquorum.request'))[0]!
      .count,
  ).toBe(20);
});

test('a node whose commits do not come back gets writes last until they do, and is read all the while', async () => {
  await using cluster = await startCluster({ servers: true, collections: ['docs'], started: 'nodes' });
  const gateway = await cluster.startGateway();
  const ids = idsOf('key', 40);
  expect(coordinatorsOf(await upsert(gateway, ids))).toEqual(['n3']);
  const set = async (standbys: string) => {
    await cluster.asSuper(2, `alter system set synchronous_standby_names = '${standbys}'`);
    await cluster.asSuper(2, 'select pg_reload_conf()');
  };
  await set('nobody');
  await eventually('a commit takes long', async () => {
    await upsert(gateway, [ids[0]!], { query: '?timeoutMs=1700' });
    return (await breakerOf(gateway, 'n3')) === 'stalled';
  });
  const began = performance.now();
  const during = await upsert(gateway, ids);
  expect(performance.now() - began).toBeLessThan(1000);
  expect(coordinatorsOf(during)).toEqual(['n1']);
  // A request with an idempotency key is first stored on one of the nodes. That must not wait for the stalled node.
  for (const key of ['a', 'b', 'c', 'd', 'e', 'f'])
    expect((await upsert(gateway, [ids[1]!], { query: '?timeoutMs=1000', key })).status).toBe(200);
  expect((await gateway.send('GET', `${vectors}/${ids[1]}`)).status).toBe(200);
  // The gateway tests the stalled node with only one connection, however long its commit takes.
  await delay(3000);
  const trials = await gateway.sql(2, `select from pg_stat_activity where application_name like '%commits'`);
  expect(trials).toHaveLength(1);
  await set('');
  await eventually('it is written to again', async () =>
    (await upsert(gateway, ids)).body.results.every(({ coordinator }) => coordinator === 'n3'),
  );
  expect(await breakerOf(gateway, 'n3')).toBe('closed');
});

test('without any node nothing is written and it says so, and the gateway stays up', async () => {
  await using cluster = await startCluster({ ...twoNodes, servers: true });
  const gateway = await cluster.startGateway();
  await upsert(gateway, ['a']);
  await Promise.all(cluster.servers.map((node) => node.stop()));
  expect(await upsert(gateway, ['b'])).toMatchObject({ status: 503, body: { code: 'replicas_unavailable' } });
  expect(await gateway.send('GET', `${vectors}/a`)).toMatchObject({
    status: 503,
    body: { code: 'replicas_unavailable' },
  });
  expect((await gateway.send('GET', '/healthz')).status).toBe(200);
  expect(await gateway.send('GET', '/readyz')).toMatchObject({
    status: 503,
    body: { code: 'not_ready', reasons: ['no node accepts writes'] },
  });
  expect((await gateway.send('GET', '/v1/cluster/health')).body).toMatchObject({
    status: 'unavailable',
    healthyNodes: 0,
  });
  expect((await gateway.send('GET', '/metrics')).status).toBe(200);
  await followAdvice(gateway, { code: 'no_writable_node' }, async ({ says }) => {
    says(/repair any one of the nodes, as its own problem says/);
    await followAdvice(gateway, { code: 'node_unreachable', node: 'n1' }, (own) => {
      own.says(/^start the server/);
      return cluster.servers[0]!.start();
    });
  });
  await eventually('writes work again', async () => (await upsert(gateway, ['b'])).status === 200);
});

test('a gateway starts without a node that was there when the cluster was initialized, and not before', async () => {
  await using cluster = await startCluster({ servers: true, started: false });
  const settings = settingsFor(cluster.nodes, cluster.name);
  const logger = createLogger({ app: 'test', level: 'silent' });
  await cluster.servers[2]!.stop();
  await expect(createGateway(settings, logger)).rejects.toMatchObject({
    code: 'node_unreachable',
    detail: expect.stringContaining('n3'),
  });
  await cluster.servers[2]!.start();
  await (await createGateway(settings, logger)).close();
  await cluster.servers[2]!.stop();
  await using gateway = await cluster.startGateway();
  expect((await gateway.send('GET', '/v1/cluster/nodes')).body).toMatchObject({
    items: [{ number: 1 }, { number: 2 }, { id: 'n3', number: 3, status: 'down' }],
  });
  await expect(createGateway(settingsFor(cluster.servers, 'another'), logger)).rejects.toBeInstanceOf(
    PgquorumError,
  );
});

test('a commit without an answer is repeated elsewhere under the same request, or is unknown', async () => {
  await using cluster = await startCluster({ ...twoNodes, servers: true });
  const { gateway, proxy } = await behindProxy(cluster);
  const [id] = (await upsert(gateway, idsOf('find', 30))).body.results
    .filter((result) => result.coordinator === 'n1')
    .map((result) => result.id);
  proxy.toClient.cutWithin = (piece) => piece.includes('COMMIT\0');
  const written = await upsert(gateway, [id!]);
  expect(written).toMatchObject({ status: 200, body: { results: [{ coordinator: 'n2' }] } });
  proxy.heal();
  const request = (node: number) =>
    cluster.query<{ request: string }>(
      node,
      'select request::text from pgquorum.version_docs where id = $1',
      [id],
    );
  expect(await request(0)).toEqual(await request(1));
  await cluster.servers[1]!.stop();
  await eventually('n1 is up', async () => (await upsert(gateway, [id!])).status === 200);
  proxy.toClient.cutWithin = (piece) => piece.includes('COMMIT\0');
  expect(await upsert(gateway, [id!])).toMatchObject({
    status: 504,
    body: { code: 'write_outcome_unknown' },
  });
});

test('a node that answers nothing any more holds a write up only until it is found out', async () => {
  await using cluster = await startCluster(twoNodes);
  const { gateway, proxy } = await behindProxy(cluster);
  const ids = idsOf('key', 20);
  await upsert(gateway, ids);
  proxy.blackHole();
  const written = await upsert(gateway, ids);
  expect(written.status).toBe(200);
  expect(written.body.results.every((result) => result.coordinator === 'n2')).toBe(true);
  const startedAt = performance.now();
  await upsert(gateway, ids);
  expect(performance.now() - startedAt).toBeLessThan(1000);
});

test('writes that queue for a far node when it falls silent go to another node, and are not refused', async () => {
  await using cluster = await startCluster(twoNodes);
  const { gateway, proxy } = await behindProxy(cluster, 220);
  const ids = await eventually('the far node coordinates writes', async () => {
    const { results } = (await upsert(gateway, idsOf('key', 40))).body;
    const far = results.filter(({ coordinator }) => coordinator === 'n1').map(({ id }) => id);
    return far.length >= 5 && far.slice(0, 5);
  });
  // The gateway needs longest to notice a silence that begins just after a probe was answered. Probes are sent at whole
  // seconds.
  await delay(1520 - (Date.now() % 1000));
  proxy.blackHole();
  // Two group commits occupy the sessions. The later writes wait behind them.
  const answers = await Promise.all(ids.map((id, at) => delay(20 * at).then(() => upsert(gateway, [id]))));
  expect(answers.map(({ status, body }) => body.code ?? status)).toEqual(ids.map(() => 200));
});

test('a write that reached a frozen node is not done when the node continues', async () => {
  await using cluster = await startCluster({ ...twoNodes, servers: true });
  const gateway = await cluster.startGateway();
  const ids = idsOf('key', 20);
  await upsert(gateway, ids);
  const before = await dotsOf(gateway, 0);
  const sessions = async (): Promise<number[]> =>
    (
      await gateway.sql<{ pid: number }>(
        0,
        `select pid from pg_stat_activity where application_name = 'pgquorum gateway'`,
      )
    ).map(({ pid }) => pid);
  const old = await sessions();
  cluster.servers[0]!.signal('SIGSTOP');
  const written = await upsert(gateway, ids, { query: '?timeoutMs=60000' });
  cluster.servers[0]!.signal('SIGCONT');
  expect(written.body.results.every((result) => result.coordinator === 'n2')).toBe(true);
  // A session ends when it finds that the gateway has disconnected. By then it has read everything that was sent.
  await eventually('the session of the write has ended', async () => {
    const left = await sessions();
    return old.some((pid) => !left.includes(pid));
  });
  expect(await dotsOf(gateway, 0)).toEqual(before);
});
