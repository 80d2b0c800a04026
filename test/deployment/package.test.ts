/**
 * The package as a user gets it: packed, installed into an empty folder without install scripts, and used from there.
 * Its commands run on the Node of the machine and choose their Postgres, both as they would for the user.
 */
import {
  chmodSync,
  cpSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  readdirSync,
  realpathSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { readOwner } from '#local-cluster/lock.ts';
import { identify, run } from '#local-cluster/process.ts';
import { startGuarded } from '#testing/guarded-server.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { readClusterFile } from '#host/cli/cluster-file.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { cleanEnvironment } from '../harness/processes.ts';

const folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-package-')));
const app = join(folder, 'app');
const installed = join(app, 'node_modules/pgquorum');
const data = join(app, '.pgquorum');
/** The environment without what npm adds for the scripts of this project, such as the project's own Node. */
const env: NodeJS.ProcessEnv = {
  ...Object.fromEntries(
    Object.entries(
      cleanEnvironment({ PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0', PGQUORUM_SQL_PORT: '0' }),
    ).filter(
      ([name]) => name !== 'PGQUORUM_PG_SOURCE' && !/^npm_(?!config_(registry|cache|userconfig)$)/.test(name),
    ),
  ),
  PATH: process.env['PATH']!.split(delimiter)
    .filter((directory) => !directory.includes('node_modules'))
    .join(delimiter),
};
let packed: { readonly size: number; readonly files: readonly { readonly path: string }[] };

async function must(file: string, args: readonly string[], cwd = app): Promise<string> {
  const { code, stdout, stderr } = await run(file, args, { cwd, env });
  if (code !== 0) throw new Error(`${file} ${args.join(' ')} ended with ${code}:\n${stdout}${stderr}`);
  return stdout;
}
const pgquorum = (...args: string[]): Promise<string> => must(join(app, 'node_modules/.bin/pgquorum'), args);

/** Returns the folder to pack. The long form of the test packs a copy without installed packages or a build. */
async function sourceFolder(): Promise<string> {
  if (!isLong) return projectRoot;
  const files = await must('git', ['ls-files', '--cached', '--others', '--exclude-standard'], projectRoot);
  for (const file of files.trim().split('\n')) cpSync(join(projectRoot, file), join(folder, 'clone', file));
  return join(folder, 'clone');
}

beforeAll(async () => {
  chmodSync(folder, 0o755);
  mkdirSync(app);
  const answer = await must('npm', ['pack', '--json', '--pack-destination', folder], await sourceFolder());
  const [first] = Object.values(JSON.parse(answer) as (typeof packed & { filename: string })[]);
  packed = first!;
  const options = ['--ignore-scripts', '--prefer-offline', '--no-audit', '--no-fund'];
  await must('npm', ['install', '--prefix', app, ...options, join(folder, first!.filename)]);
});

afterAll(() => rmSync(folder, { recursive: true, force: true }));

test('it is small, has no tests, and has the licenses of what it bundles', () => {
  const paths = packed.files.map(({ path }) => path);
  expect(
    paths.filter((path) =>
      /\.(test|testing|bench)\.|(^|\/)(test|testing)\/|^(dist\/)?bench\/|\.map$/.test(path),
    ),
  ).toEqual([]);
  expect(paths.filter((path) => /(?<!\.d)\.tsx?$/.test(path))).toEqual([]);
  expect(packed.size).toBeLessThan(11_500_000);
  const licenses = (path: string): string => readFileSync(join(installed, path), 'utf8');
  expect(licenses('dist/licenses.txt')).toMatch(
    /^fastify [\d.]+ \(MIT\)\n\n[^]{0,400}Permission is hereby granted/m,
  );
  expect(licenses('dist/console/licenses.txt')).toContain('SIL OPEN FONT LICENSE');
});

test('it has the files for deployments, and the documents that its code and its alerts name', () => {
  const paths = packed.files.map(({ path }) => path);
  // Our folders are in lower case. A comment of Fastify names one of its own, in upper case.
  const document = /\bdocs\/(?:[a-z]+\/)*[\w-]+\.md/g;
  const named = paths
    .filter((path) => /^(dist\/(apps|libs)|deploy|migrations)\//.test(path))
    .flatMap((path) => readFileSync(join(installed, path), 'utf8').match(document) ?? []);
  expect(named).toContain('docs/operating/monitoring.md');
  expect([...new Set(named), 'deploy/helm/Chart.yaml'].filter((path) => !paths.includes(path))).toEqual([]);
});

test('it prints the script for schema changes, which it reads from its .sql files', async () => {
  expect(await pgquorum('schema-changes', 'script', '--role', 'app')).toContain('create event trigger');
});

test('the client works without any other package, and loads nothing else of this one', async () => {
  const alone = join(folder, 'alone');
  for (const path of ['package.json', 'dist/libs/client'])
    cpSync(join(installed, path), join(alone, 'node_modules/pgquorum', path), { recursive: true });
  const program = `import { PgquorumClient } from 'pgquorum/client';
    const client = new PgquorumClient({ url: 'http://127.0.0.1:1', retries: 0 });
    console.log(await client.collections.list().catch(({ code }) => code));`;
  expect(await must('node', ['--input-type=module', '--eval', program], alone)).toBe('connection_failed\n');
});

test('the consumer for Kafka needs only kafkajs and protobufjs, and nothing of the applications', async () => {
  const alone = join(folder, 'consumer');
  const copy = (from: string, to: string): void =>
    cpSync(from, join(alone, 'node_modules', to), { recursive: true });
  for (const path of [
    'package.json',
    'migrations',
    'libs',
    'dist/libs/features/change-streams',
    'dist/libs/core',
  ])
    copy(join(installed, path), join('pgquorum', path));
  for (const name of ['kafkajs', 'protobufjs', 'long']) copy(join(app, 'node_modules', name), name);
  const program = `import { ChangeDeserializer } from 'pgquorum/kafka';
    const value = Buffer.from('10053a04646f6373', 'hex');
    const headers = { op: 'gap', id: 'gap.0.0.docs', 'content-type': 'application/protobuf' };
    const { data } = new ChangeDeserializer().deserialize({ topic: 'pgquorum.c.n1', value, headers });
    console.log(data.op, data.collection, data.origin);`;
  expect(await must('node', ['--input-type=module', '--eval', program], alone)).toBe('gap docs n1\n');
});

test('a TypeScript program with the client, the consumer and the library compiles and runs', async () => {
  writeFileSync(
    join(app, 'app.mts'),
    `import { PgquorumClient } from 'pgquorum/client';
    import { Replicator, TransactionCoordinator, VectorClock } from 'pgquorum';
    import { consumeChanges } from 'pgquorum/kafka';
    const client = new PgquorumClient({ url: 'http://localhost:8080' });
    const group = { kafka: { brokers: [] }, groupId: 'g', signal: AbortSignal.abort() };
    // @ts-${'expect-error'} a delete has no row
    await consumeChanges({ ...group, onChange: ({ row }) => row.embedding });
    // @ts-${'expect-error'} there is no such level
    export const write = () => client.vectors.upsert('docs', [], { consistency: 'most' });
    // @ts-${'expect-error'} a node is a number
    export const wrong = () => new VectorClock().increment([]);
    // The first call loads the code of the gateway, which then finds no node.
    const coordinator = new TransactionCoordinator({ nodes: [{ name: 'a', url: 'postgres://a@127.0.0.1:1/a' }] });
    const refusal = await coordinator.begin().catch((error: Error) => error.name);
    console.log(Replicator.name, new VectorClock().increment(1) instanceof VectorClock, refusal);`,
  );
  const options = ['--strict', '--module', 'nodenext', '--target', 'es2024', '--types', 'node'];
  await must(process.execPath, [join(projectRoot, 'node_modules/typescript/bin/tsc'), ...options, 'app.mts']);
  expect(await must(process.execPath, ['app.mjs'])).toBe('Replicator true PgquorumError\n');
});

const stateOf = (root: string): string[] =>
  readdirSync(root, { recursive: true, encoding: 'utf8' }).map(
    (path) => `${path} ${statSync(join(root, path)).mtimeMs}`,
  );

async function up() {
  const running = await startGuarded({
    folder: join(folder, 'up'),
    command: 'sh',
    args: ['-c', `cd '${app}' && exec npx --no-install pgquorum up`],
    env,
  });
  await eventually(
    'the cluster is ready',
    () => !running.running() || running.log().includes('pgquorum ready'),
    longWait,
  );
  expect(running.log()).toContain('pgquorum ready');
  return running;
}

test('npx pgquorum up runs a cluster in the folder, writes nothing into the package, and down ends it', async () => {
  const before = stateOf(installed);
  const { key } = JSON.parse(await pgquorum('keys', 'create', 'admin', '--json')) as { key: string };
  try {
    const running = await up();
    expect(running.log()).toMatch(/^Postgres [\d.]+ from .+, with pgvector/m);
    const { http } = readClusterFile(join(data, 'cluster.json'))!;
    const page = await (await fetch(`${http}/`)).text();
    expect((await fetch(`${http}/${/src="(.+?)"/.exec(page)![1]}`)).status).toBe(200);
    expect((await fetch(`${http}/v1/collections`)).status).toBe(401);
    const client = new PgquorumClient({ url: http, apiKey: key });
    await client.collections.put('docs', { dimension: 3 });
    await client.vectors.upsert('docs', [{ id: 'a', embedding: [1, 2, 3] }]);
    await eventually('it is healthy', async () => (await client.cluster.health()).status === 'healthy', {
      everyMs: 500,
    });
    await pgquorum('backup', '--api-key', key);
    expect(await pgquorum('backup', 'verify', '--restore', '--api-key', key)).toMatch(
      /docs: 1 rows? w\w+ restored/,
    );
    const supervisor = readOwner(join(data, 'lock'))!;
    expect(await pgquorum('down')).toBe('pgquorum stopped\n');
    expect(identify(supervisor.pid)).toBeUndefined();
    expect(running.log()).not.toContain('was killed');
    expect(stateOf(installed)).toEqual(before);
  } finally {
    await pgquorum('down');
  }
});
