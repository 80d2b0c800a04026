/**
 * Preflight on real servers. It must find what is missing, and the statement that it suggests must solve the problem.
 */
import { execFile } from 'node:child_process';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import pg from 'pg';
import { projectRoot } from '#core/platform/config/project-root.ts';
import type { Finding } from '#core/membership/preflight/facts.ts';
import { preflight } from '#core/membership/preflight/preflight.pg.ts';
import type { PreflightReport } from '#core/membership/preflight/preflight.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { startServers, type TestServer, type TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { pgbouncerPath, startPgBouncer } from '#testing/pgbouncer.ts';
import { PoolingProxy } from './preflight/pooling-proxy.ts';

const look = (
  nodes: readonly Pick<TestNode, 'name' | 'url'>[],
  cluster = 'fly',
  log: 'wal' | 'kafka' = 'wal',
) =>
  preflight({
    nodes: nodes.map(({ name, url }) => ({ name, url, zone: 'z', weight: 1 })),
    cluster,
    log,
    clockDriftMaxMs: 10_000,
    connectionsPerNode: 16,
    openTransactionsMax: 24,
  });

const checks = ({ findings }: PreflightReport): string[] =>
  [...new Set(findings.map(({ check }) => check))].toSorted();

async function asSuper(node: TestNode, statements: readonly string[]): Promise<void> {
  const client = new pg.Client(node.superUrl);
  await client.connect();
  try {
    for (const statement of statements) await client.query(statement);
  } finally {
    await client.end();
  }
}

/** Runs exactly the statements in the findings. */
async function applyFixes(nodes: readonly TestServer[], findings: readonly Finding[]): Promise<void> {
  for (const node of nodes) {
    const repairs = findings.flatMap((found) =>
      found.node === node.name && found.fix !== null ? [found.fix] : [],
    );
    await asSuper(
      node,
      repairs.flatMap(({ statements }) => statements),
    );
    if (repairs.some(({ restart }) => restart)) await node.restart();
  }
}

test('a server that lacks everything is told so, and the statements that come with it make it a node', async () => {
  await using servers = await startServers({
    originPrivileges: false,
    count: 2,
    settings: {
      wal_level: 'replica',
      max_replication_slots: '0',
      max_wal_senders: '0',
      max_prepared_transactions: '0',
      max_parallel_maintenance_workers: '0',
      max_worker_processes: '2',
      max_slot_wal_keep_size: '-1',
      max_connections: '20',
      full_page_writes: 'off',
      synchronous_commit: 'off',
      default_transaction_read_only: 'on',
      statement_timeout: '60000',
      idle_session_timeout: '60000',
      idle_replication_slot_timeout: '60',
    },
  });
  const [poor] = servers.nodes;
  await asSuper(poor!, [
    'set default_transaction_read_only = off',
    'drop extension vector',
    'alter role pgquorum noreplication connection limit 9',
    'alter database pgquorum owner to postgres',
    'alter role pgquorum in database pgquorum set transaction_timeout = 60000',
    'revoke create on schema public from public',
  ]);
  const before = await look(servers.nodes);
  expect(before.ok).toBe(false);
  expect(before.nodes.map(({ reached, initialized }) => [reached, initialized])).toEqual([
    [true, false],
    [true, false],
  ]);
  const poors = before.findings.filter(({ node }) => node === 'n1');
  expect(poors.map(({ check }) => check).toSorted()).toEqual([
    'connection_limit',
    'create_in_database',
    'create_in_public',
    'default_transaction_read_only',
    'disk',
    'fsync',
    'full_page_writes',
    'idle_replication_slot_timeout',
    'idle_session_timeout',
    'max_connections',
    'max_parallel_maintenance_workers',
    'max_prepared_transactions',
    'max_replication_slots',
    'max_slot_wal_keep_size',
    'max_wal_senders',
    'max_worker_processes',
    'pgvector',
    'replication_connection',
    'replication_origins',
    'replication_role',
    'session_replication_role',
    'statement_timeout',
    'synchronous_commit',
    'transaction_timeout',
    'wal_level',
  ]);
  for (const { seen, why } of before.findings)
    expect([seen, why].every((said) => said.length > 10)).toBe(true);
  await applyFixes(servers.nodes, before.findings);
  // The disk of this machine may really be full, so this finding is ignored.
  const after = (await look(servers.nodes)).findings.filter(
    ({ check, severity }) => check !== 'disk' || severity === 'advice',
  );
  expect(after).toEqual([]);
  await using cluster = await startCluster({
    nodes: servers.nodes,
    name: 'fly',
    collections: ['docs'],
    started: 'nodes',
  });
  expect(cluster.numbered).toHaveLength(2);
});

test('a cluster that runs has no findings, and what happens to its tables is found and corrected', async () => {
  await using servers = await startServers({ count: 2, fsync: true, originPrivileges: true });
  await using cluster = await startCluster({
    nodes: servers.nodes,
    name: 'fly',
    collections: ['docs', 'more'],
    started: 'nodes',
  });
  const known = new Set(['disk']);
  const findings = async (): Promise<Finding[]> =>
    (await look(servers.nodes)).findings.filter(({ check }) => !known.has(check));
  expect(await findings()).toEqual([]);
  await asSuper(servers.nodes[1]!, [
    'alter table docs replica identity nothing',
    'alter table more replica identity full',
    'alter table more owner to postgres',
    'alter table pgquorum.conflict owner to postgres',
    'alter function pgquorum.key_hash(text) owner to postgres',
    'alter role pgquorum superuser',
  ]);
  // A superuser has the privileges of every owner.
  expect((await findings()).map(({ check, severity, node }) => [check, severity, node])).toEqual([
    ['replica_identity', 'error', 'n2'],
    ['superuser', 'warning', 'n2'],
    ['replica_identity', 'warning', 'n2'],
  ]);
  await applyFixes(servers.nodes, await findings());
  const owned = await findings();
  expect(owned.map(({ check, severity }) => [check, severity])).toEqual([
    ['ownership', 'error'],
    ['ownership', 'error'],
  ]);
  await applyFixes(servers.nodes, owned);
  expect(await findings()).toEqual([]);
  await cluster.query(1, `insert into docs values ('k', '[1,2,3]')`);
});

test('slots and senders that others use are missed, those of the cluster are not', async () => {
  await using servers = await startServers({ count: 2, settings: { max_replication_slots: '2' } });
  await using cluster = await startCluster({ nodes: servers.nodes, name: 'fly', started: 'nodes' });
  const slots = async (name = 'fly'): Promise<string[]> =>
    (await look(servers.nodes, name)).findings.flatMap(({ check, seen }) =>
      check === 'max_replication_slots' ? [seen] : [],
    );
  await cluster.query(0, `select pg_create_logical_replication_slot('a_users', 'pgoutput')`);
  expect(await slots()).toEqual([
    '2 replication slots: 0 left for the archive of backups, which needs 2',
    '2 replication slots: 1 left for the archive of backups, which needs 2',
  ]);
  expect(await slots('other')).toEqual([
    '2 replication slots: others use 2, 0 are left, and pgquorum needs 1',
    '2 replication slots: 0 left for the archive of backups, which needs 2',
  ]);
  expect(checks(await look(servers.nodes, 'other'))).toContain('identity');
  await cluster.query(0, `select pg_drop_replication_slot('a_users')`);
});

test('an unreachable node, a wrong password and a database that is listed twice are separate findings', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const [first, second] = fresh.nodes;
  const change = (node: TestNode, name: string, how: (url: URL) => void) => {
    const url = new URL(node.url);
    how(url);
    return { name, url: url.href };
  };
  const { ok, findings } = await look([
    { name: 'good', url: first!.url },
    { name: 'twice', url: first!.url },
    change(second!, 'closed', (url) => void (url.port = '1')),
    change(second!, 'stranger', (url) => void (url.password = 'wrong')),
    change(second!, 'nowhere', (url) => void (url.pathname = '/no_such_database')),
  ]);
  expect(ok).toBe(false);
  const said = findings.filter(({ check }) => ['connection', 'same_database'].includes(check));
  expect(said.map(({ node, check }) => [node, check])).toEqual([
    ['closed', 'connection'],
    ['stranger', 'connection'],
    ['nowhere', 'connection'],
    ['twice', 'same_database'],
  ]);
  expect(said[0]!.seen).toBe('no connection (ECONNREFUSED)');
  expect(said[1]!.why).toContain('password');
  expect(said[2]!.why).toContain('no such database');
  expect(JSON.stringify(findings)).not.toContain(new URL(first!.url).password);
});

test('a database with another locale is found', async () => {
  await using servers = await startServers({ major: [16] });
  const server = servers.nodes[0]!;
  await asSuper(server, [`create database plain template template0 encoding 'UTF8' locale 'C'`]);
  const url = Object.assign(new URL(server.url), { pathname: '/plain' }).href;
  const { findings } = await look([server, { name: 'plain', url }]);
  expect(findings.filter(({ check }) => check === 'locale')).toMatchObject([
    { node: 'plain', severity: 'warning', seen: `the locale is C, but node ${server.name} has C.UTF-8` },
  ]);
});

test('a pooler in transaction mode is seen, by what the protocol shows', async () => {
  await using fresh = await freshNodes({ count: 1 });
  for (const refusesOptions of [false, true]) {
    await using proxy = await PoolingProxy.start(fresh.nodes[0]!.url, { refusesOptions });
    const { findings } = await look([{ name: 'n1', url: proxy.url }]);
    const found = findings.filter(({ check }) => ['pooler', 'replication_connection'].includes(check));
    expect(found.map(({ check, severity }) => [check, severity])).toEqual([
      ['pooler', 'error'],
      ['replication_connection', 'error'],
    ]);
    expect(found[0]!.seen).toContain('transaction');
  }
  expect(checks(await look(fresh.nodes))).not.toContain('pooler');
});

test('a proxy that drops the settings of sessions is an error', async () => {
  await using fresh = await freshNodes({ count: 1 });
  await using proxy = await PoolingProxy.start(`${fresh.nodes[0]!.url}?options=-csynchronous_commit%3Doff`);
  const { findings } = await look([{ name: 'n1', url: proxy.url }]);
  expect(findings.find(({ check }) => check === 'session_settings')).toMatchObject({
    severity: 'error',
    seen: expect.stringMatching(/application_name.*synchronous_commit/),
  });
  expect(checks(await look(fresh.nodes))).not.toContain('session_settings');
});

(pgbouncerPath === undefined ? test.skip : test)(
  `PgBouncer is seen in both modes${pgbouncerPath === undefined ? ' (left out: it is not installed)' : ''}`,
  async () => {
    await using fresh = await freshNodes({ count: 1 });
    for (const mode of ['transaction', 'session'] as const) {
      await using bouncer = await startPgBouncer(fresh.nodes[0]!.url, mode);
      const { findings } = await look([{ name: 'n1', url: bouncer.url }]);
      expect(findings.find(({ check }) => check === 'pooler')).toMatchObject({
        severity: mode === 'transaction' ? 'error' : 'warning',
        seen: expect.stringContaining(mode),
      });
    }
  },
);

test('the route makes a job whose result is the report; so does gRPC', async () => {
  await using cluster = await startCluster({ count: 2 });
  const { gateway } = cluster;
  const answer = await gateway.send('POST', '/v1/preflight');
  expect(answer.status).toBe(202);
  const { job } = answer.body as { job: { id: string; state: string; progress: object } };
  expect(job).toEqual({ id: job.id, state: 'waiting', progress: { done: 0, total: null, unit: 'nodes' } });
  const done = await eventually('it is done', async () => {
    const { body } = await gateway.send('GET', `/v1/jobs/${job.id}`);
    return (body as { state: string }).state === 'done' ? (body as { result: PreflightReport }) : null;
  });
  expect(done.result.nodes.map(({ name, reached, initialized }) => [name, reached, initialized])).toEqual([
    ['n1', true, true],
    ['n2', true, true],
  ]);
  expect(checks(done.result)).toContain('fsync');
  using client = new GrpcClient(gateway.gateway.grpcPort);
  expect(await client.call('Cluster', 'Preflight', {})).toMatchObject({ kind: 'preflight' });
  expect((await gateway.send('POST', '/v1/preflight', { body: { nodes: [] } })).body).toMatchObject({
    code: 'unknown_field',
  });
});

test('pgquorum doctor prints the findings with their statements, and fails while there are errors', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const nodes = fresh.nodes.map(({ name, url, zone }) => ({ name, url, zone }));
  const run = (...args: string[]): Promise<{ code: number; out: string }> =>
    new Promise((resolve) => {
      execFile(
        process.execPath,
        [join(projectRoot, 'dist/apps/cli/src/main.js'), 'doctor', ...args],
        { cwd: tmpdir(), env: { PATH: process.env['PATH'], PGQUORUM_NODES: JSON.stringify(nodes) } },
        (error, out) => resolve({ code: error === null ? 0 : Number(error.code), out }),
      );
    });
  // Test nodes have fsync disabled.
  const text = await run();
  expect(text.code).toBe(1);
  expect(text.out).toContain(`ERROR n1 fsync: fsync is off`);
  expect(text.out).toContain(`superuser> alter system set fsync = 'on';`);
  const json = await run('--json');
  expect(json.code).toBe(1);
  expect((JSON.parse(json.out) as PreflightReport).findings.map(({ check }) => check)).toContain('fsync');
  expect((await run('--odd')).code).toBe(2);
});
