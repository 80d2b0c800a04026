/** The built command without a cluster: its failures, and the code that it loads. */
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, type AddressInfo, type Socket } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { settingsTable } from '#testing/settings.ts';
import { eventually } from '#testing/wait.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { jsonOfCli, runCli, startCli } from './run.ts';

/** A server that ends each connection at once, or never answers. */
async function deadServer(how: 'closes' | 'hangs') {
  const sockets: Socket[] = [];
  const server = createServer((socket) => {
    sockets.push(socket.on('error', () => undefined));
    if (how === 'closes') socket.destroy();
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  return {
    gateway: { PGQUORUM_URL: `http://${address}` },
    databases: { PGQUORUM_NODES: JSON.stringify([{ name: 'n1', url: `postgres://u:secret@${address}/d` }]) },
    [Symbol.dispose]: () => {
      for (const socket of sockets) socket.destroy();
      server.close();
    },
  };
}

test.each(['put docs a', 'patch docs a', 'search docs'])(
  '%s answers --vector with the option that was meant',
  async (words) => {
    const { code, stderr } = await runCli([...words.split(' '), '--vector', '[1]']);
    expect([code, stderr]).toEqual([2, expect.stringContaining('Did you mean --embedding?')]);
  },
);

test('a misspelled command and malformed JSON say what to do, and end with 2', async () => {
  expect(await runCli(['colections', 'create', 'docs', '--dimension', '3'])).toEqual({
    code: 2,
    stdout: '',
    stderr:
      'pgquorum: there is no command colections\nDid you mean collections? pgquorum help lists all commands.\n',
  });
  const { code, stdout, stderr } = await runCli(['put', 'docs', 'a', '--embedding', '[1,', '--json']);
  expect([code, stdout, JSON.parse(stderr)]).toMatchObject([
    2,
    '',
    {
      error: {
        code: 'usage',
        detail: expect.stringMatching(/^--embedding: it is not JSON .* single quotes/),
      },
    },
  ]);
});

test('a gateway or a database that does not answer ends a command with 3', async () => {
  using closing = await deadServer('closes');
  using hanging = await deadServer('hangs');
  const [closed, late, direct] = await Promise.all([
    runCli(['events'], { env: closing.gateway }),
    runCli(['nodes', '--timeout', '100ms'], { env: hanging.gateway }),
    runCli(['migrate', '--timeout', '100ms'], { env: hanging.databases }),
  ]);
  expect(closed).toMatchObject({
    code: 3,
    stdout: '',
    stderr: expect.stringMatching(/^pgquorum: no gateway answers at http.*\nStart .* PGQUORUM_URL.\n$/),
  });
  for (const result of [late, direct])
    expect(result).toEqual({ code: 3, stdout: '', stderr: 'pgquorum: not done after 100 ms\n' });
});

test('a command that waits says for what', async () => {
  using hanging = await deadServer('hangs');
  using request = startCli(['nodes'], { env: hanging.gateway, columns: 80 });
  await eventually('it says so', () => request.printed.stdout.includes('waiting for the gateway: GET /v1/'));
  for (const line of ['migrate -- true', 'prepare-pg-upgrade n1', 'leases', 'lease run r -- true']) {
    using direct = startCli(line.split(' '), { env: hanging.databases, columns: 80 });
    await eventually(`${line} says so`, () => direct.printed.stdout.includes('waiting for the databases'));
  }
  using logged = startCli(['migrate', '--', 'true'], { env: hanging.databases });
  await eventually('a log has it too', () => logged.printed.stderr.includes('waiting for the databases'));
});

test('migrate says that it needs the URLs of the nodes', async () => {
  const { stderr } = await runCli(['migrate', '--', 'true'], { env: { PGQUORUM_URL: 'http://127.0.0.1:1' } });
  expect(stderr).toContain('needs their URLs: set PGQUORUM_NODES');
});

test('status says how to go on if the embedded cluster was killed', async () => {
  using closing = await deadServer('closes');
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-killed-'));
  try {
    const nodes: unknown = JSON.parse(closing.databases.PGQUORUM_NODES);
    writeFileSync(
      join(folder, 'cluster.json'),
      JSON.stringify({ http: closing.gateway.PGQUORUM_URL, nodes }),
    );
    expect(await runCli(['status'], { env: { PGQUORUM_DATA_DIR: folder } })).toMatchObject({
      code: 1,
      stderr: expect.stringMatching(/no node can be reached.*\n.*start it again with pgquorum up\.\n$/),
    });
  } finally {
    rmSync(folder, { recursive: true });
  }
});

test('a reader that has gone causes no error', async () => {
  using running = startCli(['settings']);
  running.child.stdout.destroy();
  expect(await running.ended).toEqual({ code: 0, stdout: '', stderr: '' });
});

test('settings lists every setting, and neither it nor an error prints a secret', async () => {
  const env = {
    PGQUORUM_API_KEY: 'secret',
    PGQUORUM_HTTP_PORT: '9',
    PGQUORUM_URL: 'http://me:secret@localhost',
  };
  const { items } = await jsonOfCli<{ items: object[] }>(['settings'], { env });
  expect(items).toHaveLength(Object.keys(settingsTable).length);
  expect(items).toContainEqual(
    expect.objectContaining({ name: 'PGQUORUM_HTTP_PORT', value: '9', default: '8080' }),
  );
  expect(JSON.stringify(items)).not.toMatch(/"secret"|:secret/);
  expect(await runCli(['nodes'], { env })).toMatchObject({
    code: 2,
    stderr: expect.stringContaining('me:***@localhost'),
  });
});

test('settings fails if a setting is invalid, and still lists the defaults', async () => {
  for (const args of [['settings'], ['settings', 'port']])
    expect(await runCli(args, { env: { PGQUORUM_HTTP_PORT: 'x' } })).toMatchObject({
      code: 1,
      stdout: expect.stringContaining('8080'),
      stderr: expect.stringContaining('PGQUORUM_HTTP_PORT'),
    });
});

/** Runs the real entry point. Returns the files that its process has loaded, and the sources bundled in them. */
async function loadedBy(args: string[], settings: Record<string, string> = {}) {
  const hook = `import { registerHooks } from 'node:module';
    registerHooks({ load: (url, context, next) => (console.error('loads ' + url), next(url, context)) });`;
  const all = [
    `--import=data:text/javascript,${encodeURIComponent(hook)}`,
    join(projectRoot, 'scripts/run.mjs'),
    ...args,
  ];
  const options = { cwd: tmpdir(), env: cleanEnvironment(settings) };
  const [stdout, stderr] = await new Promise<[string, string]>((resolve) =>
    execFile(process.execPath, all, options, (_, ...printed) => resolve(printed)),
  );
  const files = [...stderr.matchAll(/^loads (file:.*)$/gm)].map(([, url]) => fileURLToPath(url!));
  const bundled = files.flatMap(
    (file) => readFileSync(file, 'utf8').match(/(?<=^\/\/ )\S+\.[cm]?[jt]s$/gm) ?? [],
  );
  const packages = [...files, ...bundled].flatMap(
    (path) => /node_modules\/((@[^/]+\/)?[^/]+)/.exec(path)?.[1] ?? [],
  );
  return { stdout, files, bundled, packages: [...new Set(packages)].toSorted() };
}

test('a command runs in the process of its script, and loads only what it needs', async () => {
  using dead = await deadServer('closes');
  const [version, nodes, doctor, status] = await Promise.all([
    loadedBy(['--version']),
    loadedBy(['nodes', '--timeout', '1ms'], dead.gateway),
    loadedBy(['doctor'], dead.databases),
    loadedBy(['status'], dead.databases),
  ]);
  expect(version.stdout).toMatch(/^pgquorum \d+\.\d+\.\d+\n$/);
  expect(version.packages).toEqual(['commander']);
  expect(nodes.packages).toEqual(['commander', 'yaml', 'zod']);
  expect(nodes.bundled.filter((path) => path.endsWith('.pg.ts'))).toEqual([]);
  for (const { packages } of [doctor, status]) {
    expect(packages).toContain('pg');
    expect(packages.filter((name) => /nest|grpc|kafka|aws|pino|prom|parquet|clack/.test(name))).toEqual([]);
  }
  for (const { files } of [version, nodes, doctor, status]) expect(files.length).toBeLessThan(60);
});
