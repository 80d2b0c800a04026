/** The routes about the leader, the topology, its history and learners, on three nodes with a replicator. */
import { createHash } from 'node:crypto';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { DecisionView, LeaderView, TopologyView } from '#core/health/decisions/views.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const keys = {
  ops: 'the-key-of-the-operator',
  app: 'the-key-of-an-application',
  blind: 'a-key-without-topology',
};
const grants: Record<string, string> = {
  ops: '*',
  app: 'topology:read;vectors:read@docs',
  blind: 'cluster:read',
};
const entryOf = ([name, key]: [string, string]): string =>
  `${name}=sha256:${createHash('sha256').update(key).digest('hex')}:${grants[name]}`;
let cluster: Cluster;
/** A proxy between the gateway and the Postgres server that has all the nodes. */
let proxy: FaultProxy;
let gateway: TestGateway;
let client: PgquorumClient;

const send = (method: string, path: string, body?: unknown, key = keys.ops) =>
  gateway.send(method, `/v1/${path}`, { body, headers: { 'x-api-key': key } });
const get = async <T>(path: string, key?: string): Promise<T> =>
  (await send('GET', `cluster/${path}`, undefined, key)).body as T;
const stable = () => client.cluster.waitForStable({ timeoutMs: 200_000 });
const votes = async (): Promise<string[]> =>
  (await get<TopologyView>('topology')).nodes.map(({ name, role, votes }) => `${name} ${role} ${votes}`);

beforeAll(async () => {
  cluster = await startCluster({ spare: 1, started: 'nodes' });
  proxy = cluster.outlasting(await FaultProxy.beforeUrl(cluster.nodes[0]!.url));
  const nodes = cluster.addresses().map((node) => ({ ...node, url: proxy.through(node.url) }));
  gateway = await cluster.startGateway({
    PGQUORUM_NODES: JSON.stringify(nodes),
    PGQUORUM_API_KEYS: Object.entries(keys).map(entryOf).join(','),
  });
  client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}`, apiKey: keys.ops });
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Waits for the job of an answer, and then until the cluster is stable. */
async function done(answer: unknown): Promise<void> {
  const { job } = answer as { job: { id: string } };
  await client.jobs.wait(job.id);
  await stable();
}

test('without replicators there is no leader, also after a decision, and waiting says why', async () => {
  await send('PUT', 'collections/docs', { dimension: 2, shards: 2, replicationFactor: 2 });
  const { status, body } = await send('GET', 'cluster/stable?timeoutMs=0');
  expect([status, body]).toMatchObject([504, { code: 'timeout' }]);
  expect((body as { reasons: string[] }).reasons.slice(0, 2)).toEqual([
    'the cluster has no leader',
    expect.stringMatching(/^node n1 has not reconciled decision \d+ yet: no replicator serves it$/),
  ]);
  expect(await get('leader')).toMatchObject({ leader: null, since: null });
  // A starting replicator would seem to make such a claim its own, until it has reported for the first time.
  expect((await cluster.everywhere('select from pgquorum.topology where leader = member')).flat()).toEqual(
    [],
  );
  expect((await send('POST', 'cluster/leader/transfer')).body).toMatchObject({ code: 'not_ready' });

  const waiting = stable();
  await cluster.replicator.start();
  expect((await waiting).leader).toMatch(/^n[123]$/);
});

test('the leadership goes to the node that is named, or to any other, and the history says who asked', async () => {
  const before = await stable();
  const to = before.leader === 'n3' ? 'n2' : 'n3';
  const after = (await send('POST', 'cluster/leader/transfer', { to })).body as LeaderView;
  expect(after.leader).toBe(to);
  expect(after.term).toBeGreaterThan(before.term);
  expect(Date.parse(after.since!)).toBeGreaterThan(Date.parse(before.since!));
  const { items } = await get<{ items: DecisionView[] }>('history');
  expect(items).toContainEqual(
    expect.objectContaining({ by: 'key:ops', what: `hand the leadership to node ${to}` }),
  );
  expect((await client.cluster.transferLeader()).leader).toMatch(to === 'n3' ? /^n[12]$/ : /^n[13]$/);
  expect((await send('POST', 'cluster/leader/transfer', { to: 'n9' })).body).toMatchObject({
    code: 'node_not_found',
  });
});

test('the history names the caller who creates, changes, drops, attaches or detaches', async () => {
  await client.collections.put('brief', { dimension: 2 });
  await client.collections.change('brief', { consistency: 'all' });
  await client.collections.drop('brief');
  await gateway.sql(0, 'create table own (id text primary key, embedding vector(2))');
  await client.jobs.wait(await client.collections.attach('own', { table: 'public.own' }));
  await client.collections.detach('own');
  await stable();
  const rows = await gateway.sql<{ who: string; what: string }>(
    1,
    `select who, what from pgquorum.topology_history where what ~ 'brief|own' and what !~ 'horizon|is down'`,
  );
  expect(rows.map(({ who }) => who)).toEqual(Array(5).fill('key:ops'));
  const indexes = (await client.cluster.history({ limit: 3 })).map(({ index }) => index);
  expect(indexes).toEqual(indexes.toSorted((a, b) => b - a));
  expect(indexes).toHaveLength(3);
});

test('the topology shows nodes, shard maps and lag, no address, and only what the caller may know', async () => {
  await client.collections.put('secret', { dimension: 2 });
  await stable();
  const topology = await eventually('the lag is measured', async () => {
    const found = await get<TopologyView>('topology');
    return found.nodes.every(({ lagMs }) => lagMs !== null) && found;
  });
  expect(topology.nodes).toMatchObject(
    ['n1', 'n2', 'n3'].map((name) => ({ name, role: 'voter', votes: true, state: 'active', served: true })),
  );
  const { replicas } = (await client.cluster.shards('docs'))[1]!;
  expect(topology.collections).toMatchObject([
    { name: 'docs', shards: 2, map: [{ shard: 0 }, { shard: 1, replicas, next: null }] },
    { name: 'secret', map: [] },
  ]);
  const shown = JSON.stringify([topology, await get('history')]);
  expect(shown).not.toMatch(/postgres(ql)?:|127\.0\.0\.1/);
  expect(shown).not.toContain(new URL(cluster.nodes[0]!.url).password);

  expect((await get<TopologyView>('topology', keys.app)).collections).toMatchObject([{ name: 'docs' }]);
  expect(await get('history', keys.app)).toMatchObject({ code: 'permission_denied' });
  for (const path of ['topology', 'leader', 'history', 'stable'])
    expect(await get(path, keys.blind)).toMatchObject({ code: 'permission_denied' });
});

test('with since, the answer waits for the next decision, or for the end of the time', async () => {
  const { index } = await stable();
  const began = performance.now();
  await get(`topology?since=${index + 1000}&timeoutMs=700`);
  expect(performance.now() - began).toBeGreaterThan(690);
  const waiting = client.cluster.topology({ since: index, timeoutMs: 200_000 });
  await cluster.create('later', { dimension: 2 });
  expect((await waiting).index).toBeGreaterThan(index);
});

test('the statements that reach Postgres grow with the time, and not with the calls for the topology', async () => {
  const execute = Buffer.from('E\0\0\0\x09\0\0\0\0\0', 'latin1');
  let statements = 0;
  proxy.toServer.swallowFrom = (piece) => {
    statements += Number(piece[0] === 'Q'.charCodeAt(0));
    for (let at = piece.indexOf(execute); at >= 0; at = piece.indexOf(execute, at + 1)) statements += 1;
    return false;
  };
  const began = performance.now();
  let calls = 0;
  await Promise.all(
    Array.from({ length: 20 }, async () => {
      while (calls++ < 600) await client.cluster.topology();
    }),
  );
  const seconds = (performance.now() - began) / 1000;
  proxy.heal();
  expect(statements).toBeGreaterThan(0);
  // The limit per node and second is nine statements: four read the control plane, four read the lag, one is a probe.
  expect(statements).toBeLessThan(3 * 9 * (seconds + 1));
});

test('gRPC has the same', async () => {
  using grpc = new GrpcClient(gateway.gateway.grpcPort, keys.ops);
  const call = (name: string, request = {}) => grpc.call('Cluster', name, request, 200_000);
  const { leader, index } = await call('WaitForStable', { timeoutMs: 190_000 });
  expect(await call('GetLeader')).toMatchObject({ leader });
  expect(await call('TransferLeader', { to: leader })).toMatchObject({ leader });
  expect(await call('ResumeVoters')).toEqual({ resumed: [] });
  const topology = await call('GetTopology', { since: Number(index) - 1 });
  expect(topology['nodes']).toMatchObject(['n1', 'n2', 'n3'].map((name) => ({ name, votes: true })));
  expect((topology['collections'] as object[])[0]).toMatchObject({ name: 'docs', map: [{ next: [] }, {}] });
  await done({ job: await call('AddLearner', { name: 'n2' }) });
  await done({ job: await call('RemoveLearner', { name: 'n2' }) });
  expect((await call('ListDecisions', { limit: 20 }))['items']).toContainEqual(
    expect.objectContaining({ by: 'key:ops', what: 'make node n2 a learner' }),
  );
  await expect(call('AddWitness', { name: 'n1', url: 'postgres://nowhere' })).rejects.toThrow(
    /ALREADY_EXISTS/,
  );
  await expect(call('RemoveWitness', { name: 'n1' })).rejects.toThrow(/NOT_FOUND/);
});

test('a learner gives up its vote and its leadership, and gets the vote back', async () => {
  await stable();
  await client.cluster.transferLeader({ to: 'n1' });
  await done((await send('POST', 'cluster/learners', { name: 'n1' })).body);
  expect((await stable()).leader).not.toBe('n1');
  expect(await votes()).toEqual(['n1 learner false', 'n2 voter true', 'n3 voter true']);
  await expect(client.cluster.transferLeader({ to: 'n1' })).rejects.toMatchObject({
    code: 'invalid_request',
  });
  await done((await send('DELETE', 'cluster/learners/n1')).body);
  expect(await votes()).toEqual(['n1 voter true', 'n2 voter true', 'n3 voter true']);
});

test('a new node joins as a learner, and the cluster is stable only when it has the rows', async () => {
  await client.vectors.upsert('secret', [{ id: 'a', embedding: [1, 2] }]);
  const { name, url } = cluster.nodes[3]!;
  expect((await send('POST', 'cluster/learners', { name, url })).status).toBe(202);
  await stable();
  expect(await votes()).toEqual(['n1 voter true', 'n2 voter true', 'n3 voter true', 'n4 learner false']);
  expect(await query(cluster.nodes[3]!, 'select id from secret')).toEqual([{ id: 'a' }]);
  expect(await client.cluster.history()).toContainEqual(
    expect.objectContaining({ by: 'key:ops', what: 'add learner n4 in zone default' }),
  );
});
