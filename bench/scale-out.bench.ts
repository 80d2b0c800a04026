/**
 * Measures whether a row costs more in a larger cluster. The clusters are those of `npm start` with 3 and 6 nodes,
 * and one collection with the factor 3. Each replica set gets the same load, at a fixed rate that does not saturate the
 * machine. It needs `ss` of iproute2.
 *
 * BENCH_FULL=1 adds a cluster of 12 nodes, and measures everything again with a small table on all nodes.
 *
 *     npx node dist/bench/scale-out.bench.js [3] [6] [12]
 */
import { execFileSync } from 'node:child_process';
import { availableParallelism } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { PgquorumClient } from '../libs/client/index.ts';
import { chosen, finish, full, median, say, show, size, title, type Threshold } from './setup/figures.ts';
import { StartedCluster } from './setup/npm-start.ts';

const seconds = size('SECONDS', 15);
/** The time after the last write until the cluster counts as idle. */
const settleSeconds = size('SETTLE_SECONDS', 35);
const dimension = 768;
const batchRows = 200;
/** For each replica set. A faster machine can take more. */
const perSecond = { upserts: size('UPSERTS', 10), batches: size('BATCH_ROWS', 240) / batchRows };

const labels = {
  upsertMs: 'processor for a single upsert, ms',
  rowMs: 'processor for a row in a batch, ms',
  scaledRowMs: `the same with ${batchRows} rows for each set, ms`,
  links: 'bytes of all edges, in vectors of a row',
  asked: 'nodes that a search asks',
  idlePercent: 'idle node with replicator, % of a core',
  idleTransactions: 'its transactions a second',
  slots: 'its slots',
  connections: 'its connections of replicators',
  leaderPercent: 'the idle leader, % of a core',
} as const;
type Figures = Record<keyof typeof labels, number>;

const vectors = Array.from({ length: 64 }, () => Float32Array.from({ length: dimension }, Math.random));
const sum = (values: readonly number[]): number => values.reduce((all, value) => all + value, 0);

const factsSql = `select (xact_commit + xact_rollback)::float8 as transactions,
    (select count(*)::int from pg_replication_slots) as slots,
    (select count(*)::int from pg_stat_activity where application_name ~ '^pgquorum (?!gateway|up)') as connections,
    array(select client_port from pg_stat_replication) as readers
  from pg_stat_database where datname = current_database()`;

interface Facts {
  readonly transactions: number;
  readonly slots: number;
  readonly connections: number;
  readonly readers: readonly number[];
}

async function look(cluster: StartedCluster) {
  const processes = cluster.processes();
  const atMs = performance.now();
  const sockets = execFileSync('ss', ['-HOtin', 'state', 'established'], { encoding: 'utf8' }).split('\n');
  const nodes = [];
  for (const node of cluster.addresses.nodes) {
    const [facts] = await withConnection(
      node,
      { application: 'bench' },
      async (client) => (await client.query<Facts>(factsSql)).rows,
    );
    const isSender = (line: string): boolean =>
      facts!.readers.some((port) => new RegExp(`:${new URL(node.url).port} +\\S+:${port}\\s`).test(line));
    nodes.push({
      ...facts!,
      name: node.name,
      cpuMs: sum(processes.filter(({ part }) => part.endsWith(` ${node.name}`)).map(({ cpuMs }) => cpuMs)),
      sentBytes: sum(
        sockets.filter(isSender).map((line) => Number(/bytes_acked:(\d+)/.exec(line)?.[1] ?? 0)),
      ),
    });
  }
  return { atMs, nodes, cpuMs: sum(processes.map(({ cpuMs }) => cpuMs)) };
}

let keys = 0;

/** Returns what one row has cost, beyond what the idle cluster takes in that time. */
async function load(cluster: StartedCluster, asked: { rows: number; rate: number; idleShare: number }) {
  const api = new PgquorumClient({ url: cluster.addresses.http });
  const count = Math.round((seconds * asked.rate * cluster.addresses.nodes.length) / 3);
  const before = await look(cluster);
  const write = async (at: number): Promise<void> => {
    await sleep((at * seconds * 1000) / count);
    const items = Array.from({ length: asked.rows }, () => ({
      id: `k${keys++}`,
      embedding: vectors[keys % 64]!,
    }));
    const { results } = await api.vectors.upsert('docs', items, { consistency: 'quorum' });
    for (const result of results) if ('error' in result) throw new Error(result.error.detail);
  };
  await Promise.all(Array.from({ length: count }, (_, at) => write(at)));
  await sleep(2000);
  const after = await look(cluster);
  const rows = count * asked.rows;
  const ms = after.atMs - before.atMs;
  const cores = (after.cpuMs - before.cpuMs) / ms;
  const isSaturated = Math.max(cores, asked.idleShare) > 0.8 * availableParallelism();
  say(`  ${rows} rows kept ${cores.toFixed(2)} cores busy${isSaturated ? ': too many for a figure' : ''}`);
  const bytes = sum(after.nodes.map(({ sentBytes }, at) => sentBytes - before.nodes[at]!.sentBytes));
  return {
    ms: isSaturated ? NaN : ((cores - asked.idleShare) * ms) / rows,
    links: bytes / rows / (4 * dimension),
  };
}

async function measureIdle(cluster: StartedCluster) {
  const api = new PgquorumClient({ url: cluster.addresses.http });
  const { leader } = await api.cluster.leader();
  await sleep(settleSeconds * 1000);
  const before = await look(cluster);
  await sleep(seconds * 1000);
  const after = await look(cluster);
  const ms = after.atMs - before.atMs;
  const idle = after.nodes.map((node, at) => ({
    ...node,
    percent: (100 * (node.cpuMs - before.nodes[at]!.cpuMs)) / ms,
    transactions: (1000 * (node.transactions - before.nodes[at]!.transactions)) / ms,
  }));
  const ofFollowers = (field: 'percent' | 'transactions' | 'slots' | 'connections'): number =>
    median(idle.filter(({ name }) => name !== leader).map((node) => node[field]));
  return {
    idleShare: (after.cpuMs - before.cpuMs) / ms,
    idlePercent: ofFollowers('percent'),
    idleTransactions: ofFollowers('transactions'),
    slots: ofFollowers('slots'),
    connections: ofFollowers('connections'),
    leaderPercent: idle.find(({ name }) => name === leader)!.percent,
  };
}

async function measureWork(cluster: StartedCluster, { idleShare }: { readonly idleShare: number }) {
  const api = new PgquorumClient({ url: cluster.addresses.http });
  const single = await load(cluster, { rows: 1, rate: perSecond.upserts, idleShare });
  const batches = { rows: batchRows, rate: perSecond.batches, idleShare };
  await load(cluster, batches); // warms the processes up, and lets each node begin its vector index
  const batched = await load(cluster, batches);
  // A batch is split among the sets, so more sets mean smaller transactions. This load keeps their size.
  const sets = cluster.addresses.nodes.length / 3;
  const scaled = await load(cluster, { ...batches, rows: sets * batchRows, rate: perSecond.batches / sets });
  const { explain } = await api.vectors.search('docs', { embedding: vectors[0]!, explain: true });
  return {
    upsertMs: single.ms,
    rowMs: batched.ms,
    scaledRowMs: scaled.ms,
    links: batched.links,
    asked: explain!.length,
  };
}

/** Each variant begins with an empty collection, because the vector index has work for a while after a load. */
async function measure(cluster: StartedCluster): Promise<[sharded: Figures, withTable?: Figures]> {
  const { collections } = new PgquorumClient({ url: cluster.addresses.http });
  await collections.put('docs', { dimension, shards: 64, replicationFactor: 3 });
  const idle = await measureIdle(cluster);
  await load(cluster, { rows: 1, rate: perSecond.upserts, ...idle }); // warms the processes up
  const work = await measureWork(cluster, idle);
  if (!full) return [{ ...idle, ...work }];
  await collections.drop('docs');
  await collections.put('docs', { dimension, shards: 64, replicationFactor: 3 });
  await collections.put('small', { dimension: 3, shards: 4 });
  const idleWithTable = await measureIdle(cluster);
  await load(cluster, { rows: 1, rate: perSecond.upserts, ...idleWithTable });
  return [
    { ...idle, ...work },
    { ...idleWithTable, ...(await measureWork(cluster, idleWithTable)) },
  ];
}

/** For the ratios to the smallest cluster. */
const limits: Partial<Record<keyof Figures, Threshold>> = {
  upsertMs: { atMost: 1.8 },
  rowMs: { atMost: 2.1 },
  scaledRowMs: { atMost: 1.25 },
  links: { atMost: 1.1 },
  idleTransactions: { atMost: 1.4 },
};

let least: Figures | undefined;
for (const nodes of chosen(['3', '6', '12'], ['12']).map(Number)) {
  title(`${nodes} nodes`);
  await using cluster = await StartedCluster.start(nodes);
  // Replicated schema changes connect all nodes, like a table that every node holds.
  await new PgquorumClient({ url: cluster.addresses.http }).replication.stopSchemaChanges();
  const [sharded, withTable] = await measure(cluster);
  least ??= sharded;
  for (const [key, name] of Object.entries(labels) as [keyof Figures, string][]) {
    const value = sharded[key];
    const limit = sharded === least ? undefined : limits[key];
    show({ name, value: value.toFixed(2), ratio: value / least[key], against: 'the first cluster', limit });
    if (withTable !== undefined)
      show({ name: '  with a small table on all nodes', value: withTable[key].toFixed(2) });
  }
}
finish();
