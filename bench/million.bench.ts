/**
 * Runs a million rows on three nodes, each of which holds all of them. The rows are blended from real embeddings, and
 * lifted to 768 dimensions (setup/corpus.ts).
 *
 *     npx node dist/bench/million.bench.js [searches] [start] [join] [backup] [restore]
 *
 * It always loads a quarter of the rows, searches, loads the rest, and searches again. So these two sizes are not
 * measured in turns. One client searches, and the pages that it reads are cached. Each search has a new filter, and
 * rows are replaced meanwhile. The variants come afterwards:
 *
 * - `searches`: nothing more.
 * - `start`: a new gateway starts, and loads the codes.
 * - `join`: a fourth node joins, and leaves again.
 * - `backup`: a backup into a folder. `restore` also drops the collection, and restores it.
 *
 * Sizes: BENCH_ROWS (1,000,000), BENCH_NODES (3, which is the most) and BENCH_SEARCHES (500).
 * Allow 60 GB in TMPDIR.
 */
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { until } from '#core/platform/loops.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { PgquorumClient, type StartedJob } from '../libs/client/index.ts';
import { CorpusCollection } from './setup/corpus-collection.ts';
import { loadBlendedCorpus } from './setup/corpus.ts';
import { awaitIdle, memoryOf, processCpuMs, serverCpuMs } from './setup/cpu.ts';
import {
  leastEffort,
  measure,
  showRecall,
  timeText,
  usualRecall,
  usualRecallTargets,
  type Measured,
} from './setup/equal-recall.ts';
import { chosen, finish, phase, rate, say, show, size, timed, title, whole } from './setup/figures.ts';
import { newFilters, noFilter } from './setup/filters.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { awaitIndexes } from './setup/indexer.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';

const parts = chosen(['searches', 'start', 'join', 'backup', 'restore']);
const rows = size('ROWS', 1_000_000);
const quarter = Math.ceil(rows / 4);
const gatewayMiBMax = 400;
const stepMsMax = 3_600_000;
const progressEvery = { rows: 125_000, ms: 30_000 };

const corpus = await loadBlendedCorpus();
await using stack = new AsyncDisposableStack();
const servers = stack.use(await startBenchServers(4, { min_wal_size: '1GB', max_wal_size: '1GB' }));
const nodes = servers.nodes.slice(0, Math.min(3, size('NODES', 3)));
const spare = servers.nodes[3]!;
const settings = {
  PGQUORUM_NODES: JSON.stringify(addresses(nodes)),
  PGQUORUM_BACKUP_TARGET: join(servers.folder, 'backups'),
  PGQUORUM_PG_BIN: (await testInstallation(spare.major)).folder,
};
mkdirSync(settings.PGQUORUM_BACKUP_TARGET);
await initCluster({ nodes: addresses(nodes), cluster: clusterName, log: 'wal' });
const startReplicator = ({ name }: TestServer) =>
  ReplicatorProcess.start({ pair: { servers }, serves: [name], settings });
for (const node of nodes) stack.use(await startReplicator(node));
const gateway = stack.use(await GatewayProcess.start(servers, settings));
const api = new PgquorumClient({ url: `http://127.0.0.1:${gateway.port}` });
const docs = await new CorpusCollection({ name: 'docs', corpus, sender: gateway.sender }).create('async');

const seconds = (ms: number): string => `${(ms / 1000).toFixed(1)} s`;

/** Waits until each of these nodes has all rows, and their codes. */
async function awaitRows(holders: readonly TestServer[]): Promise<void> {
  for (const { name, url } of holders) {
    const hasAll = async (): Promise<boolean> => {
      const found = await withClient(url, (client) =>
        client.query<{ count: number }>('select count(*)::int from public.docs'),
      );
      return found.rows[0]!.count === docs.rows.count;
    };
    if (!(await until(hasAll, { everyMs: 3000, withinMs: stepMsMax })))
      throw new Error(`node ${name} does not have ${whole(docs.rows.count)} rows`);
  }
  await awaitIndexes(holders, docs.name);
}

async function awaitJob(started: StartedJob): Promise<void> {
  let saidAt = performance.now();
  await api.jobs.wait(started, {
    deadlineMs: stepMsMax,
    onProgress: ({ progress, error }) => {
      if (performance.now() - saidAt < progressEvery.ms) return;
      saidAt = performance.now();
      say(`  ${JSON.stringify(progress)} ${error?.detail ?? ''}`);
    },
  });
}

function showMemory(name: string, { pid }: GatewayProcess): void {
  const { now, highest } = memoryOf(pid);
  show({
    name,
    value: `${whole(highest)} MiB (now ${whole(now)})`,
    ratio: highest / gatewayMiBMax,
    against: `${gatewayMiBMax} MiB`,
    limit: { atMost: 1.7 },
    goal: { atMost: 1 },
  });
}

async function loadTo(goal: number): Promise<void> {
  const where = nodes.length === 1 ? 'one node' : `${nodes.length} nodes`;
  title(`loading up to ${whole(goal)} ${corpus.about} on ${where}, at quorum`);
  const added = goal - docs.rows.count;
  const began = performance.now();
  while (docs.rows.count < goal) {
    await docs.load(Math.min(goal, docs.rows.count + progressEvery.rows));
    say(`  ${whole(docs.rows.count)} rows after ${seconds(performance.now() - began)}`);
  }
  await awaitRows(nodes);
  const name = `loading ${goal === rows ? 'the rest' : 'a quarter'}, until all is indexed`;
  show({ name, value: `${whole(rate(added, performance.now() - began))} rows/s` });
  await settle(nodes, { skipsToast: true });
}

let msOfQuarter: number | undefined;

async function compareWithQuarter(): Promise<void> {
  const index = docs.searched('async', noFilter);
  const ways = [{ index, effort: {} }, await leastEffort(index, usualRecall)];
  const [byDefault, tuned] = (await measure(ways)) as [Measured, Measured];
  const name = `${noFilter.name}, at ${usualRecall}`;
  const isQuarter = docs.rows.count === quarter;
  if (isQuarter) msOfQuarter = tuned.ms;
  const compared = {
    ratio: tuned.ms / (msOfQuarter ?? NaN),
    against: 'a quarter',
    limit: { atMost: 4 },
    goal: { atMost: 3 },
  };
  show({ name: `${noFilter.name}, by default`, value: timeText(byDefault) });
  show({ name, value: timeText(tuned), ...(isQuarter ? {} : compared) });
  showRecall(`${name}: recall`, tuned.recall, usualRecallTargets);
}

async function measureSearches(): Promise<void> {
  await docs.awaitCodes();
  await docs.whileReplacing(() => docs.warmUp(newFilters));
  await awaitIdle(() => nodes.reduce((sum, node) => sum + serverCpuMs(node), processCpuMs(gateway.pid)));
  await docs.whileReplacing(async () => {
    await compareWithQuarter();
    await docs.compareFilters(
      newFilters.map((kind) => ({ kind, limit: { atMost: 1.6 }, goal: { atMost: 1.2 } })),
    );
  });
  showMemory('highest resident memory of the gateway', gateway);
}

async function measureStart(): Promise<void> {
  const began = performance.now();
  const showSince = (name: string): void => show({ name, value: seconds(performance.now() - began) });
  await using started = await GatewayProcess.start(servers, settings);
  const collection = new CorpusCollection({ name: docs.name, corpus, sender: started.sender });
  await collection.search(0);
  showSince('until its first answer');
  await collection.awaitCodes();
  showSince('until it compares the codes');
  await awaitIdle(() => processCpuMs(started.pid));
  showSince('until it has been idle for a second');
  showMemory('its highest resident memory', started);
}

async function measureJoin(): Promise<void> {
  const began = performance.now();
  const started = await api.replication.resize({ add: addresses([spare]) });
  // A replicator refuses to start for a node that the cluster does not know yet.
  const isKnown = async (): Promise<boolean> =>
    (await api.cluster.topology()).nodes.some(({ name }) => name === spare.name);
  await until(isKnown, { everyMs: 200, withinMs: 60_000 });
  await using _replicator = await startReplicator(spare);
  await awaitJob(started);
  await awaitRows([spare]);
  show({ name: 'a join, until all is indexed', value: seconds(performance.now() - began) });
  // The restore needs the disk space.
  await awaitJob(await api.replication.removeReplica(spare.name));
  await withClient(spare.superUrl, (client) => client.query('drop table public.docs cascade'));
}

async function measureBackup(): Promise<void> {
  show({ name: 'a backup', value: seconds(await timed(async () => awaitJob(await api.backups.create()))) });
  if (!parts.includes('restore')) return;
  await api.collections.drop(docs.name);
  const began = performance.now();
  await awaitJob(await api.backups.restore({ collections: [docs.name] }));
  await awaitRows(nodes);
  show({ name: 'a restore, until all is indexed', value: seconds(performance.now() - began) });
  await docs.awaitCodes();
  const [restored] = await measure([{ index: docs.searched('async', noFilter), effort: {} }]);
  showRecall('recall after the restore', restored!.recall, usualRecallTargets);
}

await loadTo(quarter);
await phase(`searches among a quarter, ${whole(quarter)} rows`, measureSearches);
await loadTo(rows);
await phase(`searches among all ${whole(rows)} rows`, measureSearches);
await phase('a gateway starts', measureStart, { isChosen: parts.includes('start') });
await phase('a fourth node joins', measureJoin, { isChosen: parts.includes('join') });
await phase('backup and restore', measureBackup, {
  isChosen: parts.includes('backup') || parts.includes('restore'),
});
finish();
