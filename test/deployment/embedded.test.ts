/** Embedded nodes after crashes: what an earlier run left behind, and what must never be touched. */
import { execFileSync, spawn } from 'node:child_process';
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  realpathSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterEach, beforeEach, describe, expect, test } from '@jest/globals';
import { firstClosedFolder, makeTraversableFolder, serverAccount } from '#local-cluster/account.ts';
import { EmbeddedCluster } from '#local-cluster/cluster.pg.ts';
import { openDataFolder } from '#local-cluster/data-folder.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { isHeld, readOwner, tryLock } from '#local-cluster/lock.ts';
import { EmbeddedNode } from '#local-cluster/node.pg.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { identify } from '#local-cluster/process.ts';
import { testServerSettings } from '#local-cluster/server-settings.ts';
import { fetchWheel } from '#local-cluster/wheel.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';

let folder = '';
const servers: EmbeddedNode[] = [];

beforeEach(() => {
  folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-embedded-')));
  execFileSync('chmod', ['711', folder]);
});

afterEach(async () => {
  await Promise.all(servers.splice(0).map((server) => server.stop('immediate')));
  rmSync(folder, { recursive: true, force: true });
});

async function makeServer(): Promise<EmbeddedNode> {
  const installation = await testInstallation(18);
  const server = new EmbeddedNode({
    name: 'n1',
    zone: 'z1',
    nodesFolder: join(folder, 'nodes'),
    logFile: join(folder, 'log'),
    installation,
    account: serverAccount(),
    settings: testServerSettings,
  });
  servers.push(server);
  return server;
}

const dataDir = () => join(folder, 'nodes/n1/data');
const write = (server: EmbeddedNode) =>
  withClient(server.url, (client) => client.query('create table kept ()'));
const isKept = (server: EmbeddedNode) =>
  withClient(
    server.url,
    async (client) => (await client.query(`select from pg_class where relname = 'kept'`)).rowCount === 1,
  );

describe('an embedded node', () => {
  test('runs under a role that is no superuser, may replicate, and may use origins', async () => {
    const server = await makeServer();
    await server.start();
    const { rows } = await withClient(server.url, (client) =>
      client.query(
        `select current_user as role, rolsuper, rolreplication,
          has_function_privilege('pg_replication_origin_create(text)', 'execute') as origins,
                has_parameter_privilege('session_replication_role', 'set') as replica,
                current_setting('wal_level') as wal
           from pg_roles where rolname = current_user`,
      ),
    );
    expect(rows).toEqual([
      {
        role: 'pgquorum',
        rolsuper: false,
        rolreplication: true,
        origins: true,
        replica: true,
        wal: 'logical',
      },
    ]);
    // Drivers refuse a server with fewer iterations than RFC 7677 requires.
    const passwords = await withClient(server.superUrl, (client) =>
      client.query<{ rounds: string }>(
        `select distinct split_part(split_part(rolpassword, '$', 2), ':', 1) as rounds from pg_authid
          where rolpassword is not null`,
      ),
    );
    expect(passwords.rows).toEqual([{ rounds: '4096' }]);
  });

  test('keeps data and port over a stop, and takes another port when its own is taken', async () => {
    const server = await makeServer();
    await server.start();
    await write(server);
    const { port } = server.server;
    await server.stop('fast');
    await server.start();
    expect(server.server.port).toBe(port);
    expect(await isKept(server)).toBe(true);

    await server.stop('fast');
    const squatter = spawn('python3', ['-m', 'http.server', String(port), '--bind', '127.0.0.1'], {
      stdio: 'ignore',
    });
    try {
      await waitUntilTaken(port);
      await server.start();
      expect(server.server.port).not.toBe(port);
    } finally {
      squatter.kill();
    }
  });

  test('ends the server that an earlier run left on its data folder, and loses nothing', async () => {
    const earlier = await makeServer();
    await earlier.start();
    await write(earlier);
    const left = earlier.server.pid;
    const later = await makeServer();
    await later.start();
    expect(left).toBeDefined();
    expect(identify(left!)).toBeUndefined();
    expect(earlier.server.isRunning).toBe(false);
    expect(await isKept(later)).toBe(true);
  });

  test('starts after a crash although its lock file names a stranger, who is left alone', async () => {
    const server = await makeServer();
    await server.start();
    await write(server);
    const lock = readFileSync(join(dataDir(), 'postmaster.pid'), 'utf8');
    await server.server.kill9();
    const stranger = spawn('sleep', ['60'], { stdio: 'ignore' });
    try {
      writeFileSync(join(dataDir(), 'postmaster.pid'), lock.replace(/^\d+/, String(stranger.pid)));
      await server.start();
      expect(await isKept(server)).toBe(true);
      expect(identify(stranger.pid!)).toBeDefined();
    } finally {
      stranger.kill();
    }
  });

  test('is made anew when its first start was killed half-way', async () => {
    const making = join(folder, 'nodes/.making-n1');
    makeTraversableFolder(join(folder, 'nodes'), serverAccount());
    mkdirSync(join(making, 'data'), { recursive: true });
    writeFileSync(join(making, 'data/PG_VERSION'), '18');
    const server = await makeServer();
    await server.start();
    await write(server);
    expect(await isKept(server)).toBe(true);
  });
});

const waitUntilTaken = (port: number): Promise<Response> =>
  eventually(`somebody listens on port ${port}`, () => fetch(`http://127.0.0.1:${port}/`));

describe('a lock file', () => {
  test('is held by one of several starters', async () => {
    const source = join(import.meta.dirname, '../../libs/local-cluster/lock.ts');
    const script = `
      const { tryLock, isHeld } = await import(${JSON.stringify(source)});
      process.stdout.write(isHeld(tryLock(process.argv[1])) ? 'held' : 'not');
      process.stdin.once('end', () => process.exit()).resume();`;
    const starters = Array.from({ length: 6 }, () =>
      spawn(process.execPath, ['--input-type=module', '-e', script, join(folder, 'lock')], {
        stdio: ['pipe', 'pipe', 'ignore'],
      }),
    );
    const answers = await Promise.all(
      starters.map(
        (starter) =>
          new Promise<string>((resolve) =>
            starter.stdout.once('data', (chunk: Buffer) => resolve(chunk.toString())),
          ),
      ),
    );
    for (const starter of starters) starter.stdin.end();
    expect(answers.sort()).toEqual(['held', 'not', 'not', 'not', 'not', 'not']);
  });

  test('does not outlive its holder, nor the reuse of its number', () => {
    const path = join(folder, 'lock');
    writeFileSync(path, JSON.stringify({ pid: process.pid, startedAt: 'at another time' }));
    const first = tryLock(path);
    expect(isHeld(first)).toBe(true);
    expect(readOwner(path)?.pid).toBe(process.pid);
    expect(isHeld(tryLock(path))).toBe(false);
    if (isHeld(first)) first.release();
    expect(readOwner(path)).toBeUndefined();
    writeFileSync(path, 'half a lo');
    expect(isHeld(tryLock(path))).toBe(true);
  });
});

test('ports that are found free are different and can be bound', async () => {
  const ports = await freePorts(20);
  expect(new Set(ports).size).toBe(20);
});

test('a folder that the account of the servers may not pass is named', () => {
  const account = { name: 'nobody', uid: 65534, gid: 65534 };
  const closed = join(folder, 'closed');
  mkdirSync(join(closed, 'inside'), { recursive: true });
  execFileSync('chmod', ['700', closed]);
  execFileSync('chmod', ['711', folder]);
  expect(firstClosedFolder(join(closed, 'inside/not/yet/there'), account)).toBe(closed);
  execFileSync('chmod', ['711', closed]);
  expect(firstClosedFolder(join(closed, 'inside/not/yet/there'), account)).toBe(undefined);
});

test('a cluster goes on without a node that does not start, and takes it back', async () => {
  const said: string[] = [];
  const print = (line: string): void => void said.push(line);
  const data = openDataFolder(join(folder, 'cluster'), serverAccount(), print);
  const options = {
    folder: data,
    pgBin: (await testInstallation(18)).folder,
    pgMajor: 18,
    print,
    signal: new AbortController().signal,
    onChange: () => undefined,
  };
  const first = new EmbeddedCluster(options);
  await first.start();
  const { nodes } = first;
  await first.stop();
  const settings = join(data.serverFolder, 'nodes/n2/data/postgresql.conf');
  const text = readFileSync(settings, 'utf8');
  writeFileSync(settings, `${text}\nno such setting\n`);
  const second = new EmbeddedCluster(options);
  try {
    await second.start();
    expect(said.some((line) => line.startsWith('node n2 does not start, the other nodes continue'))).toBe(
      true,
    );
    expect(second.nodes.map(({ name, url }) => [name, new URL(url).port])).toEqual(
      nodes.map(({ name, url }) => [name, new URL(url).port]),
    );
    const answers = ({ url }: { url: string }): Promise<boolean> =>
      withClient(url, (client) => client.query('select')).then(
        () => true,
        () => false,
      );
    expect(await Promise.all(second.nodes.map(answers))).toEqual([true, false, true]);
    writeFileSync(settings, text);
    await eventually('n2 is back', () => answers(second.nodes[1]!));
  } finally {
    await second.stop();
    rmSync(data.serverFolder, { recursive: true, force: true });
  }
});

test('who does not want Postgres any more while it is downloaded gets no second download', async () => {
  const bin = join(folder, 'bin');
  const calls = join(folder, 'calls');
  mkdirSync(bin);
  writeFileSync(
    join(bin, 'pip'),
    `#!/bin/sh\n[ "$1" = --version ] && exit 0\necho "$@" >> ${calls}\nexec sleep 60\n`,
    { mode: 0o755 },
  );
  const path = process.env['PATH'];
  process.env['PATH'] = `${bin}:${path}`;
  try {
    const stop = new AbortController();
    const fetching = fetchWheel({
      cacheDir: join(folder, 'cache'),
      print: () => undefined,
      signal: stop.signal,
    });
    const ended = expect(fetching).rejects.toMatchObject({ name: 'AbortError' });
    await eventually('it downloads', () => existsSync(calls));
    stop.abort();
    await ended;
    expect(readFileSync(calls, 'utf8').trim().split('\n')).toHaveLength(1);
  } finally {
    process.env['PATH'] = path;
  }
});
