/** Setting up three servers with the settings of a new installation takes one `pgquorum init`, and one restart each. */
import { mkdtempSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import type { PreflightReport } from '#core/membership/index.ts';
import { withDatabase } from '#local-cluster/database.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { psql, runScripts } from './administrator.ts';
import { jsonOfCli, runCli, startCli } from './run.ts';

const defaults = {
  wal_level: 'replica',
  max_connections: '100',
  max_prepared_transactions: '0',
  max_replication_slots: '10',
  max_slot_wal_keep_size: '-1',
  max_wal_senders: '10',
  track_commit_timestamp: 'off',
};

/** The first server is in use: it has a table of an application, and others have taken most of its slots. */
async function newServers() {
  await using stack = new AsyncDisposableStack();
  const options = { fsync: true, originPrivileges: false };
  const old = stack.use(await startServers({ ...options, major: [16], settings: defaults }));
  const settings = { ...defaults, max_active_replication_origins: '10' };
  const recent = stack.use(await startServers({ ...options, major: [18, 18], settings }));
  const servers = [...old.nodes, ...recent.nodes];
  await psql(
    servers[0]!,
    `create role app; create database shop owner app;
    select pg_create_physical_replication_slot('other_' || n) from generate_series(1, 9) n;
    \\connect shop
    create extension vector; set role app; create table items (id int primary key, embedding vector(3));`,
  );
  const urls = servers.map(({ port }) => `postgres://mover:own-secret@127.0.0.1:${port}/shop`);
  const cwd = mkdtempSync(join(old.folder, 'init-'));
  // Only a password file has the password for the last server.
  writeFileSync(join(cwd, 'passwords'), `*:${servers[2]!.port}:*:mover:own-secret\n`);
  const given = urls.with(2, urls[2]!.replace(':own-secret', ''));
  const env = {
    PGPASSFILE: join(cwd, 'passwords'),
    PGQUORUM_PG_BIN: (await testInstallation(18)).folder,
    PGQUORUM_HTTP_PORT: '0',
    PGQUORUM_GRPC_PORT: '0',
  };
  const place = { cwd, env };
  const args = ['init', ...given.flatMap((url, at) => ['--node', `${'abc'[at]}=${url}`])];
  const kept = stack.move();
  return { servers, urls, place, args, [Symbol.asyncDispose]: () => kept.disposeAsync() };
}

type Setting = Awaited<ReturnType<typeof newServers>>;

function expectOneScreenAndOneFileEach(printed: string, { place: { cwd } }: Setting): void {
  expect(printed.split('\n').length).toBeLessThanOrEqual(24);
  expect(printed).toContain('can back up servers up to Postgres 18');
  expect(printed).toMatch(/After these steps: pgquorum doctor && pgquorum up\n$/);
  const files = readdirSync(cwd).filter((file) => file.startsWith('pgquorum'));
  expect(files).toEqual(['pgquorum-a.sql', 'pgquorum-b.sql', 'pgquorum-c.sql', 'pgquorum.yaml']);
  for (const file of files) expect(statSync(join(cwd, file)).mode & 0o777).toBe(0o600);
  expect(printed + readFileSync(join(cwd, files[0]!), 'utf8')).not.toContain('own-secret');
}

async function expectWorkingAfterOneRestart({ servers, urls, place }: Setting): Promise<void> {
  await Promise.all(servers.map((server) => server.restart()));
  const { findings } = await jsonOfCli<PreflightReport>(['doctor'], place);
  const left = findings.filter(({ check }) => !['disk', 'versions', 'clock'].includes(check));
  expect(left).toEqual([]);
  const up = startCli(['up'], place);
  try {
    const hasEnded = (): boolean => up.child.exitCode !== null;
    await eventually(
      'up is ready',
      () => hasEnded() || up.printed.stdout.includes('pgquorum ready'),
      longWait,
    );
    expect(up.printed).toMatchObject({ stdout: expect.stringContaining('pgquorum ready') });
    await jsonOfCli(['collections', 'create', 'docs', '--dimension', '3'], place);
    for (const [at, url] of urls.entries())
      await query({ url }, `insert into docs (id, embedding) values ($1, '[1,2,3]')`, [`row ${at}`]);
    for (const url of urls)
      await eventually(
        'the node has all rows',
        async () => (await query({ url }, 'select from docs')).length === 3,
      );
  } finally {
    up.child.kill('SIGTERM');
    await up.ended;
  }
}

test('an administrator runs the script of each server, which asks for one restart', async () => {
  await using setting = await newServers();
  const { code, stdout, stderr } = await runCli(setting.args, setting.place);
  expect({ code, stderr }).toEqual({ code: 1, stderr: '' });
  expectOneScreenAndOneFileEach(stdout, setting);
  const said = await runScripts(stdout, setting.place.cwd, setting.servers);
  expect(said).toEqual(setting.servers.map(() => 'Restart this server.\n'));
  await expectWorkingAfterOneRestart(setting);
  const again = await runScripts(stdout, setting.place.cwd, setting.servers);
  expect(again.slice(1)).toEqual(['This server needs no restart.\n', 'This server needs no restart.\n']);
});

test('with the URLs of administrators, init runs the scripts, names the restarts, and keeps no password', async () => {
  await using setting = await newServers();
  const { servers, place } = setting;
  const adminUrl = ({ superUrl }: TestServer): string => withDatabase(superUrl, 'postgres');
  const inFile = join(place.cwd, 'admin.url');
  writeFileSync(inFile, adminUrl(servers[0]!));
  const admins = [`@${inFile}`, ...servers.slice(1).map(adminUrl)].flatMap((url) => ['--admin', url]);
  const { code, stdout, stderr } = await runCli([...setting.args, ...admins], place);
  expect({ code, stderr }).toEqual({ code: 1, stderr: '' });
  expectOneScreenAndOneFileEach(stdout, setting);
  const named = servers.map(({ port }, at) => `  ${'abc'[at]} (127.0.0.1:${port})\n`).join('');
  expect(stdout).toContain(`\nRestart these servers, once:\n${named}\n`);
  expect(stdout).not.toContain('psql');
  await expectWorkingAfterOneRestart(setting);
  const written = readdirSync(place.cwd, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile() && entry.name !== 'admin.url')
    .map(({ parentPath, name }) => readFileSync(join(parentPath, name), 'utf8'));
  for (const { superUrl } of servers)
    expect([stdout, ...written].join()).not.toContain(new URL(superUrl).password);
});
