/** `pgquorum init` on servers with the settings of a new installation. Its scripts run in psql, as it says. */
import { existsSync, mkdtempSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { stripVTControlCharacters } from 'node:util';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { loadSettings } from '#testing/settings.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { psql, runScripts } from './administrator.ts';
import { runCli, startCli } from './run.ts';

let servers: Servers;

beforeAll(async () => {
  const settings = { wal_level: 'replica', max_slot_wal_keep_size: '-1' };
  servers = await startServers({ major: [16, 18], fsync: true, settings, originPrivileges: false });
});
afterAll(async () => servers[Symbol.asyncDispose]());

const newFolder = (): string => mkdtempSync(join(servers.folder, 'init-'));
const fileIn = (cwd: string): string => join(cwd, 'pgquorum.yaml');
const nodesIn = (cwd: string) => loadSettings({}, readFileSync(fileIn(cwd), 'utf8')).nodes;

test('one script and one restart prepare a database of an application, and one that does not exist', async () => {
  const [first, second] = servers.nodes as [TestServer, TestServer];
  await psql(
    first,
    `create role app; create database shop owner app; revoke all on database shop from public;
    alter system set statement_timeout = '1h'; select pg_reload_conf();
    \\connect shop
    create extension vector; set role app; create table items (id int primary key, embedding vector(3));`,
  );
  const urls = servers.nodes.map(({ port }) => `postgres://mover:it%27s%20secret@127.0.0.1:${port}/shop`);
  const args = ['init', '--node', `a=${urls[0]}`, '--node', `b=${urls[1]}`, '--zone', 'b=asia'];
  const cwd = newFolder();
  const refused = await runCli(args, { cwd });
  expect(refused).toMatchObject({
    code: 1,
    stdout: expect.stringContaining('a is not ready: its role cannot log in'),
  });
  expect(refused.stdout).not.toContain('secret');
  expect(nodesIn(cwd)).toMatchObject([
    { name: 'a', url: urls[0], zone: 'default' },
    { name: 'b', url: urls[1], zone: 'asia' },
  ]);
  await runScripts(refused.stdout, cwd, servers.nodes);
  const early = await runCli(['init'], { cwd });
  expect(early).toMatchObject({
    code: 1,
    stdout: expect.stringMatching(/Restart these servers, once:\n {2}a .*\n {2}b /),
  });
  // Applications on the server may rely on statement_timeout, so init only warns, and no script removes the setting.
  expect(early.stdout).toContain('warning: statement_timeout is');
  expect(readFileSync(join(cwd, 'pgquorum-a.sql'), 'utf8')).not.toContain('statement_timeout');
  expect(await runScripts(early.stdout, cwd, servers.nodes)).toHaveLength(2);
  for (const server of [first, second]) await server.restart();

  const done = await runCli(args, { cwd });
  expect(done).toMatchObject({ code: 0, stdout: expect.stringMatching(/Next: pgquorum up\n$/) });
  expect(done.stdout).not.toMatch(/psql|Restart/);
  await withClient(urls[0]!, (client) => client.query('alter table items add note text'));
  expect(await runCli(['doctor'], { cwd })).toMatchObject({ code: 0 });
});

test('under CloudNativePG, the script, init and doctor print the same YAML, and nobody runs alter system', async () => {
  const settings = { wal_level: 'replica', cluster_name: 'shop-db', 'cnpg.config_sha256': '0f' };
  await using managed = await startServers({ count: 1, fsync: true, settings });
  const [server] = managed.nodes as [TestServer];
  const cwd = newFolder();
  const args = ['init', '--node', `a=postgres://mover:secret@127.0.0.1:${server.port}/shop`];
  const [said] = await runScripts((await runCli(args, { cwd })).stdout, cwd, [server]);
  const byInit = await runCli([...args, '--admin', server.superUrl], { cwd });
  for (const printed of [said, byInit.stdout, (await runCli(['doctor'], { cwd })).stdout]) {
    expect(printed).toContain(
      'cnpg.io shop-db):\nspec:\n  postgresql:\n    parameters:\n      wal_level: "logical"\nCloud',
    );
    expect(printed).not.toMatch(/alter system|Restart/);
  }
  expect(readFileSync(join(server.dataDir, 'postgresql.auto.conf'), 'utf8')).not.toContain('wal_level');
});

test('an administrator who cannot log in, or belongs to another server, is reported without the password', async () => {
  const { port } = servers.nodes[0]!;
  const cwd = newFolder();
  const asAdmin = (url: string) =>
    runCli(['init', '--node', `a=postgres://late:x@127.0.0.1:${port}/late`, '--admin', url], { cwd });
  const answers = [
    await asAdmin(`postgres://postgres:hush@127.0.0.1:${port}/postgres`),
    await asAdmin('postgres://postgres:hush@127.0.0.1:1/postgres'),
    await asAdmin('postgres:hush'),
  ];
  expect(answers).toMatchObject([
    { code: 1, stdout: expect.stringMatching(/pgquorum-a.sql has failed on a .*password/) },
    { code: 2, stderr: expect.stringContaining('hosts and ports of any node') },
    { code: 2, stderr: expect.stringContaining('--admin') },
  ]);
  expect(JSON.stringify(answers)).not.toContain('hush');
  expect(existsSync(fileIn(cwd))).toBe(false);
});

test('a script that init runs itself does not change the owner of a table', async () => {
  const { port, superUrl } = servers.nodes[1]!;
  await psql(
    { superUrl },
    'create database kept;\n\\connect kept\ncreate extension vector; create table t (e vector(3));',
  );
  const url = `postgres://keeper:x@127.0.0.1:${port}/kept`;
  const { stdout } = await runCli(['init', '--node', `a=${url}`, '--admin', superUrl], { cwd: newFolder() });
  expect(stdout).toContain('Ran pgquorum-a.sql');
  expect(await query({ url }, `select tableowner from pg_tables where tablename = 't'`)).toEqual([
    { tableowner: 'postgres' },
  ]);
});

test('a settings file is changed only with consent, and a superuser is not told to give up its rights', async () => {
  const cwd = newFolder();
  const before = '# ours\nPGQUORUM_HTTP_PORT: 9000\n';
  writeFileSync(fileIn(cwd), before);
  const args = ['init', '--node', `a=${servers.nodes[1]!.superUrl}`];
  expect(await runCli(args, { cwd })).toMatchObject({ code: 2, stderr: expect.stringContaining('--yes') });
  expect(readFileSync(fileIn(cwd), 'utf8')).toBe(before);
  const done = await runCli([...args, '--yes'], { cwd });
  expect(done).toMatchObject({ code: 0, stdout: expect.stringContaining('is a superuser') });
  expect(done.stdout).not.toContain('nosuperuser');
  const withoutPgDump = await runCli(args, { cwd, env: { PGQUORUM_PG_BIN: cwd } });
  expect(withoutPgDump).toMatchObject({ code: 0, stderr: expect.stringContaining('there is no pg_dump') });
  expect(readFileSync(fileIn(cwd), 'utf8')).toMatch(/^# ours\nPGQUORUM_HTTP_PORT: 9000\nPGQUORUM_NODES:/);
  expect(await runCli(['init'], { cwd: newFolder() })).toMatchObject({
    code: 2,
    stderr: expect.stringContaining('--node name=url'),
  });
});

test('an address without a password, and one where nothing listens, are explained', async () => {
  const nodes = [
    `a=postgres://mover@127.0.0.1:${servers.nodes[0]!.port}/shop`,
    'b=postgres://x:y@127.0.0.1:1/z',
  ];
  const cwd = newFolder();
  const { code, stdout } = await runCli(['init', ...nodes.flatMap((node) => ['--node', node])], { cwd });
  expect(stdout).toMatch(/asks for a password, and the address has none[^]*ECONNREFUSED/);
  expect([code, readdirSync(cwd)]).toEqual([1, []]);
});

test('in a terminal it asks for the databases, makes up a password, and runs the script', async () => {
  const server = servers.nodes[1]!;
  const cwd = newFolder();
  using init = startCli(['init'], { cwd, columns: 120 });
  const screen = (): string => stripVTControlCharacters(init.printed.stdout).replaceAll('\r', '');
  const appears = (question: string) => eventually(`it asks: ${question}`, () => screen().includes(question));
  const answers = [
    ['Address of database 1', `asked@127.0.0.1:${server.port}/asked`],
    ['Password of the role asked', ''],
    ['Name of the node', 'berlin'],
    ['Its zone', ''],
    ['Address of database 2', ''],
    ['Run the scripts now', ''],
    ['Administrator of 127.0.0.1', ''],
    ['Password of postgres', new URL(server.superUrl).password],
  ] as const;
  for (const [question, answer] of answers) {
    await appears(question);
    init.child.stdin.write(`${answer}\r`);
  }
  expect(await init.ended).toMatchObject({ code: 0 });
  expect(screen()).not.toContain(new URL(server.superUrl).password);
  expect(nodesIn(cwd)).toMatchObject([
    { name: 'berlin', zone: 'default', url: expect.stringMatching(/^postgres:\/\/asked:\w{36}@127/) },
  ]);
});
