/**
 * Measures a large import into a collection with an HNSW index, until every node has all rows and its index. The
 * baseline is an attached table, whose index stays while the rows are imported, as its owner wants it. Both have the
 * same rows, and run in turns on the same two nodes.
 *
 *     BENCH_ROWS=20000 npx node dist/bench/import-index.bench.js
 */
import { setTimeout as delay } from 'node:timers/promises';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { withClient } from '#embedded/database.pg.ts';
import { processCpuMs, serverCpuMs } from './setup/cpu.ts';
import { finish, median, rate, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { HttpSender } from './setup/http-sender.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { addresses, clusterName, hnsw, makePlainTable, startBenchServers } from './setup/servers.ts';

const rows = size('ROWS', 10_000);
const dimension = 384;
const ways = ['index stays', 'index afterwards'] as const;

interface Taken {
  readonly ms: number;
  readonly cpuMs: number;
}

title(`${whole(rows)} rows of ${dimension} dimensions, with an HNSW index`);
await using servers = await startBenchServers(2, { maintenance_work_mem: '128MB' });
const nodes = addresses(servers.nodes);
await foundCluster({ nodes, cluster: clusterName, log: 'wal' });
await using replicator = await ReplicatorProcess.start({
  pair: { servers },
  serves: nodes.map(({ name }) => name),
});
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
const sender = new HttpSender(gateway.port);
const body = Array.from({ length: rows }, (_, at) => {
  const embedding = Array.from({ length: dimension }, () => Number((Math.random() - 0.5).toPrecision(7)));
  return `${JSON.stringify({ id: `row ${at}`, embedding })}\n`;
}).join('');

const cpuMs = (): number =>
  processCpuMs(gateway.pid) +
  processCpuMs(replicator.pid) +
  servers.nodes.reduce((sum, server) => sum + serverCpuMs(server), 0);

async function make(name: string, way: (typeof ways)[number]): Promise<void> {
  const path = `/v1/collections/${name}`;
  if (way === 'index afterwards') {
    const status = await gateway.send('PUT', path, JSON.stringify({ dimension, index: { type: 'hnsw' } }));
    if (status !== 201) throw new Error(`the gateway answered ${status}`);
    return;
  }
  for (const { url } of servers.nodes)
    await withClient(url, (client) => makePlainTable(client, name, hnsw, dimension));
  const status = await gateway.send('POST', `${path}/attach`, JSON.stringify({ table: `public.${name}` }));
  if (status !== 202) throw new Error(`the gateway answered ${status}`);
}

/** Whether each node has all rows, and a valid index. */
async function isComplete(name: string): Promise<boolean> {
  for (const { url } of servers.nodes) {
    const found = await withClient(url, (client) =>
      client.query<{ rows: number; indexed: boolean }>(
        `select (select count(*)::int from public.${name}) as rows, exists (select from pg_index i
           join pg_class c on c.oid = i.indexrelid join pg_am a on a.oid = c.relam
         where i.indrelid = 'public.${name}'::regclass and i.indisvalid and a.amname = 'hnsw') as indexed`,
      ),
    );
    if (found.rows[0]!.rows < rows || !found.rows[0]!.indexed) return false;
  }
  return true;
}

async function load(name: string, way: (typeof ways)[number]): Promise<Taken> {
  await make(name, way);
  const [beganAt, cpuBefore] = [performance.now(), cpuMs()];
  const text = await sender.importLines(`/v1/collections/${name}/import?consistency=one`, body);
  const last = JSON.parse(text.trimEnd().split('\n').at(-1)!) as { done: boolean; written: number };
  if (!last.done || last.written !== rows) throw new Error(text);
  say(`    ${name}: the import took ${whole(performance.now() - beganAt)} ms`);
  while (!(await isComplete(name))) await delay(250);
  const taken = { ms: performance.now() - beganAt, cpuMs: cpuMs() - cpuBefore };
  await gateway.send('DELETE', `/v1/collections/${name}`);
  return taken;
}

const found = new Map<string, Taken[]>(ways.map((way) => [way, []]));
for (let round = 1; round <= rounds; round += 1)
  for (const [at, way] of ways.entries()) {
    const taken = await load(`docs_${round}_${at}`, way);
    found.get(way)!.push(taken);
    say(`  round ${round}, ${way}: ${whole(taken.ms)} ms, ${whole(taken.cpuMs)} ms of processor`);
  }
const cpuOf = (way: string): number => median(found.get(way)!.map((taken) => taken.cpuMs));
for (const way of ways)
  show({
    name: way,
    value: `${whole(rate(rows, median(found.get(way)!.map(({ ms }) => ms))))} rows/s`,
    ratio: cpuOf(way) / cpuOf(ways[0]),
    against: 'the processor time',
  });
sender.close();
finish();
