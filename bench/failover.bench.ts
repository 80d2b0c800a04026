/**
 * Measures the time from a failure of the writer to the next commit, as a client of the SQL port sees it. Each of three
 * nodes has a region with its own replicator and gateway. The client is in another region than the writer. It commits
 * one update after the other, and connects again after an error. A figure is its longest pause between two commits.
 *
 * Variants: `near` has no delay between the regions. `far` has them far apart.
 * Sizes: BENCH_ROUND_TRIP_MS (80).
 *
 *     npx node dist/bench/failover.bench.js [near] [far]
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { isDatabaseError } from '#core/postgres/classify.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { Regions } from '#local-cluster/regions.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { PgquorumClient } from '../libs/client/index.ts';
import { chosen, finish, median, rounds, show, size, title, whole } from './setup/figures.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';
import {
  attachTables,
  createTables,
  settingsIn,
  startPort,
  startReplicators,
  type Port,
} from './setup/sql-port.ts';

const variants = chosen(['near', 'far']);
const roundTripMs = size('ROUND_TRIP_MS', 80);
/** The default of PGQUORUM_FAILURE_TIMEOUT_MS. Only a silent region has to wait for it. */
const failureTimeoutMs = 5000;
const updateSql =
  'update account set balance = balance + 1 where id = 1 returning inet_server_port() as port';

interface Failure {
  readonly name: string;
  /** The most failure timeouts that it may cost, without and with distance. */
  readonly atMost: Readonly<Record<'near' | 'far', number>>;
  /** The writer also leads the Raft group, so an election must come first. */
  readonly leads?: boolean;
  readonly begin: (writer: TestServer, api: PgquorumClient, other: TestServer) => unknown;
  readonly end?: (writer: TestServer) => unknown;
}

/** Returns the longest pause between two commits, from before the failure until another server has taken five. */
async function longestPauseMs(url: string, writer: TestServer, fail: () => unknown): Promise<number> {
  const times: number[] = [];
  let elsewhere = 0;
  const write = async (): Promise<void> => {
    while (elsewhere < 5)
      await withClient(url, async (client) => {
        while (elsewhere < 5) {
          const { rows } = await client.query<{ port: number }>(updateSql);
          times.push(performance.now());
          if (rows[0]!.port !== writer.port) elsewhere += 1;
          await sleep(5);
        }
      }).catch((error: Error) => {
        if (!isDatabaseError(error.cause ?? error)) throw error;
        return sleep(20);
      });
  };
  const writing = write();
  await eventually('the client commits', () => times.length >= 20, longWait);
  const from = times.length;
  await Promise.all([fail(), writing]);
  return Math.max(...times.slice(from).map((time, at) => time - times[from + at - 1]!));
}

title('from a failure of the writer to the next commit');
{
  await using servers = await startBenchServers(3);
  const { nodes } = servers;
  await initCluster({ nodes: addresses(nodes), cluster: clusterName, log: 'wal' });
  for (const node of nodes) await createTables(node);
  await using stack = new AsyncDisposableStack();
  const regions = stack.use(await Regions.of(addresses(nodes)));
  await startReplicators(stack, servers, regions);
  const ports: Port[] = [];
  for (const { name } of nodes) ports.push(await startPort(stack, servers, settingsIn(name, regions)));
  await attachTables(ports[0]!);
  const apis = ports.map(({ gateway }) => new PgquorumClient({ url: `http://127.0.0.1:${gateway.port}` }));

  const recovered = (): Promise<boolean> =>
    eventually(
      'the cluster is healthy',
      async () => {
        await apis[0]!.cluster.dismissLateTransactions({});
        const healths = await Promise.all(apis.map((api) => api.cluster.health()));
        return healths.every(({ status, writer }) => status === 'healthy' && writer?.open === true);
      },
      { ...longWait, everyMs: 1000 },
    );

  const failures: Failure[] = [
    {
      name: 'a move',
      atMost: { near: 0.2, far: 0.4 },
      begin: (_, api, other) => api.cluster.moveWriter({ to: other.name }),
    },
    {
      name: 'a killed server',
      atMost: { near: 0.4, far: 0.8 },
      begin: (writer) => writer.kill9(),
      end: (writer) => writer.start(),
    },
    {
      name: 'a killed leader',
      leads: true,
      atMost: { near: 1, far: 1.4 },
      begin: (writer) => writer.kill9(),
      end: (writer) => writer.start(),
    },
    {
      name: 'a silent region',
      atMost: { near: 1.6, far: 2 },
      begin: ({ name }) => regions.cutOff(name),
      end: ({ name }) => {
        regions.reconnect();
        for (const link of regions.linksOf(name)) link.reset();
      },
    },
  ];
  for (const variant of variants) {
    if (variant === 'far') regions.shape({ roundTripMs });
    for (const { name, atMost, leads = false, begin, end } of failures) {
      const times: number[] = [];
      for (let round = 0; round < rounds; round += 1) {
        await recovered();
        const { leader } = await apis[0]!.cluster.topology();
        const place = nodes.findIndex((node) => (node.name === leader) === leads);
        await apis[0]!.cluster.moveWriter({ to: nodes[place]!.name });
        const writer = nodes[place]!;
        const other = (place + 1) % nodes.length;
        const fail = () => begin(writer, apis[other]!, nodes[other]!);
        times.push(await longestPauseMs(ports[other]!.url, writer, fail));
        await end?.(writer);
      }
      show({
        name: variant === 'far' ? `${name}, ${roundTripMs} ms apart` : name,
        value: `${whole(median(times))} ms (${whole(Math.min(...times))} to ${whole(Math.max(...times))})`,
        ratio: median(times) / failureTimeoutMs,
        against: 'the failure timeout',
        limit: { atMost: atMost[variant] },
      });
    }
  }
}
finish();
