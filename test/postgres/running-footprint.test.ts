/**
 * Runs ordinary work on dedicated servers, from the first start to the last stop. Then checks what their administrator
 * would see: the log, the catalog, the slots and the connections. "The page" is docs/reference/footprint.md.
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { pgBin } from '../features/backup/taking.ts';
import { jsonOfCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { namesOnPage, needOnPage } from './footprint-page.ts';

let cluster: Cluster;
let initialNodes: readonly TestServer[];
let objectsBefore: string[];
let gateways: TestGateway[];
let clients: PgquorumClient[];
let backupEnv: Record<string, string>;

const asSuper = <R extends Record<string, unknown>>(node: TestServer, text: string) =>
  query<R>({ ...node, url: node.superUrl }, text);
const urlOf = ({ gateway }: TestGateway): string => `http://127.0.0.1:${gateway.httpPort}`;
const cli = (...args: string[]) => jsonOfCli(args, { env: { PGQUORUM_URL: urlOf(gateways[0]!) } });
const logOf = (node: TestServer): string[] => readFileSync(node.logFile, 'utf8').split('\n');
const keys = (prefix: string, count: number): string[] =>
  Array.from({ length: count }, (_, at) => prefix + at);

/** Everything in a database, except for the parts of tables, and the contents of our own schemas. */
const objectsSql = `select 'relation', relname from pg_class where relnamespace <> 'pg_toast'::regnamespace
    and relnamespace::regnamespace::text not like 'pgquorum%'
  union all select 'function ' || oid, proname from pg_proc
    where pronamespace::regnamespace::text not like 'pgquorum%'
  union all select 'type', typname from pg_type where typrelid = 0 and typelem = 0
  union all select 'trigger', tgname from pg_trigger join pg_class c on c.oid = tgrelid
    where not tgisinternal and relnamespace::regnamespace::text not like 'pgquorum%'
  union all select 'event trigger', evtname from pg_event_trigger
  union all select 'schema', nspname from pg_namespace where nspname !~ '^pg_(toast_)?temp_'
  union all select 'publication', pubname from pg_publication
  union all select 'policy', polname from pg_policy
  union all select 'extension', extname from pg_extension
  union all select 'role', rolname from pg_roles
  union all select 'setting', unnest(setconfig) from pg_db_role_setting`;

const objectsOf = async (node: TestServer): Promise<string[]> =>
  (await asSuper<{ line: string }>(node, `select k || ':' || n as line from (${objectsSql}) o(k, n)`)).map(
    ({ line }) => line,
  );

beforeAll(async () => {
  cluster = await startCluster({
    spare: 1,
    started: false,
    children: 'replicators',
    major: [18, 16, 18, 18],
    // The log includes notices, because pgquorum reports some refused commits with a notice and not an error.
    servers: {
      settings: {
        log_connections: 'on',
        log_disconnections: 'on',
        log_min_messages: 'notice',
        log_line_prefix: '%m [%p] %a: ',
      },
    },
  });
  for (const node of cluster.servers)
    await query(node, 'drop publication pgquorum, pgquorum_thin; drop schema pgquorum cascade');
  initialNodes = cluster.servers.slice(0, 3);
  objectsBefore = await objectsOf(initialNodes[0]!);
  backupEnv = { PGQUORUM_BACKUP_TARGET: join(cluster.folder, 'backups'), PGQUORUM_PG_BIN: pgBin };
  // All processes start at once, on empty databases.
  [, ...gateways] = await Promise.all([
    cluster.replicator.start(backupEnv),
    ...initialNodes
      .slice(0, 2)
      .map(({ zone }) => cluster.startGateway({ ...backupEnv, PGQUORUM_ZONE: zone })),
  ]);
  clients = gateways.map((gateway) => new PgquorumClient({ url: urlOf(gateway) }));
  await untilHealthy(gateways[0]!);
  await clients[0]!.collections.put('docs', { dimension: 3 });
});

afterAll(() => cluster[Symbol.asyncDispose]());

const untilEqual = (nodes: readonly TestServer[]) =>
  eventually('all nodes have the same rows', async () => {
    const sql = `select md5(string_agg(d::text, '' order by id)) as digest from docs d`;
    const found = await Promise.all(nodes.map((node) => query<{ digest: string }>(node, sql)));
    return new Set(found.map(([row]) => row!.digest)).size === 1;
  });

async function writeThroughGateways(): Promise<void> {
  const { vectors } = clients[0]!;
  for (const consistency of ['one', 'quorum', 'all'] as const) {
    const rows = keys(consistency, 40).map((id) => ({ id, embedding: [1, 2, 3] }));
    // The second round repeats the requests.
    for (const _ of [1, 2]) {
      const once = (name: string) => ({ consistency, idempotencyKey: `${name} ${consistency}` });
      await vectors.upsert('docs', rows, once('upsert'));
      await vectors.patch('docs', rows[0]!.id, { metadata: { patched: true } }, once('patch'));
      await vectors.delete('docs', rows[1]!.id, once('delete'));
    }
  }
  const ifMatch = (await vectors.get('docs', 'all0')).version!.text;
  await vectors.patch('docs', 'all0', { metadata: { first: true } }, { ifMatch });
  await expect(
    vectors.patch('docs', 'all0', { metadata: { first: false } }, { ifMatch }),
  ).rejects.toMatchObject({
    status: 412,
  });
  await vectors.search('docs', { embedding: [1, 2, 3], k: 3 });
  await clients[0]!.transactions.run([
    { op: 'upsert', collection: 'docs', vectors: [{ id: 't', embedding: [1, 1, 1] }] },
  ]);
  await using lease = await clients[0]!.leases.acquire('work');
  await vectors.upsert('docs', [{ id: 'fenced', embedding: [1, 2, 3] }], { lease });
  expect(await clients[1]!.leases.tryAcquire('work', { holder: 'other' })).toMatchObject({ kind: 'held' });
}

/** All nodes and gateways write the same keys at the same time. */
async function writeConflicts(): Promise<void> {
  const upsert = `insert into docs values ($1, '[1,2,3]', $2) on conflict (id) do update set metadata = $2`;
  for (const id of [...keys('hot', 5), ...keys('hot', 5)])
    await Promise.all([
      ...initialNodes.map((node) => query(node, upsert, [id, { by: node.name }])),
      ...clients.map(({ vectors }, at) => vectors.upsert('docs', [{ id, embedding: [at, 1, 1] }])),
    ]);
  await query(
    initialNodes[0]!,
    `insert into docs select 'bulk' || i, '[1,2,3]' from generate_series(1, 100) i`,
  );
  await query(initialNodes[1]!, `delete from docs where id = 'hot0'`);
}

const namesOf = async (node: TestServer, sql: string): Promise<string[]> =>
  (await asSuper<{ name: string }>(node, sql)).map(({ name }) => name);

async function expectSlotsAndOrigins(nodes: readonly TestServer[]): Promise<void> {
  const patterns = namesOnPage('Slots and origins').map((name) =>
    name.replace('<cluster>', cluster.name).replaceAll(/<\w+>/g, '[a-z0-9]+'),
  );
  for (const node of nodes) {
    const slots = await namesOf(node, 'select slot_name as name from pg_replication_slots');
    const origins = await namesOf(node, 'select roname as name from pg_replication_origin');
    for (const name of [...slots, ...origins]) expect(name).toMatch(new RegExp(`^(${patterns.join('|')})$`));
    // The page's formula includes two slots for archives, which are not counted here.
    expect(slots.filter((name) => !name.includes('_a_'))).toHaveLength(
      needOnPage('replication slots', nodes.length) - 2,
    );
    expect(origins.length).toBeGreaterThan(0);
    expect(origins.length).toBeLessThanOrEqual(needOnPage('replication origins', nodes.length));
  }
}

/**
 * The names of pgquorum's connections in the log, and the most that were open at once. Ignores `pgquorum embedded`,
 * which is the test fixture.
 */
function connectionsOf(node: TestServer): { names: string[]; most: number } {
  const names: string[] = [];
  const open = new Set<string>();
  let most = 0;
  for (const line of logOf(node)) {
    const pid = /\[(\d+)\]/.exec(line)?.[1] ?? '';
    const name = /connection authorized: .*application_name=(pgquorum (?!embedded).*)/.exec(line)?.[1];
    if (name !== undefined) names.push(name);
    if (name !== undefined && !line.includes('replication connection'))
      most = Math.max(most, open.add(pid).size);
    if (line.includes('disconnection:')) open.delete(pid);
  }
  return { names, most };
}

/**
 * Whether a log line is a timeout that an overloaded machine explains, as the page says. A timeout of a process that
 * waits as a standby for an advisory lock would happen on every machine, so it is not excused.
 */
const isOfSlowMachine = (line: string): boolean =>
  /canceling statement due to (statement|lock) timeout/.test(line) && !line.includes('] pgquorum lock ');

test('three nodes under load have the slots, origins and connections that the page says', async () => {
  await writeThroughGateways();
  await writeConflicts();
  await untilEqual(initialNodes);
  await clients[1]!.collections.put('brief', { dimension: 3 });
  await cli('verify');
  await cli('collections', 'drop', 'brief', '--yes');
  await cli('backup');
  await expectSlotsAndOrigins(initialNodes);
  const allowed =
    needOnPage('connections of all', 3) + gateways.length * needOnPage('connections of each', 3);
  for (const node of initialNodes) {
    expect(connectionsOf(node).most).toBeGreaterThan(needOnPage('connections while idle', 3));
    expect(connectionsOf(node).most).toBeLessThanOrEqual(allowed);
  }
});

test('a fourth node adds the slots and origins that the page says', async () => {
  const { name, url, zone } = cluster.servers[3]!;
  await cli('nodes', 'add', name, url, '--zone', zone, '--yes');
  await untilEqual(cluster.servers);
  await expectSlotsAndOrigins(cluster.servers);
});

test('all that, a standby that takes over, and the stop leave no error and no warning in the log', async () => {
  const standby = cluster.program('replicator');
  await standby.start(backupEnv);
  const waits = new Set<string>();
  await eventually(
    'the standby has waited in vain',
    async () => {
      const sql = `select pid || ' ' || query_start as name from pg_stat_activity
      where query ~ '^select pgquorum.wait_for_lock'`;
      for (const wait of await namesOf(initialNodes[0]!, sql)) waits.add(wait);
      return new Set([...waits].map((wait) => wait.split(' ')[0])).size < waits.size;
    },
    { ...longWait, everyMs: 250 },
  );
  await cluster.replicator.stop();
  await query(initialNodes[0]!, `insert into docs values ('after', '[1,2,3]')`);
  await untilEqual(cluster.servers);
  await standby.stop();
  for (const gateway of gateways) await gateway[Symbol.asyncDispose]();
  const lines = cluster.servers.flatMap((node) => logOf(node).map((line) => `${node.name} ${line}`));
  // A gateway and the change log may race to insert the same row. The page mentions the resulting duplicate key in a
  // COPY. The later statements of that transaction then fail too.
  const sessionOf = (line: string): string => /^\w+ .*?\[\d+\]/.exec(line)![0].replace(/ .* /, ' ');
  const raced = lines.filter(
    (line, at) =>
      / (apply |gateway replication:).*duplicate key/.test(line) && /COPY docs/.test(lines[at + 2]!),
  );
  const isOfRace = (line: string): boolean =>
    raced.some(
      (racedLine) =>
        racedLine === line ||
        (sessionOf(racedLine) === sessionOf(line) && line.includes('transaction is aborted')),
    );
  const trouble = lines.flatMap((line, at) =>
    /\b(ERROR|FATAL|PANIC|WARNING): /.test(line) && !isOfSlowMachine(line) && !isOfRace(line)
      ? [lines.slice(at, at + 4).join('\n')]
      : [],
  );
  expect(trouble).toEqual([]);
  for (const refusal of [
    /must be repeated: the request was sent before/,
    /must be repeated: collection docs/,
  ])
    expect(lines.some((line) => refusal.test(line))).toBe(true);
});

test('the page explains the name of each connection', () => {
  const words = cluster.servers
    .flatMap((node) => connectionsOf(node).names)
    .map((name) => name.split(' ')[1]!.replace(/^pgquorum_.*/, '<slot>'));
  const listed = namesOnPage('Connections');
  expect([...new Set(words)].filter((word) => !listed.includes(word))).toEqual([]);
});

test('the page lists exactly the objects that were created outside our schemas', async () => {
  const node = initialNodes[0]!;
  await asSuper(node, 'create role app');
  await asSuper(node, schemaChangeScript({ ownRole: new URL(node.url).username, migrationRole: 'app' }));
  const made = (await objectsOf(node))
    .filter((line) => !objectsBefore.includes(line) && line !== 'role:app')
    .map((line) => line.split(':')[1]!.replace('docs', '<collection>'));
  const sorted = (names: string[]): string[] => [...new Set(names)].sort();
  expect(sorted(namesOnPage('Objects'))).toEqual(sorted(made));
});

test('the guard is the first trigger of a table, also beside names that begin with a digit or a sign', async () => {
  for (const name of ['0_first', '_first', 'A', '#1'])
    await query(
      initialNodes[1]!,
      `create trigger "${name}" before update on docs for each row
        execute function suppress_redundant_updates_trigger()`,
    );
  const sql = `select tgname as name from pg_trigger where tgrelid = 'docs'::regclass order by tgname limit 1`;
  expect(await namesOf(initialNodes[1]!, sql)).toEqual(['!pgquorum_guard']);
});
