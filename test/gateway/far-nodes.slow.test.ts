/** Two of three nodes are 350 ms away, with TLS. To open a connection to them takes more than two seconds. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { PostgresLeaseNetwork } from '#core/cluster/leases/network.pg.ts';
import { LeaseStore } from '#core/cluster/leases/store.ts';
import { TopologyStore } from '#core/cluster/control/store.pg.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { FaultProxy } from '#embedded/fault-proxy.ts';
import { settingsFor, startGateway, type NodeUrl, type TestGateway } from '../support/gateway-fixture.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import { tlsBefore } from '../security/tls-front.ts';

// The name of the collection `books` makes n2 its primary.

const oneWayMs = 175;
const vectors = '/v1/collections/books/vectors';

const stack = new AsyncDisposableStack();
let fresh: FreshNodes;
let nodes: NodeUrl[];
let near: TestGateway;
let gateway: TestGateway;
const addresses = () => settingsFor(nodes, fresh.cluster).nodes!;

async function farAway(node: NodeUrl): Promise<NodeUrl> {
  const proxy = stack.use(await FaultProxy.before(stack.use(await tlsBefore(node.url))));
  proxy.toServer.delayMs = proxy.toClient.delayMs = oneWayMs;
  return { ...node, url: `${proxy.through(node.url)}?sslmode=no-verify` };
}

beforeAll(async () => {
  fresh = stack.use(await freshNodes({ count: 3 }));
  const [n1, n2, n3] = fresh.nodes;
  near = stack.use(await startGateway({ nodes: fresh.nodes, cluster: fresh.cluster }));
  await near.send('PUT', '/v1/collections/books', { body: { dimension: 1 } });
  nodes = [n1!, await farAway(n2!), await farAway(n3!)];
  const serve = async (from: readonly NodeUrl[], served: string) => {
    const settings = settingsFor(from, fresh.cluster, { PGQUORUM_REPLICATOR_NODES: served });
    const replicator = await startReplicator(settings, listeningLogger().logger);
    stack.defer(() => replicator.close());
  };
  await Promise.all([
    serve(fresh.nodes, 'n2,n3'),
    serve(nodes, 'n1'),
    startGateway({ nodes, cluster: fresh.cluster }).then((started) => (gateway = stack.use(started))),
  ]);
});
afterAll(() => stack.disposeAsync());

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
  await using topology = new TopologyStore(addresses());
  await using leases = new LeaseStore(new PostgresLeaseNetwork(fresh.cluster, addresses()), { holder: 'a' });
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
  await near.sql(
    1,
    `create function stall() returns trigger language plpgsql as 'begin perform pg_sleep(1.5); return null; end';
     create constraint trigger stall after update on books initially deferred for each row execute function stall()`,
  );
  const isTested = async (): Promise<boolean> => {
    const text = `select from pg_stat_activity where datname = current_database() and application_name ~ 'commits$'`;
    return (await near.sql(1, text)).length > 0;
  };
  await Promise.all([upsert([id], 'one'), eventually('the gateway tests the commits of n2', isTested)]);
  await near.sql(1, 'drop function stall cascade');
  await eventually('the test is over', async () => !(await isTested()));
  expect(await breakers()).toEqual(['closed', 'closed', 'closed']);
  expect(await upsert([id], 'one')).toMatchObject([{ coordinator: 'n2' }]);
});
