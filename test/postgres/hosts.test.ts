/** A node's URL may list several hosts. The tests of this file follow one primary and its standby, in order. */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import type { Login } from '#core/writer/sql-port/greeting.ts';
import { logIn } from '#core/writer/sql-port/login.pg.ts';
import type { Route } from '#core/writer/sql-port/routes.pg.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import { createPool, withConnection } from '#core/postgres/connect.pg.ts';
import { findProgram, runProgram } from '#core/postgres/programs.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { portRole, testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { baseBackup } from '../identity/copies.ts';

const application = 'pgquorum test';
const portSql = 'select inet_server_port() as port';
const stack = new AsyncDisposableStack();
let primary: TestServer;
let standby: TestServer;

beforeAll(async () => {
  [primary, standby] = stack.use(await startServers({ count: 2 })).nodes as [TestServer, TestServer];
  await query({ url: primary.superUrl }, `create role ${portRole} login password 'sesame'`);
  await standby.stop('immediate');
  await baseBackup(primary, standby.dataDir, ['-R']);
  await standby.start();
});
afterAll(() => stack.disposeAsync());

/** Nothing listens there. */
const closed = { port: 1 };
const nodeAt = (...hosts: readonly { port: number }[]) => ({
  url: primary.url.replace(/@[^/]+/, `@${hosts.map(({ port }) => `127.0.0.1:${port}`).join(',')}`),
});
const portOf = async (client: pg.ClientBase | pg.Pool): Promise<number> =>
  (await client.query<{ port: number }>(portSql)).rows[0]!.port;

test('connections pass over hosts that refuse, hang or are standbys, and then go straight to the primary', async () => {
  await using silent = await FaultProxy.beforeUrl(primary.url);
  await using counted = await FaultProxy.beforeUrl(standby.url);
  silent.blackHole();
  const node = nodeAt(closed, silent, counted, primary);
  for (const options of [{}, { pipeline: true }, { replication: true }])
    expect(await withConnection(node, { application, ...options }, portOf)).toBe(primary.port);
  expect(await withConnection(nodeAt(standby), { application }, portOf)).toBe(standby.port);
  await eventually('a connection asks no other host', async () => {
    const before = counted.opened;
    await withConnection(node, { application }, portOf);
    return counted.opened === before;
  });
});

test('the error says why each host is not the primary, or that the login is refused', async () => {
  await expect(withConnection(nodeAt(standby, closed), { application }, portOf)).rejects.toThrow(
    'no primary answers (host 1: it is a standby; host 2: ECONNREFUSED)',
  );
  const wrong = { url: `${nodeAt(closed, primary).url}?password=wrong` };
  await expect(withConnection(wrong, { application }, portOf)).rejects.toThrow('28P01');
  const strict = { url: `${nodeAt(closed, primary).url}?sslmode=require` };
  await expect(withConnection(strict, { application }, portOf)).rejects.toThrow(
    'host 2: it does not offer TLS',
  );
});

test('pg_dump reads the primary', async () => {
  await query(primary, `create unlogged table here as select 'only on the primary' as text`);
  const program = await findProgram('pg_dump', { pgBin: (await testInstallation(18)).folder, major: 18 });
  const dump = await runProgram(program, { server: nodeAt(standby, primary), args: ['--table=here'] });
  expect(String(dump)).toContain('only on the primary');
});

test('when the primary falls silent and its standby is promoted, a pool leaves the old connections', async () => {
  await using link = await FaultProxy.beforeUrl(primary.url);
  const pool = stack.adopt(createPool(nodeAt(link, standby), { application, max: 2 }), (it) => it.end());
  const old = await pool.connect();
  expect(await portOf(old)).toBe(primary.port);
  link.blackHole();
  const hanging = portOf(old)
    .catch((cause: unknown) => cause)
    .finally(() => old.release(true));
  await query(
    { url: primary.superUrl.replace(`:${primary.port}/`, `:${standby.port}/`) },
    'select pg_promote()',
  );
  expect(await eventually('the pool finds the new primary', () => portOf(pool))).toBe(standby.port);
  expect(isConnectionError(await hanging)).toBe(true);
});

test('a primary that has become a standby gets no session, from the driver or from the SQL port', async () => {
  const promoted = standby;
  const ofDriver = nodeAt(primary, promoted);
  // Each URL has its own memory.
  const address = nodeAt(primary, promoted, closed);
  const route = {
    node: { name: 'n1', address },
    epoch: 1,
    confirm: () => Promise.resolve(),
  } as unknown as Route;
  const login = { parameters: new Map([['user', portRole]]), password: 'sesame' } as unknown as Login;
  const portsOfSessions = async (): Promise<unknown[]> => {
    const socket = await logIn(route, login, new AbortController().signal);
    const { remotePort } = socket;
    socket.destroy();
    return [await withConnection(ofDriver, { application }, portOf), remotePort];
  };
  await promoted.stop();
  expect(await portsOfSessions()).toEqual([primary.port, primary.port]);
  writeFileSync(join(primary.dataDir, 'standby.signal'), '');
  await Promise.all([primary.restart(), promoted.start()]);
  expect(await portsOfSessions()).toEqual([promoted.port, promoted.port]);
});
