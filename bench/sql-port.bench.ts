/**
 * Measures small transactions of pgbench on three nodes: without waiting, through the SQL port, and with BENCH_FULL
 * also with a call of pgquorum.await_replicas after each commit. A primary with two physical standbys, of which one
 * must confirm, runs in turns. Reads go to the node directly, and through the port, a bare relay and PgBouncer.
 *
 * Two cores do not reach all goals of the port. The figures `bound` show why: each has only one part of its cost.
 *
 * Variants: `near` has all nodes on one machine. `far` measures a commit through the port with the nodes far apart.
 * Sizes: BENCH_SECONDS (2), BENCH_ROUND_TRIP_MS (150).
 *
 *     npx node dist/bench/sql-port.bench.js [near] [far]
 */
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { rmSync } from 'node:fs';
import { connect, createServer, type AddressInfo } from 'node:net';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { pipeline } from 'node:stream';
import { promisify } from 'node:util';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { serverAccount } from '#local-cluster/account.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { Regions } from '#local-cluster/regions.ts';
import { pgbouncerPath, startPgBouncer } from '#testing/pgbouncer.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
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
  type Targets,
} from './setup/figures.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';
import {
  applicationUrl,
  attachTables,
  catchUpSql,
  createTables,
  fillSql,
  query,
  settingsIn,
  startPort,
  startReplicators,
  type Port,
} from './setup/sql-port.ts';

const variants = chosen(['near', 'far']);
const roundTripMs = size('ROUND_TRIP_MS', 150);
const seconds = size('SECONDS', full ? 20 : 2);
const programs = (await testInstallation(18)).folder;
const run = promisify(execFile);

/** By the number of clients. */
const targetsOf = {
  noWaiting: { 16: { limit: { atLeast: 0.2 } }, 1: { limit: { atLeast: 0.3 } } },
  commits: {
    16: { limit: { atLeast: 0.25 }, goal: { atLeast: 0.7 } },
    1: { limit: { atLeast: 0.11 }, goal: { atLeast: 0.5 } },
  },
  reads: {
    16: { limit: { atLeast: 0.36 }, goal: { atLeast: 0.5 } },
    1: { limit: { atLeast: 0.27 }, goal: { atLeast: 0.5 } },
  },
};
/** A new session plans each statement of the triggers six times. */
const warmUpTransactions = 8;

const read = `\\set id random(1, 10000)
  select balance from account where id = :id;`;
const transfer = `\\set id random(1, 10000)
  begin;
  update account set balance = balance + 1 where id = :id;
  select balance from account where id = :id;
  insert into history (account, delta) values (:id, 1);
  commit;`;
const transferAndCall = `${transfer}\ncall pgquorum.await_replicas();`;

interface Way {
  readonly name: string;
  readonly url: string;
  readonly script: string;
  /** The name of the way that is its baseline. */
  readonly against?: string;
  /** By the number of clients. */
  readonly targets?: Readonly<Record<number, Targets>>;
}

/** Without waiting, the peers fall behind on a busy machine. This rate includes the time in which they catch up. */
const applied: Omit<Way, 'url' | 'script'> = { name: 'bound, applied on all nodes', against: 'no waiting' };

const clientsText = (count: number): string => (count === 1 ? 'one client' : `${count} clients`);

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

/** Passes bytes without reading them. It shows the cost of Node's sockets. */
async function startBareRelay(stack: AsyncDisposableStack, server: TestServer): Promise<string> {
  const relay = createServer({ noDelay: true }, (client) => {
    const node = connect({ host: '127.0.0.1', port: server.port, noDelay: true });
    // If a connection fails, pgbench reports that.
    pipeline(client, node, client, () => undefined);
  });
  await once(stack.use(relay).listen(0, '127.0.0.1'), 'listening');
  return applicationUrl(server, (relay.address() as AddressInfo).port);
}

/** Returns the rate after the warm-up of the sessions, and the number of all transactions. */
async function runTurn(
  { name, url, script }: Way,
  clients: number,
): Promise<{ rate: number; total: number }> {
  const wantedSeconds = script === read ? Math.ceil(seconds / 2) : seconds;
  const args = [...`-n -M prepared -P 1 -T ${seconds + 60} -c ${clients} -f -`.split(' '), url];
  // Linux may share the processor by session. Like the port, the bare relay must not share its part with pgbench.
  using pgbench = spawn(join(programs, 'pgbench'), args, { detached: true, timeout: 1000 * (seconds + 90) });
  pgbench.stdin.end(script);
  let last = { seconds: 0, total: 0 };
  let warm: typeof last | undefined;
  for await (const line of createInterface(pgbench.stderr)) {
    const progress = /^progress: ([\d.]+) s, ([\d.]+) tps.*, 0 failed/.exec(line)?.map(Number);
    if (progress === undefined) throw new Error(`${name}: ${line}`);
    last = { seconds: progress[1]!, total: last.total + (progress[1]! - last.seconds) * progress[2]! };
    if (last.total >= warmUpTransactions * clients) warm ??= last;
    if (
      warm !== undefined &&
      Math.round(last.seconds - warm.seconds) >= wantedSeconds &&
      last.total > warm.total
    )
      return { rate: (last.total - warm.total) / (last.seconds - warm.seconds), total: last.total };
  }
  throw new Error(`${name}: pgbench has made no progress`);
}

/** Node compiles the hot code only after some thousand transactions. */
async function warmUp(url: string): Promise<void> {
  for (const clients of [8, 4]) await runTurn({ name: 'the warm-up', url, script: transfer }, clients);
}

async function measureNear({ nodes }: Servers, { url, writer }: Port): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const primary = await makePrimary(stack.use(await startBenchServers(3)));
  const direct = applicationUrl(writer);
  const bouncer = pgbouncerPath === undefined ? null : stack.use(await startPgBouncer(direct, 'session'));
  if (bouncer === null) say('  left out: PgBouncer, because it is not installed');
  const writes = { script: transfer, against: 'no waiting' };
  const reads = { script: read, against: 'direct reads' };
  // Edges stay expedited for a second after a wait. So the turn without waiting does not follow one that waits.
  const ways: Way[] = [
    { name: 'standbys', url: applicationUrl(primary), script: transfer },
    { name: 'no waiting', url: direct, script: transfer, against: 'standbys', targets: targetsOf.noWaiting },
    { name: 'bound, relayed at one', url: `${url}?options=-c%20pgquorum.consistency%3Done`, ...writes },
    ...(full ? [{ name: 'each session calls', url: direct, ...writes, script: transferAndCall }] : []),
    { name: 'the port', url, ...writes, targets: targetsOf.commits },
    { name: 'direct reads', url: direct, script: read },
    { name: 'reads through the port', url, ...reads, targets: targetsOf.reads },
    { name: 'reads through a bare relay', url: await startBareRelay(stack, writer), ...reads },
    ...(bouncer === null ? [] : [{ name: 'reads through PgBouncer', url: bouncer.url, ...reads }]),
  ];
  const catchUp = (): Promise<number> =>
    withClient(writer.url, (client) => timed(() => client.query(catchUpSql)));
  await settle([...nodes, primary]);
  await warmUp(url);
  for (const clients of [16, 1]) {
    const rates = new Map<string, number[]>([...ways, applied].map(({ name }) => [name, []]));
    for (let round = 0; round < rounds; round += 1)
      for (const way of ways) {
        const { rate, total } = await runTurn(way, clients);
        rates.get(way.name)!.push(rate);
        // No turn pays for the backlog of the one before it.
        const behindMs = way.name === 'standbys' || way.script === read ? 0 : await catchUp();
        if (way.name === applied.against)
          rates.get(applied.name)!.push(total / (total / rate + behindMs / 1000));
      }
    for (const { name, against, targets } of [...ways, applied]) {
      const all = rates.get(name)!;
      show({
        name: `${clientsText(clients)}: ${name}`,
        value: `${whole(median(all))}/s (${whole(Math.min(...all))} to ${whole(Math.max(...all))})`,
        ratio: against === undefined ? undefined : median(all) / median(rates.get(against)!),
        against,
        ...targets?.[clients],
      });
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
  await warmUp(url);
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
      limit: { atMost: 1.5 },
      goal: { atMost: 1.25 },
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
