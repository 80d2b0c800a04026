/**
 * Two nodes and a witness. Each node has a replicator of its own. The witness is on a server without logical WAL, in a
 * database without pgvector, and its role may not replicate.
 */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { TopologyView } from '#core/health/decisions/views.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Cluster as Library } from '../../apps/library/src/cluster.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { followAdvice, untilHealthy } from '../health/health-fixture.ts';
import { type NodeUrl, type TestGateway } from '../support/gateway-fixture.ts';

let cluster: Cluster;
let servers: Servers;
/** A proxy in front of n2. */
let proxy: FaultProxy;
let nodes: NodeUrl[];
let witness: NodeUrl;
let gateway: TestGateway;
let replicators: Library[];

const replicator = (serves?: string[]): Library =>
  new Library({ cluster: cluster.name, nodes, ...(serves === undefined ? {} : { serves }) });
const topology = async (): Promise<TopologyView> =>
  (await gateway.send('GET', '/v1/cluster/topology')).body as TopologyView;
const create = (name: string) => gateway.send('PUT', `/v1/collections/${name}`, { body: { dimension: 2 } });
/** Repeats a request while it returns 503. On a busy machine, a decision may take longer than the request waits. */
const repeated = (method: string, path: string, body?: unknown) =>
  eventually(`${method} ${path} is decided`, async () => {
    const answer = await gateway.send(method, path, { body });
    return answer.status !== 503 && answer;
  });
const stable = async (): Promise<void> =>
  expect((await gateway.send('GET', '/v1/cluster/stable?timeoutMs=200000')).body).not.toHaveProperty('code');
const hasSchema = async (): Promise<boolean> =>
  (await query(witness, `select from pg_namespace where nspname = 'pgquorum'`)).length === 1;

async function withoutN2(work: () => Promise<void>): Promise<void> {
  proxy.refuse = true;
  proxy.reset();
  try {
    await work();
    // The gateway caches the topology for a moment. Wait until it shows n2 as gone, so that the check below cannot
    // mistake an old view for the return of n2.
    await eventually('the gateway misses n2', async () => !(await topology()).nodes[1]!.served);
  } finally {
    proxy.heal();
  }
  await eventually('n2 is served again', async () => (await topology()).nodes[1]!.served);
  await stable();
}

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: false });
  servers = cluster.outlasting(await startServers({ count: 1, settings: { wal_level: 'replica' } }));
  const { superUrl, port } = servers.nodes[0]!;
  await query({ url: superUrl }, `create role plain login password 'of-the-witness'`);
  await query({ url: superUrl }, 'create database small owner plain template template0');
  // The witness has a password of its own, which the programs find in this file.
  const passfile = join(cluster.folder, 'pgpass');
  writeFileSync(passfile, `127.0.0.1:${port}:small:plain:of-the-witness\n`);
  const url = `postgres://plain:of-the-witness@127.0.0.1:${port}/small?passfile=${passfile}`;
  witness = { name: 'w', zone: 'third', url };
  proxy = cluster.outlasting(await FaultProxy.beforeUrl(cluster.nodes[1]!.url));
  nodes = cluster.nodes.map(({ name, url, zone }) => ({
    name,
    zone,
    url: name === 'n2' ? proxy.through(url) : url,
  }));
  gateway = await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes) });
  replicators = [replicator(['n1']), replicator(['n2'])];
  for (const program of replicators) await program.start();
  await stable();
});

afterAll(async () => {
  await Promise.all(replicators.map((program) => program.stop()));
  await cluster[Symbol.asyncDispose]();
});

test('of two programs, only the one that runs the leader says so', async () => {
  const { leader } = await topology();
  expect(replicators.map((program) => program.isLeader())).toEqual([leader === 'n1', leader === 'n2']);
});

test('two nodes alone refuse a decision while one is down, and recommend a witness', () =>
  withoutN2(async () => {
    const { status, body } = await create('refused');
    expect([status, body]).toMatchObject([
      503,
      { code: 'replicas_unavailable', detail: expect.stringMatching(/only 1 of 2 voters.*add a witness/) },
    ]);
  }));

test('the database of a node cannot be a witness, and a mistyped address is refused', async () => {
  const add = async (url: string) =>
    (await gateway.send('POST', '/v1/cluster/witness', { body: { ...witness, url } })).body;
  expect(await add(nodes[0]!.url)).toMatchObject({
    status: 409,
    code: 'preflight_failed',
    detail: expect.stringContaining('belongs to n1'),
  });
  expect(await add('postgres://a:%zz@127.0.0.1:99999/x')).toMatchObject({
    status: 400,
    detail: expect.stringContaining('url: is not a valid URL'),
  });
  expect((await topology()).nodes).toHaveLength(2);
});

test('a witness that could not be added leaves nothing behind', async () => {
  const add = () => gateway.send('POST', '/v1/cluster/witness', { body: witness });
  await withoutN2(async () => {
    expect((await add()).body).toMatchObject({ code: 'replicas_unavailable' });
    expect(await hasSchema()).toBe(false);
  });
  // Make the database of the witness fail after the cluster has decided to add the witness.
  const admin = { url: servers.nodes[0]!.superUrl.replace(/[^/]*$/, 'small') };
  await query(
    admin,
    `create function public.refuse() returns event_trigger language plpgsql as $$ begin
       if to_regclass('pgquorum.topology') is not null
         and not exists (select from pg_constraint where conname = 'refused') then
         alter table pgquorum.raft add constraint refused check (false);
       end if;
     end $$;
     create event trigger refuse on ddl_command_end when tag in ('CREATE VIEW') execute function public.refuse()`,
  );
  expect((await add()).body).toMatchObject({ detail: expect.stringContaining('constraint refused') });
  await query(admin, 'drop function public.refuse cascade');
  expect(await gateway.sql(0, `select state from pgquorum.topology_node where name = 'w'`)).toEqual([
    { state: 'removed' },
  ]);
  expect(await hasSchema()).toBe(false);
});

test('with a witness that nobody serves, a collection is created while a node is down', async () => {
  for (let times = 0; times < 2; times += 1)
    expect((await repeated('POST', '/v1/cluster/witness', witness)).body).toMatchObject({ role: 'witness' });
  await stable();
  expect((await topology()).nodes[2]).toMatchObject({ name: 'w', votes: true, served: false, lagMs: null });
  await withoutN2(async () => {
    expect((await repeated('PUT', '/v1/collections/first', { dimension: 2 })).status).toBeLessThan(300);
    expect((await gateway.send('DELETE', '/v1/cluster/witness/w')).body).toMatchObject({
      detail: expect.stringContaining('needs the vote of witness w'),
    });
  });
  expect(await gateway.sql(1, 'select id from first')).toEqual([]);
  expect(await gateway.sql(0, `select from pgquorum.member where name = 'w'`)).toEqual([]);
  expect(
    await query(
      witness,
      `select to_regclass('first') as table, to_regtype('vector') as vector,
        (select count(*)::int from pgquorum.node) as nodes`,
    ),
  ).toEqual([{ table: null, vector: null, nodes: 0 }]);
});

test('a replicator serves the witness that it names, and the cluster keeps a leader while a node is down', async () => {
  await using own = replicator(['w']);
  await own.start();
  await eventually('the witness is served', async () => (await topology()).nodes[2]!.served);
  // A temporary Raft member (stand-in) ran for the witness before. It may have stopped before it applied the decision.
  await eventually('the witness knows the collection', async () => {
    expect(await query(witness, 'select name from pgquorum.topology_collection')).toEqual([
      { name: 'first' },
    ]);
    return true;
  });
  await repeated('POST', '/v1/cluster/leader/transfer', { to: 'n2' });
  await withoutN2(async () => {
    await eventually('another one leads', async () => /^(n1|w)$/.test((await topology()).leader ?? ''));
    expect((await create('second')).status).toBe(201);
  });
});

test('a replicator of all nodes follows when a witness is removed, added, or gets an empty database', async () => {
  await Promise.all(replicators.map((program) => program.stop()));
  replicators = [replicator()];
  await replicators[0]!.start();
  const isServed = async (): Promise<boolean> => {
    const { index, nodes: all } = await topology();
    return all[2]?.served === true && all[2].index === index;
  };
  await eventually('the witness is served', isServed);
  await repeated('DELETE', '/v1/cluster/witness/w');
  await stable();
  expect((await topology()).nodes.map(({ name }) => name)).toEqual(['n1', 'n2']);
  expect(await hasSchema()).toBe(false);

  await repeated('POST', '/v1/cluster/witness', witness);
  await eventually('the new witness is served', isServed);

  const { superUrl } = servers.nodes[0]!;
  await query({ url: superUrl }, 'drop database small with (force)');
  await query({ url: superUrl }, 'create database small owner plain template template0');
  await eventually('the witness is set up again', hasSchema);
  // The witness takes part in Raft again once both nodes have answered it.
  await eventually('the witness has the log', async () => {
    const [{ term } = { term: '0' }] = await query<{ term: string }>(
      witness,
      'select snapshot_term as term from pgquorum.raft',
    );
    return term !== '0';
  });
  await withoutN2(async () => {
    expect((await repeated('PUT', '/v1/collections/third', { dimension: 2 })).status).toBeLessThan(300);
  });
});

test('a way out: a dead witness is removed as health says, although a node waits for its answer', async () => {
  await servers.nodes[0]!.stop();
  await eventually('the witness is down', async () => (await topology()).nodes[2]!.liveness === 'down');
  await replicators[0]!.stop();
  // Simulates a failover of n2 by changing its Raft row. A real failover is not possible, because its server is shared.
  await gateway.sql(1, `update pgquorum.raft set server_started = 'epoch', lineage = 'another'`);
  replicators = [replicator()];
  await replicators[0]!.start();
  await followAdvice(gateway, { code: 'node_declared_down', node: 'w' }, ({ call }) => call());
  await untilHealthy(gateway);
  expect((await create('fourth')).status).toBe(201);
});

async function changeRole(method: string, path: string, body?: unknown): Promise<void> {
  const answer = await eventually('the job starts', async () => {
    const { status, body: started } = await gateway.send(method, path, { body });
    return status === 202 && (started as { job: { id: string } });
  });
  const stateOf = async () =>
    ((await gateway.send('GET', `/v1/jobs/${answer.job.id}`)).body as { state: string }).state;
  await eventually('the job is done', async () => (await stateOf()) === 'done');
}

test('a way out: a dead witness is removed and replaced, although the majority has depended on it', async () => {
  await using spare = await freshNodes({ count: 1, bare: true });
  await servers.nodes[0]!.start();
  await repeated('POST', '/v1/cluster/witness', witness);
  await stable();
  await changeRole('POST', '/v1/cluster/learners', { name: 'n2' });
  await stable();
  await servers.nodes[0]!.stop();
  await followAdvice(gateway, { code: 'too_few_voters' }, ({ call }) => call());
  await changeRole('DELETE', '/v1/cluster/learners/n2');
  await repeated('POST', '/v1/cluster/witness', { name: 'w2', url: spare.nodes[0]!.url });
  await stable();
  expect((await topology()).nodes.map(({ name, votes }) => [name, votes])).toEqual([
    ['n1', true],
    ['n2', true],
    ['w2', true],
  ]);
  await repeated('DELETE', '/v1/cluster/witness/w2');
});
