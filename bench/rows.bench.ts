/**
 * Measures rows by filter on many rows of 3 dimensions, with the peak memory of the gateway and of the replicator
 * that runs the jobs. Each node holds all rows, the writes are at QUORUM, and everything runs on one machine.
 * BENCH_NODES sets the number of nodes. The processor time is that of all processes together.
 *
 *     npx node dist/bench/rows.bench.js
 */
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { until } from '#core/platform/loops.ts';
import { query } from '#testing/query.pg.ts';
import { PgquorumClient, type ChangedRows, type StartedJob } from '../libs/client/index.ts';
import { memoryOf, processCpuMs, serverCpuMs } from './setup/cpu.ts';
import { finish, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';
import { byIndex, index } from './setup/vector-index.ts';

const rows = size('ROWS', byIndex(200_000, 1_000_000));
const part = 50_000;
const memoryMibMax = 512;
const patient = { timeoutMs: 300_000, deadlineMs: 24 * 3_600_000 };

title(`${whole(rows)} rows by filter`);
await using servers = await startBenchServers(size('NODES', 2));
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
const serves = servers.nodes.map(({ name }) => name);
await using replicator = await ReplicatorProcess.start({ pair: { servers }, serves });
const { collections, vectors, jobs } = new PgquorumClient({ url: `http://127.0.0.1:${gateway.port}` });
await collections.put('docs', { dimension: 3, index });

for (let first = 0; first < rows; first += part)
  await query(
    servers.nodes[0]!,
    `insert into docs select md5(n::text), array[random(), random(), random()]::vector,
        jsonb_build_object('n', n, 'some', n % 50 = 0, 'rare', n % 100000 = 0)
      from generate_series($1::int, $2::int) n`,
    [first, Math.min(rows, first + part) - 1],
  );
const isLoaded = async (): Promise<boolean> =>
  (await query<{ n: number }>(servers.nodes.at(-1)!, 'select count(*)::int as n from docs'))[0]!.n === rows;
await until(isLoaded, { everyMs: 5000, withinMs: patient.deadlineMs });
for (const node of servers.nodes) await query(node, 'vacuum analyze');
const loadedMib = replicator.memory().highest;

const cpuMs = (): number =>
  servers.nodes.reduce(
    (sum, node) => sum + serverCpuMs(node),
    processCpuMs(gateway.pid) + processCpuMs(replicator.pid),
  );

async function measure(name: string, work: () => Promise<number>): Promise<void> {
  const [usedMs, beganMs] = [cpuMs(), performance.now()];
  const count = await work();
  const value = `${whole(performance.now() - beganMs)} ms, processor ${whole(cpuMs() - usedMs)} ms`;
  show({ name: `${name}: ${whole(count)} rows`, value });
}

async function drain(items: AsyncIterable<unknown>): Promise<number> {
  let count = 0;
  for await (const _ of items) count += 1;
  return count;
}

const countOf = async (answer: ChangedRows | StartedJob): Promise<number> =>
  'job' in answer ? (await jobs.wait(answer, patient)).progress.done : answer.count;

const rare = { filter: { rare: true } };
await measure('first page', async () => (await vectors.list('docs')).items.length);
await measure('count', async () => (await vectors.count('docs', {}, patient)).count);
await measure('count, sparse filter', async () => (await vectors.count('docs', rare, patient)).count);
await measure('list, sparse filter', () => drain(vectors.all('docs', rare)));
await measure('export, sparse filter', () => drain(vectors.export('docs', rare)));
await measure('list', () => drain(vectors.all('docs', { limit: 1000 })));
await measure('patch', async () =>
  countOf(await vectors.patchWhere('docs', { filter: { some: true }, metadata: { seen: true } })),
);
await measure('delete, sparse filter', async () => countOf(await vectors.deleteWhere('docs', rare)));
await measure('delete', async () => countOf(await vectors.deleteWhere('docs', { all: true })));

show({ name: 'peak of the replicator after loading', value: `${whole(loadedMib)} MiB` });
for (const [name, { pid }] of Object.entries({ gateway, replicator })) {
  const { highest } = memoryOf(pid);
  const goal = { text: `less than ${memoryMibMax} MiB`, met: highest < memoryMibMax };
  show({ name: `peak of the ${name}`, value: `${whole(highest)} MiB`, goal });
}
finish();
