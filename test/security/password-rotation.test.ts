/** The passwords of the nodes change while the programs run, as docs/operating/security.md describes. */
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { Node } from '#core/nodes/index.pg.ts';
import { Logins } from '#core/health/logins.pg.ts';
import { loadSettings } from '#testing/settings.ts';
import { passwordOf, withPassword } from '#core/platform/config/url-password.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { followPasswords } from '#core/postgres/passwords.ts';
import { findProgram, runProgram } from '#core/postgres/programs.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { pgBin } from '../features/backup/taking.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { SecretFolder } from './secret-folder.ts';

let cluster: Cluster;
let files: SecretFolder;
/** The password of each node. */
const current: string[] = [];

const asSuper = <R extends object>(place: number, sql: string) =>
  query<R>({ url: cluster.nodes[place]!.superUrl }, sql);

async function alterRole(place: number, password: string): Promise<void> {
  await asSuper(place, `set scram_iterations = 1; alter role pgquorum password '${password}'`);
  current[place] = password;
}

const lineOf = (place: number, password: string): string =>
  `127.0.0.1:${cluster.servers[place]!.port}:*:pgquorum:${password}\n`;

/** n1 and n2 have their passwords in a password file, and n3 has it in a file of its own. */
const provide = (...passwords: readonly (readonly string[])[]): void =>
  files.update({
    pgpass: [0, 1].flatMap((place) => passwords[place]!.map((password) => lineOf(place, password))).join(''),
    'n3.password': passwords[2]!.at(-1)!,
  });

const bare = (place: number): string => withPassword(cluster.nodes[place]!.url, '');
const withFile = (place: number): string => `${bare(place)}?passfile=${join(files.path, 'pgpass')}`;
const logIn = (url: string): Promise<unknown> =>
  withConnection({ url }, { application: 'test' }, (client) => client.query('select'));

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    collections: ['docs'],
    started: 'nodes',
    tuning: { loginCheckMs: 500 },
  });
  files = new SecretFolder(cluster.folder, {});
  for (const place of cluster.places) await alterRole(place, `first-${place}`);
  provide(...current.map((password) => [password]));
  const nodes = cluster.addresses().map((node, at) => ({ ...node, url: at < 2 ? withFile(at) : bare(at) }));
  const env = { PGQUORUM_NODES: JSON.stringify(nodes), PGQUORUM_SECRETS_DIR: files.path };
  await Promise.all([
    cluster.replicator.start({ ...env, PGQUORUM_METRICS_PORT: '0' }),
    cluster.gateways[0]!.start(env),
  ]);
  await cluster.healthy();
});

afterAll(() => cluster[Symbol.asyncDispose]());

const rowsWith = (id: string): object => ({ vectors: [{ id, embedding: [1, 2, 3] }] });

const reloads = (): number[] =>
  [cluster.replicator, cluster.gateways[0]!].map(({ log }) => log.split('reloaded the secrets').length);

test('the topology has no password', async () => {
  const stored = JSON.stringify(await asSuper(0, 'select value from pgquorum.topology_part'));
  expect(stored).toContain('postgres://pgquorum:***@');
  expect(stored).not.toContain(passwordOf(cluster.nodes[0]!.url));
});

test('every node gets a new password under load, and no request or login fails', async () => {
  const { gateway } = cluster;
  const failures: unknown[] = [];
  const counts = { requests: 0, logins: 0 };
  let isOver = false;
  const request = async (id: string): Promise<void> => {
    const body = { embedding: [1, 2, 3] };
    for (const answer of [
      await gateway.send('POST', '/v1/collections/docs/vectors?timeoutMs=60000', { body: rowsWith(id) }),
      await gateway.send('POST', '/v1/collections/docs/search?timeoutMs=60000', { body }),
      await gateway.send('GET', '/readyz'),
    ])
      if (answer.status >= 300) failures.push(answer.body);
    counts.requests += 3;
  };
  // Requests mostly find open connections. These logins also meet the moment of the change.
  const newLogins = async (): Promise<void> => {
    for (const place of [0, 1]) await logIn(withFile(place)).catch((cause: unknown) => failures.push(cause));
    counts.logins += 2;
  };
  const repeat = async (work: () => Promise<void>): Promise<void> => {
    while (!isOver) await work();
  };
  const load = Promise.all([newLogins, ...['a', 'b'].map((id) => () => request(id))].map(repeat));
  const loadGoesOn = (): Promise<unknown> => {
    const { requests, logins } = counts;
    return eventually(
      'the load goes on',
      () => counts.requests > requests + 20 && counts.logins > logins + 4,
    );
  };
  const change = async (...passwords: string[][]): Promise<void> => {
    const before = reloads();
    provide(...passwords);
    await eventually('the programs have read it', () => reloads().every((count, at) => count > before[at]!));
  };
  try {
    await change(['first-0', 'second-0'], ['second-1'], ['second-2']);
    await loadGoesOn();
    for (const place of cluster.places) await alterRole(place, `second-${place}`);
    await loadGoesOn();
    provide(...current.map((password) => [password]));
    await loadGoesOn();
  } finally {
    isOver = true;
    await load;
  }
  expect(failures).toEqual([]);

  // No old session may be needed, also not for replication.
  const end = `select pg_terminate_backend(pid) from pg_stat_activity where usename = 'pgquorum'`;
  for (const place of cluster.places) await asSuper(place, end);
  await cluster.insist('POST', '/v1/collections/docs/vectors?consistency=one', rowsWith('last'));
  for (const place of cluster.places)
    await eventually(
      'the row arrives',
      async () => (await asSuper(place, `select from docs where id = 'last'`))[0],
    );
  await cluster.healthy();
});

test('a process that cannot log in says so while its open connections work', async () => {
  const { gateway } = cluster;
  const port = /"port":(\d+).*metrics are served/.exec(cluster.replicator.log)![1];
  const readiness = async (): Promise<unknown[]> => {
    const ofReplicator = await fetch(`http://127.0.0.1:${port}/readyz`);
    const { status, body } = await gateway.send('GET', '/readyz');
    return [status, JSON.stringify(body), ofReplicator.status, await ofReplicator.text()];
  };
  const until = (...expected: unknown[]): Promise<unknown> =>
    eventually('readiness changes', async () => {
      expect(await readiness()).toEqual(expected);
      return true;
    });
  const has = (text: string): unknown => expect.stringContaining(text);
  const known = current.map((password) => [password]);
  await alterRole(0, 'unknown-0');
  await followAdvice(gateway, { code: 'login_failed', node: 'n1' }, async ({ why }) => {
    expect(why).toContain('password authentication failed');
    await until(200, has('cannot log in to 1 of 3 nodes'), 200, has('"failedLogins":["n1"]'));
    for (const place of [1, 2]) await alterRole(place, `unknown-${place}`);
    await until(503, has('cannot log in to 3 of 3 nodes'), 503, has('"failedLogins":["n1","n2","n3"]'));
    provide(...known.map((passwords, place) => [...passwords, `unknown-${place}`]));
  });
  await until(200, '{"status":"ready"}', 200, expect.not.stringContaining('failedLogins'));
});

test('a failed trial login no longer counts when other work has logged in since', async () => {
  const url = `${withFile(0)}&application_name=trial`;
  const nodes = [{ name: 'n1', address: { url } }] as Node[];
  const logins = new Logins(0);
  provide(['wrong'], [current[1]!], [current[2]!]);
  await eventually('the trial fails', async () => (await logins.failures(nodes)).has('n1'));
  provide(...current.map((password) => [password]));
  await logIn(url);
  expect(await logins.failures(nodes)).toEqual(new Map());
});

test('pg_dump gets the password that the server accepts now', async () => {
  const server = { url: `${withFile(0)}&application_name=own` };
  await logIn(server.url);
  provide([current[0]!, 'for-the-dump'], [current[1]!], [current[2]!]);
  await alterRole(0, 'for-the-dump');
  const program = await findProgram('pg_dump', { pgBin, major: 18 });
  expect(String(await runProgram(program, { server, args: ['--schema-only', '-t', 'docs'] }))).toContain(
    'docs',
  );
});

test('a command gives the password: one run serves all logins, and a refusal causes another', async () => {
  await Promise.all([cluster.replicator.stop(), cluster.gateways[0]!.stop()]);
  const token = join(cluster.folder, 'token');
  const runs = join(cluster.folder, 'runs');
  const command = `echo "$PGHOST $PGPORT $PGUSER" >> ${runs}; cat ${token} 2> /dev/null`;
  using _command = followPasswords(loadSettings({ PGQUORUM_PASSWORD_COMMAND: command }));
  await expect(logIn(bare(0))).rejects.toThrow('PGQUORUM_PASSWORD_COMMAND has ended with status 1');

  writeFileSync(token, `${current[1]}\n`);
  writeFileSync(runs, '');
  await Promise.all([logIn(bare(1)), logIn(bare(1)), logIn(bare(1))]);
  await logIn(bare(1));
  expect(readFileSync(runs, 'utf8')).toBe(`127.0.0.1 ${cluster.servers[1]!.port} pgquorum\n`);

  writeFileSync(token, 'next-token');
  await alterRole(1, 'next-token');
  await eventually('the new token is used', () => logIn(bare(1)));
});
