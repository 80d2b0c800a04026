/**
 * Applications use the SQL port while the writer moves and fails. The nodes are 150 ms apart, and have the default
 * settings. The applications and their gateway are beside the second node, and each fault hits the first.
 *
 * A pause is the longest time between two acknowledgements, so it includes a login and a write. The limits are wall
 * times, which need an idle machine: `npm run soak:applications -- -t 'the port'`.
 */
import { rm } from 'node:fs/promises';
import { expect, test } from '@jest/globals';
import { loadSettings } from '#testing/settings.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { freeze } from '../harness/faults/processes.ts';
import type { Heal } from '../harness/run.ts';
import { sqlPortEnv } from '../harness/sql-port.ts';
import { appUrl, asApp, migrationRole } from '../schemas/application.ts';
import { admitToPort } from '../schemas/port-application.ts';
import { plainClient, plainTableSql, prepareGitea, prepareQueue, type Client } from './port-clients.ts';
import { pgquorum, startRegions } from './regions.ts';

const testMs = 3_600_000;
const home = 1;
const limitsMs = { move: 2000, afterFailureTimeout: 5000 };

const say = (line: string): void => void process.stderr.write(`${line}\n`);
const seconds = (ms: number): string => `${(ms / 1000).toFixed(1)} s`;

/** Each fault takes the server together with its replicator. The last one cannot be healed. */
const faults: Record<string, (cluster: Cluster) => Promise<Heal | null> | Heal> = {
  'is killed': async ({ servers: [server], replicator }) => {
    await Promise.all([server!.kill9(), replicator.kill()]);
    return () => server!.start().then(() => replicator.start());
  },
  'is frozen': ({ servers: [server], replicator }) => {
    const thaws = [server!, replicator].map(freeze);
    return () => thaws.map((thaw) => thaw());
  },
  'is cut off': (cluster) => {
    cluster.regions.cutOff(cluster.regionOf(0));
    return () => cluster.regions.reconnect();
  },
  'loses its disk': async (cluster) => {
    const [server] = cluster.servers;
    await Promise.all([server!.kill9(), cluster.replicator.kill()]);
    // This process relays the links between the regions, so it must not block.
    await rm(server!.dataDir, { recursive: true });
    cluster.places = [1, 2];
    return null;
  },
};

/** The nodes are still near each other, so that the tables are attached quickly. */
async function startNear(): Promise<Cluster> {
  const env = { ...sqlPortEnv, PGQUORUM_SQL_ROLES: migrationRole };
  const cluster = await startRegions({
    // Gitea's driver refuses the single iteration that other tests use.
    servers: { settings: { scram_iterations: '4096' } },
    children: 'all',
    gateways: 0,
    shape: () => undefined,
    env,
  });
  await admitToPort(cluster);
  cluster.gateways.push(cluster.program('gateway', { beside: home }));
  await cluster.gateways[0]!.start();
  return cluster;
}

/** Restarts the programs, so that they measure the new distances. Returns the address of the port. */
async function moveApart(cluster: Cluster): Promise<string> {
  const programs = [...cluster.replicators, ...cluster.gateways];
  await cluster.caughtUp();
  await Promise.all(programs.map((program) => program.stop()));
  cluster.regions.shape({ roundTripMs: 150 });
  await Promise.all(programs.map((program) => program.start()));
  await cluster.healthy();
  await moveWriter(cluster, home);
  return Object.assign(new URL(appUrl(cluster, home)), { port: String(cluster.gateways[0]!.sqlPort) }).href;
}

const moveWriter = (cluster: Cluster, place: number): Promise<unknown> =>
  cluster.client().cluster.moveWriter({ to: cluster.nodes[place]!.name, timeoutMs: 120_000 });

/** Opens a session of the port. Its first statement looks for all writes that were acknowledged so far. */
async function lookForWrites(cluster: Cluster, url: string, clients: readonly Client[]) {
  await using session = await cluster.session(url);
  const labels = clients.flatMap(({ acknowledged }) => acknowledged.map(({ label }) => label));
  const absent = ['select unnest($1::text[])', ...clients.map((client) => client.labels)].join(' except ');
  const { rows } = await session.query<{ port: number; missing: string[] }>(
    `select inet_server_port() as port, array(${absent}) as missing`,
    [labels],
  );
  const { port, missing } = rows[0]!;
  return {
    node: cluster.servers.find((server) => server.port === port)!.name,
    count: labels.length,
    missing,
  };
}

const allWrite = (clients: readonly Client[], sinceMs = performance.now()): Promise<unknown> =>
  Promise.all(
    clients.map(({ name, acknowledged }) =>
      eventually(`a write succeeds for ${name}`, () => (acknowledged.at(-1)?.atMs ?? 0) > sinceMs, longWait),
    ),
  );

function pauseOf({ acknowledged }: Client, sinceMs: number): number {
  const pauses = acknowledged.map(
    ({ atMs }, at) => atMs - Math.max(sinceMs, acknowledged[at - 1]?.atMs ?? 0),
  );
  return Math.max(...pauses);
}

/**
 * Moves the writer through all regions, and then plays the faults. Returns the pauses of a plain client that were too
 * long. Those of the applications are only printed: a request with many statements takes seconds on a far writer.
 */
async function moveAndFail(
  cluster: Cluster,
  url: string,
  applications: readonly Client[],
): Promise<string[]> {
  const plain = plainClient(cluster, url);
  const clients = [plain, ...applications];
  const tooLong: string[] = [];
  const measure = async <T>(what: string, limitMs: number, act: () => Promise<T> | T): Promise<T> => {
    // This session ends with those of the applications, so its successor is among the first on the next writer.
    await using witness = await cluster.session(url);
    const ended = new Promise((resolve) => witness.once('end', resolve));
    const { node: before } = await cluster.client().cluster.writer();
    const look = async () => {
      const seen = await ended.then(() => lookForWrites(cluster, url, clients));
      return seen.node !== before && seen;
    };
    const beganMs = performance.now();
    const [result, { node, count, missing }] = await Promise.all([
      act(),
      eventually('another node is the writer', look),
    ]);
    say(`${before} ${what}: ${node} lacks ${missing.length} of ${count} acknowledged writes`);
    expect(missing).toEqual([]);
    await allWrite(clients);
    say(
      `  pauses: ${clients.map((client) => `${client.name} ${seconds(pauseOf(client, beganMs))}`).join(', ')}`,
    );
    if (pauseOf(plain, beganMs) >= limitMs)
      tooLong.push(`${before} ${what}: ${seconds(pauseOf(plain, beganMs))}`);
    return result;
  };
  const handOver = (place: number) => measure('hands over', limitsMs.move, () => moveWriter(cluster, place));

  await allWrite(clients);
  for (const place of [0, home, 2, 0]) await handOver(place);
  await cluster.caughtUp();
  expect((await cluster.everywhere('table pgquorum.conflict')).flat()).toEqual([]);

  const limitMs = loadSettings(cluster.env()).failureTimeoutMs + limitsMs.afterFailureTimeout;
  for (const [what, fault] of Object.entries(faults)) {
    // This is the slowest case: the other nodes must elect a leader before the lease can end.
    const to = cluster.nodes[0]!.name;
    await eventually('the writer leads', () => cluster.client().cluster.transferLeader({ to }), longWait);
    const heal = await measure(what, limitMs, () => fault(cluster));
    if (heal === null) break;
    await heal();
    await cluster.ready();
    await cluster.caughtUp();
    await cluster.healthy();
    // The late commits of the first node may conflict, but must not replace what the next writer has acknowledged.
    const conflicts = await cluster.query(
      home,
      'select collection, key, loser_origin::int from pgquorum.conflict',
    );
    say(`  it has returned; conflicts so far: ${conflicts.length}`);
    expect(conflicts.filter((conflict) => conflict['loser_origin'] !== cluster.numbered[0]!.number)).toEqual(
      [],
    );
    await handOver(0);
  }
  await plain[Symbol.asyncDispose]();
  expect((await lookForWrites(cluster, url, clients)).missing).toEqual([]);
  return tooLong;
}

test(
  'Gitea and pg-boss lose no write through the port',
  async () => {
    await using cluster = await startNear();
    const startGitea = await prepareGitea(cluster);
    const startQueue = await prepareQueue(cluster);
    await asApp(cluster, 0, plainTableSql);
    await pgquorum(cluster, 'attach', '--schema', 'public', '--schema', 'pgboss', '--fix');
    const url = await moveApart(cluster);
    const users = await startGitea(url);
    const { sender, workers } = startQueue(url);
    const tooLong = await moveAndFail(cluster, url, [...users, sender, workers]);

    for (const client of [...users, sender]) await client[Symbol.asyncDispose]();
    const unfinished = `select id, state from pgboss.job where name = 'mail' and state <> 'completed'`;
    const isDone = async () => (await asApp(cluster, home, unfinished)).length === 0;
    await eventually('all jobs are completed', isDone, { ...longWait, everyMs: 1000 });
    const attempts = workers.acknowledged.map(({ label }) => label);
    say(
      `${sender.acknowledged.length} jobs were acknowledged, and the workers made ${attempts.length} attempts`,
    );
    expect(attempts.filter((attempt, at) => attempts.indexOf(attempt) !== at)).toEqual([]);
    expect(tooLong).toEqual([]);
  },
  testMs,
);

test.each([1000, 1_000_000])(
  'with %i rows, writes through the port resume in time',
  async (rows) => {
    await using cluster = await startNear();
    await asApp(cluster, 0, plainTableSql);
    // Existing rows are loaded directly into the other nodes, which is much cheaper than the change log.
    await asApp(cluster, 0, `insert into plain select generate_series(1001, ${rows}); analyze plain`);
    await pgquorum(cluster, 'attach', '--schema', 'public');
    await cluster.caughtUp();
    for (const counted of await cluster.everywhere('select count(*)::int from plain'))
      expect(counted).toEqual([{ count: rows }]);
    expect(await moveAndFail(cluster, await moveApart(cluster), [])).toEqual([]);
  },
  testMs,
);
