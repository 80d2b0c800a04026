/** Two of three nodes are 350 ms away, with TLS. To open a connection to them takes more than two seconds. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { LeaseStore } from '#core/leases/store.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import { tlsBefore } from '../security/tls-front.ts';

// The name of the collection `books` makes n2 its primary.

const oneWayMs = 175;
const vectors = '/v1/collections/books/vectors';

let cluster: Cluster;
let nodes: NodeAddress[];
let gateway: TestGateway;
async function farAway(node: NodeAddress): Promise<NodeAddress> {
  const proxy = cluster.outlasting(await FaultProxy.before(cluster.outlasting(await tlsBefore(node.url))));
  proxy.toServer.delayMs = proxy.toClient.delayMs = oneWayMs;
  return { ...node, url: `${proxy.through(node.url)}?sslmode=require` };
}

beforeAll(async () => {
  cluster = await startCluster({ collections: { books: { dimension: 1 } }, started: 'nodes' });
  const [n1, n2, n3] = cluster.addresses();
  nodes = [n1!, await farAway(n2!), await farAway(n3!)];
  const env = { PGQUORUM_NODES: JSON.stringify(nodes) };
  [gateway] = await Promise.all([
    cluster.startGateway(env),
    cluster.program('replicator', { beside: 0, env }).start(),
    cluster.replicator.start({ PGQUORUM_REPLICATOR_NODES: 'n2,n3' }),
  ]);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function breakers(): Promise<string[]> {
  const { body } = await gateway.send('GET', '/v1/cluster/nodes');
  return (body as { items: { breaker: string }[] }).items.map(({ breaker }) => breaker);
}

async function upsert(ids: readonly string[], level: string) {
  const { status, body } = await gateway.send('POST', `${vectors}?consistency=${level}&timeoutMs=60000`, {
    body: { vectors: ids.map((id) => ({ id, embedding: [1] })) },
  });
  expect(status).toBe(200);
  return (body as { results: { id: string; coordinator: string }[] }).results;
}

test('far nodes count as up, for a gateway, a replicator, decisions, leases and jobs', async () => {
  expect(await breakers()).toEqual(['closed', 'closed', 'closed']);
  await untilHealthy(gateway);
  await using topology = new TopologyStore(nodes);
  await using leases = new LeaseStore(new PostgresLeaseNetwork(cluster.name, nodes), { holder: 'a' });
  const [members, lease, jobs] = await Promise.all([
    topology.members(),
    leases.get('free'),
    gateway.send('GET', '/v1/jobs'),
  ]);
  expect(members.map(({ name }) => name)).toEqual(['n1', 'n2', 'n3']);
  expect(lease).toBeNull();
  expect(jobs.body).toEqual({ items: [] });
  await upsert(['a', 'b', 'c'], 'all');
});

test('one slow commit does not leave a far node stalled', async () => {
  const ids = Array.from({ length: 30 }, (_, at) => `k${at}`);
  const id = await eventually(
    'n2 takes writes',
    async () => (await upsert(ids, 'one')).find(({ coordinator }) => coordinator === 'n2')?.id,
  );
  await cluster.query(
    1,
    `create function stall() returns trigger language plpgsql as 'begin perform pg_sleep(1.5); return null; end';
     create constraint trigger stall after update on books initially deferred for each row execute function stall()`,
  );
  const isTested = async (): Promise<boolean> => {
    const text = `select from pg_stat_activity where datname = current_database() and application_name ~ 'commits$'`;
    return (await cluster.query(1, text)).length > 0;
  };
  await Promise.all([upsert([id], 'one'), eventually('the gateway tests the commits of n2', isTested)]);
  await cluster.query(1, 'drop function stall cascade');
  await eventually('the test is over', async () => !(await isTested()));
  expect(await breakers()).toEqual(['closed', 'closed', 'closed']);
  expect(await upsert([id], 'one')).toMatchObject([{ coordinator: 'n2' }]);
});
