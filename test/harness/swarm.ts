/**
 * Plays drawn configurations (draw.ts) on real servers, each on a cluster of its own, and shrinks one that fails. The
 * cluster has three zones, each with a node, a replicator, a gateway and a clock. See docs/internals/chaos.md.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { awaitAll } from '#core/postgres/await-all.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { askedDraw, askedLog, askedRuns, skipped } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { dismissLate } from '../writer/writer.ts';
import { clockFaults, faults as commonFaults, startChaosCluster } from './chaos.ts';
import { healthHasNoProblem, programsStopInOrder } from './checkers/cluster.ts';
import { historyCheckers, hotRowKeepsEmbedding } from './checkers/drawn.ts';
import { confirmCommits, healthyCanWrite, type Probes } from './checkers/health.ts';
import { isAcknowledged } from './checkers/history.ts';
import { archiveKnowsTime, exactMoment, restoreChecker, type BusyMoment } from './checkers/restores.ts';
import { seed as firstSeed } from './choice.ts';
import type { Cluster } from './cluster.ts';
import { draw, isWriterFault, parseConfiguration, printConfiguration, shrink } from './draw.ts';
import type { Configuration, FaultName } from './draw.ts';
import {
  columnAdded,
  embedderComesLate,
  logMoves,
  portGoesOn,
  snapshotRestored,
  uniqueValuesClash,
  writerKilledAhead,
  writerMoved,
} from './faults/drawn.ts';
import { partition } from './faults/network.ts';
import { raisePriority } from './priority.ts';
import { Findings, Run, surely, type Checker, type Fault } from './run.ts';
import { createPortRole, sqlPortEnv } from './sql-port.ts';
import { archiveHas } from './workloads/backups.ts';
import { demands } from './workloads/demands.ts';
import { hasLateEmbedder, makeTables, type Table } from './workloads/drawn-tables.ts';
import { hasty, Writers } from './workloads/drawn.ts';
import { SchemaChangers } from './workloads/schema-changes.ts';
import { searches } from './workloads/searches.ts';
import { serverFrozen, serverKilled } from './faults/processes.ts';
import { addLearner, changeRole } from './learner.ts';

const places = [0, 1, 2];
/**
 * A fault lasts for a number of acknowledged writes, so a slow machine tests as much as a fast one. The number is lower
 * without the writers in SQL, because a fault may stop all others but the few inserts of notes.
 */
const faultLength = { withSql: 200, withoutSql: 50, minMs: 3000 };
/** With fewer acknowledged writes, the checkers would prove too little. */
const writesOfTableMin = 20;
const shrinkMs = 600_000;
export const configurationTimeoutMs = 3_600_000;

const isClockFault = (name: FaultName): boolean => name.startsWith('clock');

const hasKafka = (await kafkaAvailable()).kind === 'available';
const movesLog = ({ conditions }: Configuration): boolean =>
  conditions.includes('log moves') && hasKafka && askedLog !== 'kafka';

/**
 * A failover that moves the writer may make a schema change late, and its node must then be removed. The schema changes
 * of this run do not use the port, and count as acknowledged at once. So it lets the writer wait, as the manual
 * advises.
 */
const writerWaits = ({ conditions }: Configuration): boolean =>
  conditions.includes('writer waits') || conditions.includes('schema changes');

/** A move to Kafka restarts only the replicators of the full nodes. */
const hasLearner = (configuration: Configuration): boolean =>
  configuration.conditions.includes('learner') && !movesLog(configuration);

interface Stage {
  readonly configuration: Configuration;
  readonly run: Run;
  readonly writers: Writers;
  readonly changers: SchemaChangers;
  readonly faults: Readonly<Record<string, Fault | undefined>>;
}

/** The seeds of a test file. They are consecutive, so each can be repeated by itself. */
export const seedsOf = (usualCount: number, first = Number(firstSeed)): number[] =>
  Array.from({ length: askedRuns ?? usualCount }, (_, at) => first + at);

export const playSeed = (seed: number): Promise<void> =>
  playConfiguration(seed, askedDraw === undefined ? draw(seed) : parseConfiguration(askedDraw));

/** Throws if the configuration has a finding. Shrinking takes minutes, so CI and series of runs omit it. */
export async function playConfiguration(seed: number, drawn: Configuration): Promise<void> {
  const canPlay = (name: FaultName) =>
    !skipped.has(name) && !(isClockFault(name) && clockFaults.length === 0);
  const configuration = { ...drawn, faults: drawn.faults.filter(canPlay) };
  try {
    await play(seed, configuration);
  } catch (cause) {
    if (!(cause instanceof Findings) || process.env['CI'] || askedRuns !== undefined)
      throw new Error(`${variableOf(seed, configuration)} fails: ${String(cause)}`, { cause });
    const kind = cause.kinds[0]!;
    const endMs = performance.now() + shrinkMs;
    const stillFails = (candidate: Configuration) =>
      performance.now() < endMs &&
      (candidate.writers.includes('port') || !candidate.faults.some(isWriterFault)) &&
      play(seed, candidate).then(
        () => false,
        (failure: unknown) => failure instanceof Findings && failure.kinds.includes(kind),
      );
    const smallest = await shrink(configuration, stillFails);
    throw new Error(`the finding "${kind}" shrinks to ${variableOf(seed, smallest)}`, { cause });
  }
}

const variableOf = (seed: number, configuration: Configuration): string =>
  `PGQUORUM_TEST_SEED='${seed}:${printConfiguration(configuration)}'`;

async function play(seed: number, configuration: Configuration): Promise<void> {
  process.stderr.write(`${variableOf(seed, configuration)}\n`);
  await using stack = new AsyncDisposableStack();
  // All links between the zones pass through this process.
  stack.use(raisePriority(process.pid, -10));
  const stage = await startStage(seed, configuration, stack);
  const { run, writers } = stage;
  const hasBackups = configuration.conditions.includes('backups');
  const busyMoments = [];
  if (configuration.conditions.includes('late embedder'))
    await run.require('embedders', () => startEmbeddersLate(stage));
  for (const [at, act] of actsOf(configuration.faults).entries())
    busyMoments.push(...(await run.require('faults', () => playAct(stage, act, at === 0))));
  await stage.changers.ended();
  for (const place of run.cluster.learners)
    for (const role of ['voter', 'learner'] as const)
      await run.require('roles', () => changeRole(run.cluster, place, role));
  await checkUnderLoad(stage);

  const viewed = writers.tables.filter((table) => table.kind === 'attached' && table.has('embedder'));
  const hotRowsKeepEmbeddings: Checker = ({ cluster }) =>
    awaitAll(viewed.map((table) => hotRowKeepsEmbedding(cluster, table)));
  const healthyClusterWrites: Checker = async () => {
    for (const gateway of places)
      await eventually('the healthy cluster writes', probesOf(stage, gateway).write, { everyMs: 300 });
  };
  const lateCommitsAreDismissed: Checker = async ({ cluster }) => {
    const { items } = await surely('late transactions are listed', () =>
      cluster.client().cluster.lateTransactions(),
    );
    if (writerWaits(configuration) && items.length > 0)
      throw new Error(`late transactions: ${JSON.stringify(items)}`);
    await dismissLate(cluster);
  };
  const learnersHaveAllRows: Checker = async ({ cluster }) => {
    for (const { name } of writers.tables.filter((table) => !table.has('factor')))
      for (const place of cluster.learners) await cluster.converged(name, [0, place]);
  };
  await run.finish(
    [
      hotRowsKeepEmbeddings,
      lateCommitsAreDismissed,
      healthHasNoProblem,
      healthyClusterWrites,
      learnersHaveAllRows,
      ...historyCheckers(writers),
    ],
    [...(hasBackups ? [restoreChecker(writers, run.choice.of(busyMoments))] : []), programsStopInOrder],
  );
}

async function startStage(
  seed: number,
  configuration: Configuration,
  stack: AsyncDisposableStack,
): Promise<Stage> {
  const endpoint = stack.use(await EmbeddingEndpoint.start());
  const spare = Number(configuration.faults.includes('resize')) + Number(hasLearner(configuration));
  // A child process costs seconds, so a program is one only if a fault kills it, freezes it or sets its clock.
  const hasFault = (pattern: RegExp) => configuration.faults.some((name) => pattern.test(name));
  const changesSchema = configuration.conditions.includes('schema changes');
  const cluster = stack.use(
    await startChaosCluster({
      spare,
      ...(movesLog(configuration) ? { log: 'wal', brokers: 'shared' } : { log: askedLog }),
      shape: (regions) =>
        regions.shape({ roundTripMs: configuration.conditions.includes('distance') ? 60 : 0 }),
      children: changesSchema || hasFault(/^(clock|replicator)/) ? 'replicators' : undefined,
      gateways: 0,
      started: 'nodes',
      // All processes share one machine. A busy moment should not start an election.
      env: {
        ...endpoint.env(),
        ...sqlPortEnv,
        PGQUORUM_ARCHIVE_INTERVAL_MS: '500',
        PGQUORUM_ELECTION_TIMEOUT_MS: '3000',
      },
    }),
  );
  // Each gateway reaches the next node through a link that no other program uses.
  const linksTo: FaultProxy[] = [];
  for (const beside of places) {
    const next = (beside + 1) % places.length;
    const address = cluster.address(next, beside);
    const link = (linksTo[next] = cluster.outlasting(await FaultProxy.beforeUrl(address.url)));
    const nodes = cluster.addresses(beside).with(next, { ...address, url: link.through(address.url) });
    const isChild = beside === places.at(-1) && hasFault(/^(clock|gateway frozen)/);
    cluster.gateways.push(
      cluster.program('gateway', { beside, isChild, env: { PGQUORUM_NODES: JSON.stringify(nodes) } }),
    );
  }
  await Promise.all([...cluster.replicators, ...cluster.gateways].map((program) => program.start()));
  await Promise.all([cluster.ready(), createPortRole(cluster)]);
  const writers = cluster.use(new Writers(cluster, await makeTables(cluster, configuration)));
  if (hasLearner(configuration)) await addLearner(cluster, cluster.nodes.length - 1);
  const changers = new SchemaChangers(cluster);
  if (changesSchema) await changers.prepare();
  if (writerWaits(configuration) && configuration.writers.includes('port'))
    await surely('the writer waits', () => cluster.client().cluster.setWriterFailover({ failover: 'wait' }));
  if (configuration.conditions.includes('backups')) await startBackups(cluster);
  const workloads = [...configuration.writers, 'notes' as const].map((name) => writers.workload(name));
  if (configuration.conditions.includes('searches'))
    workloads.push((run) => searches(run, { hasRestores: configuration.faults.includes('node restored') }));
  if (configuration.conditions.includes('demands'))
    workloads.push((run) => demands(run, { hasPort: configuration.writers.includes('port') }));
  if (changesSchema) workloads.push(changers.workload);
  if (changesSchema && hasFault(/^clock/)) workloads.push(changers.sleepersCancelled);
  const faults: Partial<Record<FaultName, Fault>> = {
    'gateway loses a link': ({ place }) => partition([linksTo[place]!]),
    'node restored': snapshotRestored([changers, writers]),
    'writer moved': writerMoved,
    'writer killed ahead': writerKilledAhead,
    migration: columnAdded(writers.tables),
  };
  const run = await Run.start(cluster, workloads, { seed: String(seed) });
  return { configuration, run, writers, changers, faults: { ...commonFaults, ...faults } };
}

async function startEmbeddersLate({ configuration, run, writers }: Stage): Promise<void> {
  const embedded = writers.tables.filter((table) => hasLateEmbedder(table, configuration));
  const place = run.choice.fork('embedder').of(places);
  for (const table of embedded) await run.under([embedderComesLate(table)], place);
}

async function startBackups(cluster: Cluster): Promise<void> {
  const schedule = { everyMs: 600_000, keep: { count: 10 } };
  await surely('backups have a schedule', () => cluster.client().backups.setSchedule(schedule));
  await archiveHas(cluster, 'reachedAt');
}

/** A step of a clock overlaps with the fault before or after it. Other faults take turns. */
function actsOf(names: readonly FaultName[]): FaultName[][] {
  const acts: FaultName[][] = [[]];
  for (const name of names)
    if (acts.at(-1)!.some((other) => isClockFault(other) === isClockFault(name))) acts.push([name]);
    else acts.at(-1)!.push(name);
  return acts;
}

/** Returns the place of the node on which the faults can do the most harm, or else of a random one. */
async function victimOf({ run, writers }: Stage, act: readonly FaultName[]): Promise<number> {
  const writer = places.find((place) => place === writers.port.writer?.place);
  const hitsWriter = act.some(isWriterFault) || run.choice.fork(`${act.join()} on the writer`).chance(70);
  if (hitsWriter && writer !== undefined) return writer;
  const primary = places.find((place) => run.cluster.nodes[place]!.name === writers.primary);
  if (act.includes('gateway loses a link') && primary !== undefined) return primary;
  const archives = await run.cluster.everywhere('select from pgquorum.archive');
  const archived = places.filter((place) => archives[place]!.length > 0);
  return run.choice.fork(act.join()).of(act.some(isClockFault) && archived.length > 0 ? archived : places);
}

/** Returns moments to restore: the last one of the faults, and the first exact one after a step of a clock. */
async function playAct(stage: Stage, act: readonly FaultName[], isFirst: boolean): Promise<BusyMoment[]> {
  const { configuration, run, writers, faults } = stage;
  const hasSql = configuration.writers.some((name) => name === 'sql' || name === 'reinserts');
  const hasPort = configuration.writers.includes('port');
  const hasMisdatedCommits = act.some(isClockFault) && configuration.conditions.includes('backups');
  // A step back dates commits as early as the last heartbeat, which must lie after the moments of earlier acts.
  if (hasMisdatedCommits) await archiveKnowsTime(run.cluster);
  const place = await victimOf(stage, act);
  run.say(`${run.cluster.nodes[place]!.name}: ${act.join(', ') || 'no fault'}`);
  const beganMs = Date.now();
  let lastMs = 0;
  const drawn = act.map((name) => faults[name]!);
  // These two faults need all nodes: one adds a node, and the other alters each table by hand.
  if (!act.includes('resize') && !act.includes('migration'))
    for (const learner of run.cluster.learners) {
      const away = run.choice.fork(`${act.join()} and a learner`).of([serverKilled, serverFrozen]);
      drawn.unshift(() => away({ server: run.cluster.servers[learner]! }));
    }
  // No node may be added during a move, but a move may begin while a node joins.
  if (isFirst && movesLog(configuration))
    drawn.splice(act.includes('resize') ? drawn.length : 0, 0, logMoves);
  await run.under([...Object.values(run.faults), ...drawn], place, async () => {
    const wanted = writers.acknowledged + (hasSql ? faultLength.withSql : faultLength.withoutSql);
    await Promise.all([
      sleep(faultLength.minMs),
      eventually('the clients have written', () => writers.acknowledged >= wanted, longWait),
      // So a fault of the writer lasts until another node has taken over.
      hasPort && !writerWaits(configuration) && !act.includes('all regions cut off') && portGoesOn(run),
      run.guard('healthyCanWrite', async () =>
        run.say(`  the probe: ${await healthyCanWrite(probesOf(stage, 0))}`),
      ),
    ]);
    lastMs = Date.now();
    if (hasPort) run.say(`  the writer is ${run.cluster.nodes[writers.port.writer!.place]!.name}`);
  });
  run.say('  the faults have ended');
  await run.cluster.ready();
  if (hasMisdatedCommits) await archiveKnowsTime(run.cluster);
  const recoveredMs = Date.now();
  await run.goesOn();
  if (!hasMisdatedCommits) return [exactMoment(lastMs)];
  return [{ atMs: lastMs, earliestMs: beganMs, latestMs: recoveredMs }, exactMoment(recoveredMs)];
}

function probesOf({ run, writers }: Stage, gateway: number): Probes {
  const api = run.cluster.client(gateway);
  const patch = (name: string) =>
    api.vectors.patch(name, 'idle 2', { metadata: { probe: run.seconds } }, hasty);
  return {
    isHealthy: async () => (await api.cluster.health()).status === 'healthy',
    write: () =>
      Promise.all([confirmCommits(run.cluster, places), ...writers.tables.map(({ name }) => patch(name))]),
  };
}

/** Lets each table get a history. Then checks that commits are confirmed while a clash parks the clients' writes. */
async function checkUnderLoad({ run, writers: { tables } }: Stage): Promise<void> {
  const { cluster } = run;
  const hasHistory = ({ writes }: Table) => writes.filter(isAcknowledged).length >= writesOfTableMin;
  await eventually('each table has a history', () => tables.every(hasHistory), longWait);
  run.say('the clients have gone on');
  const clashing = tables.find((table) => table.has('unique') && !table.has('partitions'));
  if (clashing === undefined) return;
  run.say(`unique values of ${clashing.name} clash`);
  const confirmed = () => eventually('each node confirms a commit', () => confirmCommits(cluster, places));
  await run.require('clash', () =>
    run.under([uniqueValuesClash(clashing)], 0, () => run.guard('commitsAreConfirmedInClash', confirmed)),
  );
}
