/**
 * Measures single upserts through the gateway at ONE, QUORUM and ALL: one client, sixteen and sixty-four. They write
 * random rows of a collection that already has many, each with a remembered request. There are three nodes with
 * replicators, and everything runs on one machine. Baselines:
 *
 * - `keyed`: QUORUM with idempotency keys, as the client libraries send it.
 * - `plain`: the statement, sent by the driver to a table without versions on one node. Nothing replicates it.
 * - `direct`: the same statement, sent to the collection's table on one node. The replicators bring it to the others.
 * - `bare`: the plain statement through a minimal HTTP server.
 * - `bound`: the least that a write at QUORUM can cost (setup/bound.ts).
 * - `native`: the plain statement, with Postgres's own synchronous replication to one peer.
 * - `weaviate`: a running cluster of three at QUORUM, if BENCH_WEAVIATE has its addresses, separated by commas.
 *
 * The processor time of each write is shown by part, since all parts share the processors. That of the last two is
 * not measured. The vector index catches up between the turns, so the rates are those of a burst.
 *
 *     npx node dist/bench/gateway-levels.bench.js [plain] [direct] [bare] [one] [keyed] [quorum] [all] …
 *
 * `plain`, `direct` and `native` run only if they are named, or with BENCH_FULL=1. One client, sixty-four clients and
 * `bare` need BENCH_FULL=1.
 */
import { randomBytes, randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import type pg from 'pg';
import { connect } from '#core/postgres/connect.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { query } from '#testing/query.pg.ts';
import { BareServer } from './setup/bare-server.ts';
import { boundTablesSql } from './setup/bound.ts';
import { partsBetween, processCpuMs, serverTimes, type ServerTimes } from './setup/cpu.ts';
import {
  chosen,
  finish,
  full,
  median,
  quantile,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
  type Threshold,
} from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { awaitIndexes } from './setup/indexer.ts';
import { dimension, rowId, RowSource, upsertMany, upsertOne, vectorText } from './setup/rows.ts';
import { addresses, clusterName, makePlainTable, settle, startBenchServers } from './setup/servers.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { startNative, startWeaviate } from './setup/write-rivals.ts';
import { byIndex, index, labelPlainTables } from './setup/vector-index.ts';

const seconds = size('SECONDS', 4);
const rows = size('ROWS', byIndex(5000, 100_000));
const baseClients = 16;
const clientCounts = full ? [1, baseClients, 64] : [baseClients];
const pauseMs = 1000;
const weaviateUrls = process.env['BENCH_WEAVIATE']?.split(',');
const ways = chosen(
  ['plain', 'direct', 'bare', 'one', 'keyed', 'quorum', 'all', 'bound', 'native', 'weaviate'],
  ['plain', 'direct', 'bare', 'native'],
).filter((way) => way !== 'weaviate' || weaviateUrls !== undefined);
type Way = (typeof ways)[number];

/** Ways that are measured only with some numbers of clients. */
const clientsOf: Partial<Record<Way, readonly number[]>> = {
  plain: [1, baseClients],
  direct: [baseClients],
  bare: [1],
  keyed: [baseClients],
  all: [baseClients],
  native: [baseClients],
  weaviate: [baseClients, 64],
};

interface Measured {
  readonly rate: number;
  readonly p50: number;
  readonly p99: number;
  /** Writing transactions of all servers, for each write. */
  readonly transactions: number;
  /** Processor time per write in us, by part. */
  readonly cpuUs: Readonly<Record<string, number>>;
}

interface Reading {
  readonly processes: Readonly<Record<string, number>>;
  readonly servers: readonly ServerTimes[];
  readonly transactions: number;
}

/** The processor time between two readings in ms, by part. */
function between(before: Reading, after: Reading): Record<string, number> {
  const parts: Record<string, number> = {};
  for (const [name, ms] of Object.entries(after.processes)) parts[name] = ms - before.processes[name]!;
  for (const [at, times] of after.servers.entries())
    for (const [part, ms] of Object.entries(partsBetween(before.servers[at]!, times)))
      parts[`pg ${part}`] = (parts[`pg ${part}`] ?? 0) + ms;
  return parts;
}

async function load(
  clients: number,
  write: (client: number, id: string) => Promise<void>,
): Promise<Measured> {
  const took: number[] = [];
  const before = await read();
  const began = performance.now();
  const end = began + seconds * 1000;
  await Promise.all(
    Array.from({ length: clients }, async (_, client) => {
      while (performance.now() < end) {
        const sent = performance.now();
        await write(client, rowId('row', Math.floor(Math.random() * rows)));
        took.push(performance.now() - sent);
      }
    }),
  );
  const tookMs = performance.now() - began;
  // The replicators are still busy with these writes.
  await sleep(pauseMs);
  const after = await read();
  const cpuUs = Object.entries(between(before, after)).map(([part, ms]) => [part, (ms * 1000) / took.length]);
  return {
    rate: rate(took.length, tookMs),
    p50: quantile(took, 0.5),
    p99: quantile(took, 0.99),
    transactions: (after.transactions - before.transactions) / took.length,
    cpuUs: Object.fromEntries(cpuUs) as Record<string, number>,
  };
}

labelPlainTables();
title(`single upserts, ${dimension} dimensions, ${whole(rows)} rows, ${seconds} s each`);
await using servers = await startBenchServers(3);
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using replicator = await ReplicatorProcess.start({
  pair: { servers },
  serves: servers.nodes.map(({ name }) => name),
});
await using gateway = await GatewayProcess.start(servers);
await using bare = await BareServer.start(servers, {
  upsert: `insert into public.plain (id, embedding, metadata) values ($1, $2::text::public.vector, '{}')
    on conflict (id) do update set embedding = excluded.embedding, metadata = excluded.metadata`,
});
const made = await gateway.send('PUT', '/v1/collections/docs', JSON.stringify({ dimension, index }));
if (made !== 201) throw new Error(`the collection was not made: ${made}`);

const direct = await Promise.all(
  Array.from({ length: baseClients }, () => connect(servers.nodes[0]!, { application: 'bench writer' })),
);
await makePlainTable(direct[0]!, 'plain', index);
const source = await RowSource.of(direct[0]!);
for (const batch of source.batches('row', rows, 500)) {
  await direct[0]!.query(`select set_config('pgquorum.request', $1, false)`, [
    keyedRequestId(randomBytes(16)),
  ]);
  await Promise.all([upsertMany(direct[0]!, 'docs', batch), upsertMany(direct[1]!, 'plain', batch)]);
}
await direct[0]!.query('reset pgquorum.request');
for (const { url, name } of servers.nodes) {
  const client = await connect({ url, name }, { application: 'bench' });
  while ((await count(client)) < rows) await sleep(200);
  if (ways.includes('bound')) await client.query(boundTablesSql);
  // The rows count as old: nobody can repeat the requests that wrote them.
  await client.query(
    `select setval('pgquorum.request_horizon', (date_part('epoch', clock_timestamp()) * 1000)::bigint << 16)`,
  );
  await client.end();
}
await awaitIndexes(servers.nodes, 'docs');
await settle(servers.nodes);
await using native = ways.includes('native') ? await startNative({ rows, clients: baseClients }) : null;
await using weaviate = ways.includes('weaviate') ? await startWeaviate(weaviateUrls!) : null;

async function count(client: pg.Client): Promise<number> {
  const found = await client.query<{ count: number }>(
    'select count(*)::int as count from pgquorum.version_docs',
  );
  return found.rows[0]!.count;
}

/**
 * Made before each turn: the clients share the processors with everything else. An index stores equal vectors only
 * once, so it needs enough for a whole turn.
 */
function makeVectors() {
  const vectors = Array.from({ length: byIndex(1000 * seconds, 200) }, () => source.vector());
  const texts = vectors.map(vectorText);
  // Arrays of numbers, as Weaviate gets them.
  return { vectors, texts, bodies: texts.map((text) => `{"vectors":[{"id":"","embedding":${text}}]}`) };
}
let turn = makeVectors();
let picked = 0;
const pick = <T>(from: readonly T[]): T => from[picked++ % from.length]!;

async function write(way: Way, client: number, id: string): Promise<void> {
  const { vectors, texts, bodies } = turn;
  if (way === 'direct' || way === 'plain') {
    await upsertOne(direct[client % baseClients]!, way === 'direct' ? 'docs' : 'plain', id, pick(vectors));
    return;
  }
  if (way === 'native' || way === 'weaviate') {
    await { native, weaviate }[way]!.upsert(client, id, pick(vectors));
    return;
  }
  if (way === 'bare') return bare.run('upsert', [id, pick(texts)]);
  const body = pick(bodies).replace('"id":""', `"id":"${id}"`);
  if (way === 'bound') return bare.writeBound(body);
  const level = way === 'keyed' ? 'quorum' : way;
  const headers =
    way === 'keyed' ? { 'idempotency-key': randomUUID(), 'idempotency-retry': 'false' } : undefined;
  const status = await gateway.send(
    'POST',
    `/v1/collections/docs/vectors?consistency=${level}`,
    body,
    headers,
  );
  if (status !== 200) throw new Error(`the gateway answered ${status}`);
}

const read = async (): Promise<Reading> => ({
  processes: {
    gateway: processCpuMs(gateway.pid) + processCpuMs(bare.pid),
    replicator: processCpuMs(replicator.pid),
    clients: processCpuMs(process.pid),
  },
  servers: await Promise.all(servers.nodes.map(serverTimes)),
  transactions: (await Promise.all(servers.nodes.map(nextXid))).reduce((sum, xid) => sum + xid),
});

const nextXid = async (node: { readonly url: string }): Promise<number> =>
  Number(
    (await query<{ xid: string }>(node, 'select pg_snapshot_xmax(pg_current_snapshot())::text as xid'))[0]!
      .xid,
  );

const sumOf = (cpuUs: Measured['cpuUs']): number => Object.values(cpuUs).reduce((sum, us) => sum + us, 0);
const found = new Map<string, Measured[]>();
for (let round = 0; round <= rounds; round += 1)
  for (const clients of clientCounts)
    for (const way of ways) {
      if (!(clientsOf[way] ?? clientCounts).includes(clients)) continue;
      const measurement = await load(clients, (client, id) => write(way, client, id));
      // These writes give the indexer work, which would slow down whichever way comes next.
      await awaitIndexes(servers.nodes, 'docs');
      turn = makeVectors();
      // The first round is only a warm-up.
      if (round === 0) continue;
      const cpu = Object.entries(measurement.cpuUs).map(([part, us]) => `${part} ${whole(us)}`);
      say(
        `  round ${round}, ${clients} clients, ${way}: ${whole(measurement.rate)}/s, ` +
          `p50 ${measurement.p50.toFixed(1)} ms, ` +
          `p99 ${measurement.p99.toFixed(1)} ms, ${measurement.transactions.toFixed(2)} transactions; ` +
          `us of processor a write: ${whole(sumOf(measurement.cpuUs))} = ${cpu.join(', ')}`,
      );
      found.set(`${way} ${clients}`, [...(found.get(`${way} ${clients}`) ?? []), measurement]);
    }
await Promise.all(direct.map((client) => client.end()));

const of = (way: Way, clients: number, what: 'rate' | 'p50' | 'p99'): number | null => {
  const measured = found.get(`${way} ${clients}`);
  return measured === undefined ? null : median(measured.map((measurement) => measurement[what]));
};

interface Comparison {
  readonly way: Way;
  readonly clients: number;
  readonly what: 'rate' | 'p50';
  readonly against: { readonly way: Way; readonly clients: number };
  readonly limit?: Threshold | undefined;
  readonly goal?: Threshold;
}
const plain = { way: 'plain', clients: baseClients } as const;
const comparisons: readonly Comparison[] = [
  { way: 'one', clients: 1, what: 'p50', against: { way: 'bare', clients: 1 } },
  { way: 'direct', clients: baseClients, what: 'rate', against: plain },
  { way: 'one', clients: baseClients, what: 'rate', against: plain },
  { way: 'one', clients: 64, what: 'rate', against: plain },
  {
    way: 'quorum',
    clients: baseClients,
    what: 'rate',
    against: { way: 'one', clients: baseClients },
    limit: { atLeast: 0.25 },
  },
  {
    way: 'keyed',
    clients: baseClients,
    what: 'rate',
    against: { way: 'quorum', clients: baseClients },
    limit: { atLeast: 0.52 },
  },
  ...[baseClients, 64].flatMap((clients): Comparison[] => [
    {
      way: 'quorum',
      clients,
      what: 'rate',
      against: { way: 'bound', clients },
      limit: { atLeast: 0.18 },
      goal: { atLeast: 0.24 },
    },
    { way: 'quorum', clients, what: 'rate', against: { way: 'weaviate', clients } },
  ]),
  { way: 'quorum', clients: baseClients, what: 'rate', against: { way: 'native', clients: baseClients } },
  {
    way: 'all',
    clients: baseClients,
    what: 'rate',
    against: { way: 'one', clients: baseClients },
    limit: { atLeast: 0.19 },
  },
];
for (const { way, clients, what, against, limit, goal } of comparisons) {
  const value = of(way, clients, what);
  const base = of(against.way, against.clients, what);
  if (value === null || base === null) continue;
  const ratio = value / base;
  const isLess = what === 'p50';
  show({
    name: `${way}, ${clients} ${clients === 1 ? 'client' : 'clients'}`,
    value: isLess ? `p50 ${value.toFixed(1)} ms` : `${whole(value)}/s`,
    ratio,
    against: `${against.way}, ${against.clients}`,
    limit,
    goal,
  });
}
const quorum = found.get(`quorum ${baseClients}`);
if (quorum !== undefined) {
  const ms = median(quorum.map(({ cpuUs }) => sumOf(cpuUs) - cpuUs['clients']!)) / 1000;
  show({
    name: `quorum, ${baseClients} clients, processor time`,
    value: `${ms.toFixed(2)} ms a write`,
  });
  const transactions = median(quorum.map((measurement) => measurement.transactions));
  show({
    name: `quorum, ${baseClients} clients, writing transactions`,
    value: `${transactions.toFixed(2)} a write`,
  });
}
finish();
