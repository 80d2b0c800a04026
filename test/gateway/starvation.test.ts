/**
 * Starves a gateway and two replicators: the smallest pools, locked tables, frozen servers and processes, servers
 * without a free connection, callers that leave, and deadlines of a few milliseconds, all at random. Requests may fail.
 * But no process may end, no answer may be a 500, and nothing but log lines may be printed. Afterwards the cluster is
 * healthy, has every acknowledged write, and the processes have given back their connections and their memory.
 *
 * The starving takes 25 seconds. In the long form it takes twenty minutes for each change log.
 *
 *   PGQUORUM_TEST_SEED=<seed>    repeats the random choices, but not the timing
 *   PGQUORUM_TEST_SECONDS=<n>    how long the starving takes
 *   PGQUORUM_TEST_LOG=kafka      the change log
 */
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { query } from '#testing/query.pg.ts';
import { type TestServer } from '#testing/servers.pg.ts';
import { askedLog, askedSeconds, isLong, seedOr } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { convergedServers } from '../harness/checkers/states.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { AppProcess } from '../harness/processes.ts';
import type { Program } from '../harness/program.ts';
import { Prng } from '../simulation/prng.ts';
import { Callers, collections, definitionOf } from './starvation/callers.ts';
import { hardshipNames, starve } from './starvation/hardships.ts';

const seconds = askedSeconds ?? (isLong ? 1200 : 25);
const seed = seedOr();
const logs = askedLog === undefined ? await changeLogs(['wal']) : [askedLog];

const connectionsPerNode = 8;
/** Two of the connections are only for probes. */
const poolMax = connectionsPerNode - 2;
const requestsPerSecond = 25;
/**
 * The allowed growth of memory, for a run of any length. A process keeps what it allocates when a code path first runs.
 */
const bytesMoreMax = 10 * 1024 * 1024;

interface Usage {
  readonly heapBytes: number;
  readonly bufferBytes: number;
  readonly sockets: number;
  readonly timers: number;
}

test.each(logs)(
  `processes survive ${seconds} seconds of starvation and give everything back (%s)`,
  async (log) => {
    process.stderr.write(`starvation: PGQUORUM_TEST_SEED=${seed}\n`);
    const usage = JSON.stringify(join(projectRoot, 'test/gateway/starvation/usage.mjs'));
    await using cluster = await startCluster({
      servers: true,
      major: [18, 16, 18],
      brokers: log === 'kafka' ? 'own' : [],
      children: 'all',
      replicatorEnv: { PGQUORUM_REPLICATOR_NODES: 'n2,n3' },
      started: 'nodes',
      tuning: { requestsWaitingMax: 16 },
      env: {
        PGQUORUM_CONNECTIONS_PER_NODE: String(connectionsPerNode),
        PGQUORUM_REQUESTS_MAX: '64',
        NODE_OPTIONS: `--trace-warnings --expose-gc --import=${usage}`,
      },
    });
    const programs = [...cluster.gateways, cluster.replicator, cluster.program('replicator', { beside: 0 })];
    await run(cluster, programs).catch((cause: unknown) => {
      throw new Error(['starvation did harm', ...programs.flatMap(complaintsOf)].join('\n'), { cause });
    });
  },
);

async function run(cluster: Cluster, programs: readonly Program[]): Promise<void> {
  await Promise.all(programs.map((program) => program.start()));
  const apps = programs.map((program) => program.process);
  const gateway = await cluster.gateways[0]!.process.listening();
  const { http } = gateway;
  await createCollections(http);
  await healthy(http);
  const before = await Promise.all(apps.map(usageOf));

  const prng = new Prng(seed);
  const callers = new Callers(gateway, prng);
  const end = new AbortController();
  // First wait for some acknowledged writes that could be lost. A slow machine may complete none during the faults.
  const starving = eventually(
    'some writes are acknowledged',
    () => callers.acknowledged.length >= 5,
    longWait,
  )
    .then(() => starve({ servers: cluster.servers, apps }, prng, AbortSignal.timeout(seconds * 1000)))
    .finally(() => end.abort());
  const [hardships] = await Promise.all([starving, callers.run(requestsPerSecond, end.signal)]);
  callers[Symbol.dispose]();
  process.stderr.write(`starvation: ${JSON.stringify({ hardships, outcomes: callers.outcomes })}\n`);

  for (const app of apps) app.checkRunning();
  expect(callers.wrong.slice(0, 20)).toEqual([]);
  expect(programs.flatMap(complaintsOf)).toEqual([]);
  // Checks that the run was hard enough: every kind of fault happened, and some callers left or timed out.
  expect(Object.keys(hardships).sort()).toEqual(hardshipNames.toSorted());
  expect(Object.keys(callers.outcomes)).toEqual(expect.arrayContaining(['200', 'left', 'timeout']));

  await healthy(http);
  for (const name of ['docs', 'leased', 'tallies']) await convergedServers(cluster.servers, name);
  const lost = 'select id from unnest($1::text[]) id except select id from docs';
  expect(await query(cluster.servers[0]!, lost, [callers.acknowledged])).toEqual([]);

  await nothingIsBusy(http, cluster.servers);
  for (const [at, { name, process: app }] of programs.entries())
    await holdsNoMoreThan(before[at]!, name, app);
  await Promise.all(programs.map((program) => program.stop()));
  expect(programs.flatMap(complaintsOf)).toEqual([]);
}

async function createCollections(http: string): Promise<void> {
  for (const [name, more] of Object.entries(collections))
    await eventually(`collection ${name} is created`, async () => {
      const answer = await fetch(`${http}/v1/collections/${name}`, {
        method: 'PUT',
        headers: { 'content-type': 'application/json' },
        body: JSON.stringify(definitionOf(more)),
      });
      if (!answer.ok) throw new Error(await answer.text());
      return true;
    });
}

/** Waits until `check` no longer throws, and fails with what it threw last. */
async function passes(what: string, check: () => Promise<void>): Promise<void> {
  await eventually(what, () => check().then(() => true), { ...longWait, everyMs: 1000 });
}

const healthy = (http: string): Promise<void> =>
  passes('the cluster is healthy', async () => {
    const health = (await (await fetch(`${http}/v1/cluster/health`)).json()) as { problems: unknown };
    expect(health.problems).toEqual([]);
  });

/** Returns lines that are not log lines, such as warnings of Node, and errors that only a bug in pgquorum can cause. */
function complaintsOf({ name, log }: Program): string[] {
  const mistake = /"type":"(Type|Range|Reference)Error"|"msg":"request failed"|^\{"level":60/;
  const lines = log.split('\n').slice(0, -1);
  const found = lines.filter((line) => !line.startsWith('{"level":') || mistake.test(line));
  return found.slice(0, 40).map((line) => `${name}: ${line.slice(0, 2500)}`);
}

/**
 * Checks that no request still holds a slot or a connection, that no pool has become smaller, and that no session is in
 * a transaction or waits for a lock.
 */
const nothingIsBusy = (http: string, servers: readonly TestServer[]): Promise<void> =>
  passes('nothing is busy', async () => {
    const metrics = (await (await fetch(`${http}/metrics`)).text()).split('\n');
    const held = /^pgquorum_(requests|client_leases|pool_connections)\{(?!.*state="(idle|other|unopened)")/;
    const gauges = metrics.filter((line) => held.test(line));
    expect(gauges.length).toBeGreaterThan(6);
    // The request for the metrics counts itself.
    expect(gauges.filter((line) => !line.endsWith(line.includes('"running"') ? ' 1' : ' 0'))).toEqual([]);
    for (const { name } of servers) {
      const places = metrics.filter((line) => line.startsWith(`pgquorum_pool_connections{node="${name}"`));
      expect(places.reduce((sum, line) => sum + Number(line.split(' ').at(-1)), 0)).toBe(poolMax);
    }
    for (const server of servers)
      expect(
        await query(
          server,
          `select application_name, state, query from pg_stat_activity
           where backend_type = 'client backend' and xact_start < now() - interval '3 seconds'`,
        ),
      ).toEqual([]);
  });

const usageOf = (app: AppProcess): Promise<Usage> => app.ask<Usage>('usage');

/** Pools close their idle connections after half a minute. A few may be opened for a moment at any time. */
const holdsNoMoreThan = (before: Usage, name: string, app: AppProcess): Promise<void> =>
  passes(`the ${name} has given back its connections and its memory`, async () => {
    const after = await usageOf(app);
    expect(after.sockets).toBeLessThanOrEqual(before.sockets + 6);
    expect(after.timers).toBeLessThanOrEqual(before.timers + 10);
    expect(after.heapBytes).toBeLessThanOrEqual(before.heapBytes + bytesMoreMax);
    expect(after.bufferBytes).toBeLessThanOrEqual(before.bufferBytes + bytesMoreMax);
    process.stderr.write(`starvation: ${name} ${JSON.stringify({ before, after })}\n`);
  });
