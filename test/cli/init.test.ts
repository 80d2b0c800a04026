/** `pgquorum init` on servers with the settings of a new installation. Its SQL runs in psql, as it is printed. */
import { existsSync, mkdtempSync, readFileSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { stripVTControlCharacters } from 'node:util';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { loadSettings } from '#core/platform/config/settings.ts';
import { withClient } from '#embedded/database.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { psql, scriptsIn } from './administrator.ts';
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
  expect(refused).toMatchObject({ code: 1, stdout: expect.stringContaining('Then restart the server') });
  expect(refused.stdout).not.toContain('secret');
  expect(existsSync(fileIn(cwd))).toBe(false);
  for (const [at, server] of [first, second].entries()) {
    await psql(server, scriptsIn(refused.stdout)[at]!);
    await server.restart();
  }

  const done = await runCli(args, { cwd });
  expect(done).toMatchObject({ code: 0, stdout: expect.stringMatching(/Next: pgquorum up\n$/) });
  expect(statSync(fileIn(cwd)).mode & 0o777).toBe(0o600);
  expect(nodesIn(cwd)).toMatchObject([
    { name: 'a', url: urls[0], zone: 'default' },
    { name: 'b', url: urls[1], zone: 'asia' },
  ]);
  // Applications on the server may rely on statement_timeout, so init only warns, and no script removes the setting.
  expect(done.stdout).toContain('warning: statement_timeout is');
  expect(scriptsIn(done.stdout)).toEqual([expect.not.stringContaining('statement_timeout')]);
  await psql(first, scriptsIn(done.stdout)[0]!);
  await withClient(urls[0]!, (client) => client.query('alter table items add note text'));
  expect(await runCli(['doctor'], { cwd })).toMatchObject({ code: 0 });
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
  const { code, stdout } = await runCli(['init', ...nodes.flatMap((node) => ['--node', node])], {
    cwd: newFolder(),
  });
  expect(stdout).toMatch(/asks for a password, and the address has none[^]*ECONNREFUSED/);
  expect([code, scriptsIn(stdout)]).toEqual([1, []]);
});

test('in a terminal it asks for the databases, makes up a password, and checks again', async () => {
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
  ] as const;
  for (const [question, answer] of answers) {
    await appears(question);
    init.child.stdin.write(`${answer}\r`);
  }
  await appears('Check again');
  await psql(server, scriptsIn(screen())[0]!);
  init.child.stdin.write('\r');
  expect(await init.ended).toMatchObject({ code: 0 });
  expect(nodesIn(cwd)).toMatchObject([
    { name: 'berlin', zone: 'default', url: expect.stringMatching(/^postgres:\/\/asked:\w{36}@127/) },
  ]);
});
