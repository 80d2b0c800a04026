/**
 * A node leads the cluster and writes a leased collection. Then it goes on answering, but cannot write. The other
 * nodes must take over, and the node must come back when the advice of health is followed.
 */
import { existsSync, rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { newestTopology, TopologyStore } from '#core/topology/control/store.pg.ts';
import type { HealthProblem } from '#core/health/problems/problem.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { query } from '#testing/query.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem } from '../health/health-fixture.ts';
import { isOpen, moveTo, opened } from '../writer/writer.ts';

const ttlMs = 3000;
const env = { PGQUORUM_HEARTBEAT_INTERVAL_MS: '600', PGQUORUM_FAILURE_TIMEOUT_MS: String(ttlMs) };
const definition = { dimension: 1, shards: 4 };
let cluster: Cluster;
let gateway: TestGateway;
/** The place and the name of the node that fails. The nodes take turns, because each failure delays the next return. */
let failing = -1;
let node: string;

const next = (): number => (failing + 1) % 3;

const asSuper = <R extends object>(sql: string, place = failing) =>
  query<R>({ url: cluster.servers[place]!.superUrl }, sql);
async function alterSystem(change: string): Promise<void> {
  await asSuper(`alter system ${change}`);
  await asSuper('select pg_reload_conf()');
}
const create = (name: string, more: object = {}) =>
  gateway.send('PUT', `/v1/collections/${name}`, { body: { ...definition, ...more } });

beforeAll(async () => {
  cluster = await startCluster({ servers: true, env });
  ({ gateway } = cluster);
  await create('plain');
  await create('orders', { writes: 'leased', replicationFactor: 3 });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Writes some rows. Returns the nodes that have coordinated the writes. */
async function write(collection: string, round: string): Promise<string[]> {
  const vectors = Array.from({ length: 20 }, (_, at) => ({ id: `${round}${at}`, embedding: [1] }));
  const path = `/v1/collections/${collection}/vectors?consistency=quorum&timeoutMs=60000`;
  const { status, body } = await gateway.send('POST', path, { body: { vectors } });
  expect({ status, body }).toMatchObject({ status: 200 });
  return [
    ...new Set((body as { results: { coordinator: string }[] }).results.map((result) => result.coordinator)),
  ];
}

const shardsHeld = async (): Promise<number> =>
  (
    await gateway.sql(
      next(),
      `select from pgquorum.lease where holder = '${node}' and resource ~ '^pgquorum:shard'`,
    )
  ).length;

beforeEach(async () => {
  await untilHealthy(gateway);
  failing = next();
  node = cluster.nodes[failing]!.name;
  await moveTo(cluster, failing);
  await gateway.send('POST', '/v1/cluster/writers/orders/transfer', { body: { to: node } });
  await eventually('the node has all shards', async () => (await shardsHeld()) === definition.shards);
  await eventually('the node writes them', async () => (await write('orders', 'before')).join() === node);
  await eventually(
    'the node leads',
    async () =>
      (await gateway.send('POST', '/v1/cluster/leader/transfer', { body: { to: node } })).status === 200,
  );
});

// If a test has failed, the next one must not wait for a node that still cannot write.
afterEach(async () => {
  for (const setting of ['synchronous_standby_names', 'default_transaction_read_only'])
    await alterSystem(`reset ${setting}`);
});

/** Call this right after the node has lost the ability to write. */
async function othersTakeOver(round: string, { code, cause }: Pick<HealthProblem, 'code' | 'cause'>) {
  // No client writes meanwhile, so the node must detect the failure by itself. The timeout allows for an election and
  // a busy machine.
  await eventually('the node has no shards', async () => (await shardsHeld()) === 0, {
    withinMs: 10 * ttlMs,
  });
  expect(await gateway.sql(failing, 'select from pgquorum.shard_writer')).toEqual([]);
  await opened(cluster, cluster.places.toSpliced(failing, 1));
  expect(await isOpen(cluster, failing)).toBe(false);
  await untilProblem(gateway, { code, node, cause });
  expect(await create(round)).toMatchObject({ status: 201 });
  for (const collection of ['orders', 'plain', round])
    expect(await write(collection, round)).not.toContain(node);
  const mode = await gateway.send('PUT', '/v1/cluster/rebalance/mode', { body: { mode: 'off' } });
  expect(mode).toMatchObject({ status: 200 });
  const lease = await gateway.send('POST', `/v1/leases/${round}`, { body: { holder: 'a' } });
  expect(lease.body).toMatchObject({ holder: 'a' });
  const all = await gateway.send('POST', '/v1/collections/plain/vectors?consistency=all', {
    body: { vectors: [{ id: 'all', embedding: [1] }] },
  });
  expect(JSON.stringify(all.body)).toContain('replicas_unavailable');
  await using another = await cluster.startGateway();
  expect(await another.send('GET', '/readyz')).toMatchObject({ status: 200 });
  await eventually(
    'the leader has declared the node down',
    async () => {
      const { liveness } = await newestTopology(cluster.addresses());
      return liveness.get(String(failing + 1))?.state === 'down';
    },
    { everyMs: 500 },
  );
  await eventually(
    'health has one problem for all this',
    async () => {
      expect((await healthOf(gateway)).problems).toMatchObject([{ code, node, cause }]);
      return true;
    },
    { everyMs: 500 },
  );
}

async function isBack(round: string): Promise<void> {
  await untilHealthy(gateway);
  await eventually('the node has all that it has missed', async () => {
    for (const table of ['orders', 'plain', round])
      expect(await gateway.sql(failing, `select from ${table} where id like '${round}%'`)).toHaveLength(20);
    return true;
  });
  await eventually(
    'the node writes its shards again',
    async () => (await write('orders', 'after')).join() === node,
  );
}

test('a read-only node counts as down until it is writable again', async () => {
  await alterSystem('set default_transaction_read_only = on');
  // Creating a collection must work even before the cluster has noticed that the node is read-only.
  expect(await create('early')).toMatchObject({ status: 201 });
  await othersTakeOver('readonly', { code: 'node_read_only', cause: 'read_only' });
  await followAdvice(gateway, { code: 'node_read_only', node }, ({ says }) =>
    alterSystem(`set ${says(/turn (\w+) off/)} = off`),
  );
  await isBack('readonly');
});

test('so does a database that is read-only for new sessions, and these sessions do not outlast that', async () => {
  await asSuper('alter database pgquorum set default_transaction_read_only = on');
  await asSuper(
    `select pg_terminate_backend(pid) from pg_stat_activity where application_name ~ '^pgquorum gateway'`,
  );
  await othersTakeOver('fordatabase', { code: 'node_read_only', cause: 'read_only' });
  await followAdvice(gateway, { code: 'node_read_only', node }, ({ says }) =>
    asSuper(`begin read write; alter database pgquorum set ${says(/turn (\w+) off/)} = off; commit`),
  );
  await isBack('fordatabase');
});

test('a node whose commits hang counts as down, and its sessions do not pile up', async () => {
  await alterSystem(`set synchronous_standby_names = 'gone'`);
  await othersTakeOver('hanging', { code: 'node_commits_hang', cause: 'commits_hang' });
  // Background loops give up after some seconds, and may retry. Wait for many such attempts, counting the heartbeats of
  // another node as a clock.
  const [{ since }] = (await gateway.sql(next(), 'select now()::text as since')) as [{ since: string }];
  await eventually('many attempts could have ended', async () => {
    const beats = await gateway.sql(next(), 'select from pgquorum.pulse where at > $1', [since]);
    return beats.length > (isLong ? 45 : 20);
  });
  // The loops of three nodes connect to it. Each loop may have one abandoned session and one new session: six in all.
  const piled = await asSuper(`select application_name, wait_event, count(*) from pg_stat_activity
    where wait_event in ('SyncRep', 'transactionid', 'tuple') group by 1, 2 having count(*) > 6`);
  expect(piled).toEqual([]);
  await followAdvice(gateway, { code: 'node_commits_hang', node }, async ({ says }) => {
    await asSuper(says(/alter system set synchronous_standby_names = ''/));
    await asSuper(says(/select pg_reload_conf\(\)/));
  });
  await isBack('hanging');
});

/** From now on, Postgres gets "no space left on device" when this table grows. */
async function fill(table: string, place: number): Promise<void> {
  const { superUrl: url, dataDir } = cluster.servers[place]!;
  await withConnection({ url }, { application: 'a test' }, async (client) => {
    // Truncate gives the table a new file, which no other session has opened yet.
    await client.query(`begin; truncate ${table}`);
    const { rows } = await client.query<{ path: string }>(`select pg_relation_filepath('${table}') as path`);
    rmSync(join(dataDir, rows[0]!.path));
    symlinkSync('/dev/full', join(dataDir, rows[0]!.path));
    await client.query('commit');
  });
}
const diskTest = 'pgquorum.disk_test';
const fullDevice = existsSync('/dev/full') ? 'available' : 'missing';
const withFullDevice = fullDevice === 'available' ? test : test.skip;

withFullDevice('a node whose disk is full counts as down until there is space again', async () => {
  await fill(diskTest, failing);
  await othersTakeOver('diskfull', { code: 'node_disk_full', cause: 'disk_full' });
  await followAdvice(gateway, { code: 'node_disk_full', node }, ({ says }) => {
    says(/free space/);
    return asSuper(`truncate ${diskTest}`);
  });
  await isBack('diskfull');
  await eventually(
    'the space for the test is given back',
    async () => (await asSuper(`select where pg_relation_size('${diskTest}') < 4000000`)).length === 1,
  );
});

withFullDevice('when all disks are full, a collection can still be dropped', async () => {
  for (const place of [0, 1, 2]) await fill(diskTest, place);
  await untilProblem(gateway, { code: 'no_writable_node', cause: 'disk_full' });
  await eventually(
    'no replicator takes part in decisions',
    async () => {
      await using store = new TopologyStore(cluster.addresses());
      return (await store.members()).every(({ isRunning }) => !isRunning);
    },
    { everyMs: 500 },
  );
  expect(await gateway.send('DELETE', '/v1/collections/plain')).toMatchObject({ status: 204 });
  for (const place of [0, 1, 2])
    expect(await asSuper(`select to_regclass('plain') as found`, place)).toEqual([{ found: null }]);
});
