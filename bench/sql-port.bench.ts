/**
 * Measures small transactions of pgbench on three nodes: without waiting, with a call of pgquorum.await_replicas after
 * each commit, and through the SQL port. A primary with two physical standbys, of which one must confirm, runs in
 * turns. Reads go to the node directly, through the port, and through PgBouncer if the machine has it.
 *
 * Variants: `near` has all nodes on one machine. `far` measures a commit through the port with the nodes far apart.
 * Sizes: BENCH_SECONDS (2), BENCH_ROUND_TRIP_MS (150).
 *
 *     npx node dist/bench/sql-port.bench.js [near] [far]
 */
import { execFile } from 'node:child_process';
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { serverAccount } from '#embedded/account.ts';
import { withClient } from '#embedded/database.pg.ts';
import { freePorts } from '#embedded/ports.ts';
import { Regions } from '#embedded/regions.ts';
import { pgbouncerPath, startPgBouncer } from '#testing/pgbouncer.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { portRole, testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../libs/client/index.ts';
import {
  chosen,
  finish,
  full,
  median,
  rounds,
  say,
  show,
  size,
  timed,
  title,
  whole,
  type Limit,
} from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';

const variants = chosen(['near', 'far']);
const roundTripMs = size('ROUND_TRIP_MS', 150);
const seconds = size('SECONDS', full ? 20 : 2);
const programs = (await testInstallation(18)).folder;
const run = promisify(execFile);

const password = 'bench';
const tablesSql = `create table account (id int primary key, balance int not null default 0, filler char(84) default '');
  create table history (id uuid primary key default gen_random_uuid(), account int, delta int)`;
const fillSql = 'insert into account select generate_series(1, 10000)';
const catchUpSql = `call pgquorum.await_replicas('all', 120000)`;

const read = `\\set id random(1, 10000)
  select balance from account where id = :id;`;
const transfer = `\\set id random(1, 10000)
  begin;
  update account set balance = balance + 1 where id = :id;
  select balance from account where id = :id;
  insert into history (account, delta) values (:id, 1);
  commit;`;

interface Way {
  readonly name: string;
  readonly url: string;
  readonly script: string;
  /** The name of the way that is its baseline. */
  readonly against?: string;
  /** The least ratio, by the number of clients. */
  readonly atLeast?: Readonly<Record<number, number>>;
}

const clientsText = (count: number): string => (count === 1 ? 'one client' : `${count} clients`);

const query = async (url: string, text: string): Promise<Record<string, unknown>[]> =>
  (await withClient(url, (client) => client.query<Record<string, unknown>>(text))).rows;

const applicationUrl = (server: TestServer, port = server.port): string =>
  `postgres://${portRole}:${password}@127.0.0.1:${port}${new URL(server.url).pathname}`;

async function createTables({ url, superUrl }: TestServer): Promise<void> {
  await query(url, tablesSql);
  await query(
    superUrl,
    `create role ${portRole} login password '${password}' in role pg_read_all_data, pg_write_all_data`,
  );
}

/** Makes the other servers standbys of the first one, and returns it. */
async function makePrimary({ nodes, folder }: Servers): Promise<TestServer> {
  const primary = nodes[0]!;
  await createTables(primary);
  await query(primary.url, fillSql);
  const account = serverAccount();
  for (const standby of nodes.slice(1)) {
    await standby.stop('immediate');
    rmSync(standby.dataDir, { recursive: true });
    const args = ['-D', standby.dataDir, '-d', primary.superUrl, '-R', '-c', 'fast'];
    await run(join(programs, 'pg_basebackup'), args, { cwd: folder, uid: account?.uid, gid: account?.gid });
    await standby.start();
  }
  await query(primary.superUrl, `alter system set synchronous_standby_names = 'any 1 (*)'`);
  await query(primary.superUrl, 'select pg_reload_conf()');
  const countingSql = `select from pg_stat_replication where sync_state = 'quorum'`;
  await eventually(
    'both standbys count',
    async () => (await query(primary.superUrl, countingSql)).length === 2,
  );
  return primary;
}

const settingsIn = (region: string, regions?: Regions): Record<string, string> =>
  regions === undefined ? {} : { PGQUORUM_NODES: JSON.stringify(regions.seenFrom(region)) };

async function startReplicators(
  stack: AsyncDisposableStack,
  servers: Servers,
  regions?: Regions,
): Promise<void> {
  for (const { name } of servers.nodes)
    stack.use(
      await ReplicatorProcess.start({
        pair: { servers },
        serves: [name],
        settings: settingsIn(name, regions),
      }),
    );
}

async function startPort(
  stack: AsyncDisposableStack,
  servers: Servers,
  settings: Record<string, string> = {},
) {
  const [port] = await freePorts(1);
  const portSettings = { PGQUORUM_SQL_ROLES: portRole, PGQUORUM_SQL_PORT: String(port) };
  const gateway = stack.use(await GatewayProcess.start(servers, { ...settings, ...portSettings }));
  const url = applicationUrl(servers.nodes[0]!, port);
  const [found] = await eventually('the port has a writer', () =>
    query(url, 'select name from pgquorum.node'),
  );
  return { gateway, url, writer: servers.nodes.find(({ name }) => name === found!['name'])! };
}
type Port = Awaited<ReturnType<typeof startPort>>;

async function attachTables({ gateway, writer }: Port): Promise<void> {
  const client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.port}` });
  for (const table of ['account', 'history'])
    await client.jobs.wait(await client.collections.attach(table, { table: `public.${table}` }));
  await query(writer.url, fillSql);
  await query(writer.url, catchUpSql);
}

async function rateOf({ url, script }: Way, clients: number, folder: string): Promise<number> {
  const file = join(folder, 'script.sql');
  writeFileSync(file, script);
  const args = ['-n', '-M', 'prepared', '-T', String(seconds), '-c', String(clients), '-f', file, url];
  const { stdout } = await run(join(programs, 'pgbench'), args, { timeout: 1000 * (seconds + 60) });
  return Number(/tps = ([\d.]+)/.exec(stdout)![1]);
}

async function measureNear({ nodes, folder }: Servers, { url, writer }: Port): Promise<void> {
  await using native = await startBenchServers(3);
  const primary = await makePrimary(native);
  const direct = applicationUrl(writer);
  await using bouncer = pgbouncerPath === undefined ? null : await startPgBouncer(direct, 'session');
  if (bouncer === null) say('  left out: PgBouncer, because it is not installed');
  // Edges stay expedited for a second after a wait. So the turn without waiting does not follow one that waits.
  const writes: Way[] = [
    { name: 'standbys', url: applicationUrl(primary), script: transfer },
    { name: 'no waiting', url: direct, script: transfer, against: 'standbys', atLeast: { 16: 0.2, 1: 0.3 } },
    {
      name: 'each session calls',
      url: direct,
      script: `${transfer}\ncall pgquorum.await_replicas();`,
      against: 'no waiting',
    },
    { name: 'the port', url, script: transfer, against: 'no waiting', atLeast: { 16: 0.3, 1: 0.15 } },
  ];
  const reads = { script: read, against: 'direct reads' };
  const ways: Way[] = [
    ...writes,
    { name: 'direct reads', url: direct, script: read },
    { name: 'reads through the port', url, ...reads, atLeast: { 16: 0.3, 1: 0.25 } },
    ...(bouncer === null ? [] : [{ name: 'reads through PgBouncer', url: bouncer.url, ...reads }]),
  ];
  await settle([...nodes, primary]);
  // Node compiles the hot code only after some thousand transactions.
  for (const clients of [16, 4]) for (const way of writes.slice(1)) await rateOf(way, clients, folder);
  for (const clients of [16, 1]) {
    const rates = new Map<string, number[]>(ways.map(({ name }) => [name, []]));
    for (let round = 0; round < rounds; round += 1)
      for (const way of ways) {
        rates.get(way.name)!.push(await rateOf(way, clients, folder));
        if (way.name === 'no waiting') await query(writer.url, catchUpSql);
      }
    for (const { name, against, atLeast } of ways) {
      const rate = median(rates.get(name)!);
      const limit: Limit | undefined = atLeast && { atLeast: atLeast[clients]! };
      const ratio = against === undefined ? undefined : rate / median(rates.get(against)!);
      show({ name: `${clientsText(clients)}: ${name}`, value: `${whole(rate)}/s`, ratio, against, limit });
    }
  }
}

async function measureFar(servers: Servers): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const regions = stack.use(await Regions.of(addresses(servers.nodes)));
  await startReplicators(stack, servers, regions);
  // The first gateway only finds the writer. The second one runs in its region.
  const { writer } = await startPort(stack, servers);
  const { url } = await startPort(stack, servers, settingsIn(writer.name, regions));
  await query(writer.url, catchUpSql);
  regions.shape({ roundTripMs });
  for (const clients of [1, 16]) {
    const times: number[] = [];
    const write = (_: unknown, at: number): Promise<void> =>
      withClient(url, async (client) => {
        for (let turn = 0; turn < 8 * rounds; turn += 1)
          times.push(
            await timed(() =>
              client.query('update account set balance = balance + 1 where id = $1', [at + 1]),
            ),
          );
      });
    await Promise.all(Array.from({ length: clients }, write));
    show({
      name: `${clientsText(clients)}: a commit, ${roundTripMs} ms apart`,
      value: `${whole(median(times))} ms`,
      ratio: median(times) / roundTripMs,
      against: 'a round trip',
      limit: { atMost: clients === 1 ? 1.25 : 1.5 },
    });
  }
}

title('small transactions in SQL');
{
  await using servers = await startBenchServers(3);
  await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
  for (const node of servers.nodes) await createTables(node);
  {
    await using stack = new AsyncDisposableStack();
    await startReplicators(stack, servers);
    const port = await startPort(stack, servers);
    await attachTables(port);
    if (variants.includes('near')) await measureNear(servers, port);
  }
  if (variants.includes('far')) await measureFar(servers);
}
finish();
