/** Tests the fixtures on which all other integration tests depend. */
import { spawn } from 'node:child_process';
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { withClient } from '#local-cluster/database.pg.ts';
import { identify, isRunning } from '#local-cluster/process.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { startServers } from '#testing/servers.pg.ts';

interface Facts {
  major: number;
  role: string;
  super: boolean;
  vector: string;
  identity: string;
}

const facts = (url: string) =>
  withClient(url, async (client) => {
    const { rows } = await client.query<Facts>(
      `select current_setting('server_version_num')::int / 10000 as major, current_user as role, rolsuper as super,
              (select extversion from pg_catalog.pg_extension where extname = 'vector') as vector,
              (select system_identifier::text from pg_control_system()) as identity
         from pg_catalog.pg_roles where rolname = current_user`,
    );
    return rows[0]!;
  });

test('nodes of both majors run side by side, with a role that is no superuser', async () => {
  await using servers = await startServers({ major: [18, 16, 18] });
  const found = await Promise.all(servers.nodes.map((node) => facts(node.url)));
  expect(found.map((server) => server.major)).toEqual([18, 16, 18]);
  expect(found.map((server) => server.super)).toEqual([false, false, false]);
  expect(found.every((server) => server.vector.startsWith('0.8'))).toBe(true);
  expect(new Set(found.map((server) => server.identity)).size).toBe(3);
});

test('the role may use origins unless a test refuses that, and set the replication role only on request', async () => {
  const rightsWith = async (options: { readonly originPrivileges?: boolean }) => {
    await using servers = await startServers({ count: 1, ...options });
    const sql = `select has_function_privilege('pg_replication_origin_create(text)', 'execute') as origins,
      has_parameter_privilege('session_replication_role', 'set') as role`;
    return (await withClient(servers.nodes[0]!.url, (client) => client.query(sql))).rows;
  };
  expect(await rightsWith({})).toEqual([{ origins: true, role: false }]);
  expect(await rightsWith({ originPrivileges: true })).toEqual([{ origins: true, role: true }]);
  expect(await rightsWith({ originPrivileges: false })).toEqual([{ origins: false, role: false }]);
});

test('a node that was killed starts again with what was committed', async () => {
  await using servers = await startServers({ count: 1 });
  const [node] = servers.nodes;
  await withClient(node!.url, (client) => client.query('create table kept as select 1 as one'));
  await node!.kill9();
  await node!.start();
  await withClient(node!.url, async (client) =>
    expect((await client.query('select one from kept')).rows).toEqual([{ one: 1 }]),
  );
  await node!.restart();
  expect(node!.isRunning).toBe(true);
});

test('servers leave no folder behind', async () => {
  const servers = await startServers({ count: 1 });
  expect(existsSync(join(servers.folder, 'n1', 'log'))).toBe(true);
  await servers[Symbol.asyncDispose]();
  expect(existsSync(servers.folder)).toBe(false);
});

test('fresh nodes are separate databases that go, slots and prepared transactions included', async () => {
  let server = '';
  let cluster = '';
  {
    await using fresh = await freshNodes({ count: 2 });
    ({ cluster } = fresh);
    server = fresh.nodes[0]!.superUrl.replace(/[^/]+$/, 'postgres');
    expect(fresh.nodes.map((node) => node.name)).toEqual(['n1', 'n2']);
    await withClient(fresh.nodes[0]!.url, async (client) => {
      await client.query('create table only_here ()');
      await client.query(`select pg_create_logical_replication_slot($1, 'pgoutput')`, [
        `${fresh.cluster}_slot`,
      ]);
      await client.query(
        `begin; insert into only_here default values; prepare transaction 'left behind in ${fresh.cluster}'`,
      );
    });
    await withClient(fresh.nodes[1]!.url, async (client) =>
      expect((await client.query(`select to_regclass('only_here') as found`)).rows).toEqual([
        { found: null },
      ]),
    );
  }
  const left = await withClient(server, (client) =>
    client.query('select datname from pg_catalog.pg_database where datname like $1', [`${cluster}%`]),
  );
  expect(left.rows).toEqual([]);
});

test('a killed test process leaves no server behind', async () => {
  const script = `
    import { startServers } from ${JSON.stringify(join(import.meta.dirname, '../../libs/testing/servers.pg.ts'))};
    const servers = await startServers({ count: 1 });
    console.log(servers.nodes[0].dataDir);
    setInterval(() => {}, 1000);`;
  const child = spawn(process.execPath, ['--input-type=module', '-e', script], {
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  const dataDir = await new Promise<string>((resolve, reject) => {
    child.stdout.once('data', (chunk: Buffer) => resolve(chunk.toString().trim()));
    child.once('exit', (code) => reject(new Error(`the process ended with ${code}`)));
  });
  const postmaster = identify(Number(readFileSync(join(dataDir, 'postmaster.pid'), 'utf8').split('\n')[0]));
  expect(postmaster).toBeDefined();
  child.kill('SIGKILL');
  const deadline = Date.now() + 20_000;
  while ((isRunning(postmaster!) || existsSync(dataDir)) && Date.now() < deadline) await delay(20);
  expect(isRunning(postmaster!)).toBe(false);
  expect(existsSync(dataDir)).toBe(false);
});
