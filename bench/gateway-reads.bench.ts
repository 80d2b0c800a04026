/**
 * Measures reads through the gateway from a collection that is spread over three nodes. The baseline is a single
 * database with all rows. The reads are searches for the k nearest rows, and reads of a row by its id. One client sends
 * one request after the other, so the latency is compared. The index is `hnsw`, because the baselines use plain SQL.
 *
 * A minimal server, which only sends the statements to the databases (for a search, to all three nodes), shows the best
 * possible result over HTTP on this machine. Two more cases measure the cost of authentication and of validation: a
 * read by id with an API key, and a search that is refused as invalid.
 *
 *     npx node dist/bench/gateway-reads.bench.js
 */
import { efSearchLeast } from '#features/search/queries/statement.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { BareServer } from './setup/bare-server.ts';
import { processCpuMs, serverCpuMs } from './setup/cpu.ts';
import { finish, quantile, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { addresses, clusterName, hnsw, makePlainTable, settle, startBenchServers } from './setup/servers.ts';

const rows = size('ROWS', 6000);
const reads = size('READS', 400);
const dimension = 256;
const k = 10;
const key = 'the key of the benchmark';
const batch = 500;
const targets = {
  search: { limit: { atMost: 3.2 } },
  'by id': { limit: { atMost: 3.2 }, goal: { atMost: 2.4 } },
};

const vectors = Array.from({ length: rows }, () =>
  Array.from({ length: dimension }, () => Number((Math.random() - 0.5).toPrecision(6))),
);
const idOf = (at: number): string => `row ${at}`;

title(`reads of ${whole(rows)} rows of ${dimension} dimensions, held by three nodes in parts (index: hnsw)`);
await using servers = await startBenchServers(3);
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
await using guarded = await GatewayProcess.start(servers, {
  PGQUORUM_LOG_LEVEL: 'silent',
  PGQUORUM_API_KEYS: key,
});
const made = await gateway.send(
  'PUT',
  '/v1/collections/docs',
  JSON.stringify({ dimension, replicationFactor: 1, index: hnsw }),
);
if (made !== 201) throw new Error(`the collection was not made: ${made}`);
const database = await connect(servers.nodes[0]!, { application: 'bench' });
await makePlainTable(database, 'plain', hnsw, dimension);
for (let at = 0; at < rows; at += batch) {
  const part = vectors.slice(at, at + batch).map((embedding, row) => ({ id: idOf(at + row), embedding }));
  const status = await gateway.send(
    'POST',
    '/v1/collections/docs/vectors?consistency=one',
    JSON.stringify({ vectors: part }),
  );
  if (status !== 200) throw new Error(`the gateway answered ${status}`);
  await database.query(
    `insert into public.plain (id, embedding, metadata) select r.id, r.embedding::text::public.vector, '{}'
      from jsonb_to_recordset($1::jsonb) r(id text, embedding jsonb)`,
    [JSON.stringify(part)],
  );
}
await settle(servers.nodes);
// The baseline must find as much as the gateway.
await database.query(`set hnsw.ef_search = ${efSearchLeast}`);

const anyRow = (): number => Math.floor(Math.random() * rows);
const near = (): number[] => vectors[anyRow()]!.map((value) => value + (Math.random() - 0.5) / 100);
const expecting = async (status: number, answer: Promise<number>): Promise<void> => {
  const found = await answer;
  if (found !== status) throw new Error(`the gateway answered ${found}`);
};
const searching = (of: GatewayProcess, embedding: readonly number[], status: number) =>
  expecting(status, of.send('POST', '/v1/collections/docs/search', JSON.stringify({ embedding, k })));
const getting = (of: GatewayProcess, headers?: Readonly<Record<string, string>>) =>
  expecting(
    200,
    of.send('GET', `/v1/collections/docs/vectors/${encodeURIComponent(idOf(anyRow()))}`, undefined, headers),
  );

const texts = {
  search: `select id, metadata, embedding <=> $1::public.vector as distance from public.plain order by 3 limit ${k}`,
  searchPart: `select id, metadata, embedding <=> $1::public.vector as distance from public.docs order by 3 limit ${k}`,
  get: 'select id, embedding, metadata from public.plain where id = $1',
};
await using bare = await BareServer.start(servers, texts, `-c hnsw.ef_search=${efSearchLeast}`);

const ways = {
  'search, one database': () =>
    database.query({ name: 'search', text: texts.search, values: [JSON.stringify(near())] }),
  'search, bare server': () => bare.run('searchPart', [JSON.stringify(near())], servers.nodes.length),
  'search, gateway': () => searching(gateway, near(), 200),
  'by id, one database': () => database.query({ name: 'get', text: texts.get, values: [idOf(anyRow())] }),
  'by id, bare server': () => bare.run('get', [idOf(anyRow())]),
  'by id, gateway': () => getting(gateway),
  'by id, with a key': () => getting(guarded, { 'x-api-key': key }),
  'refused for its dimension': () => searching(gateway, [1, 2, 3], 400),
} as const;
type Way = keyof typeof ways;

const took = new Map<Way, number[]>();
/** Processor time used by the gateways and the minimal server, and by all nodes. */
const cpuMs = (): readonly number[] => [
  processCpuMs(gateway.pid) + processCpuMs(guarded.pid) + processCpuMs(bare.pid),
  servers.nodes.reduce((sum, node) => sum + serverCpuMs(node), 0),
];
const used = new Map<Way, readonly number[]>();
for (let round = 0; round <= rounds; round += 1)
  for (const [way, ask] of Object.entries(ways) as [Way, () => Promise<unknown>][]) {
    const before = cpuMs();
    for (let at = 0; at < reads; at += 1) {
      const began = performance.now();
      await ask();
      // The first round is only a warm-up.
      if (round > 0) took.set(way, [...(took.get(way) ?? []), performance.now() - began]);
    }
    used.set(
      way,
      cpuMs().map((ms, at) => ((ms - before[at]!) * 1000) / reads),
    );
  }
await database.end();

const p50 = (way: Way): number => quantile(took.get(way)!, 0.5);
for (const way of Object.keys(ways) as Way[])
  say(
    `  ${way}: p50 ${p50(way).toFixed(2)}, p99 ${quantile(took.get(way)!, 0.99).toFixed(2)} ms; us of ` +
      `processor: HTTP server, nodes ${used.get(way)!.map(whole).join(', ')}`,
  );
for (const what of ['search', 'by id'] as const) {
  const ratio = p50(`${what}, gateway`) / p50(`${what}, bare server`);
  show({
    name: `${what}, p50`,
    value: `${p50(`${what}, gateway`).toFixed(2)} ms`,
    ratio,
    against: 'a bare server',
    ...targets[what],
  });
  show({
    name: `${what}, a bare server's p50`,
    value: `${p50(`${what}, bare server`).toFixed(2)} ms`,
    ratio: p50(`${what}, bare server`) / p50(`${what}, one database`),
    against: 'one database',
  });
}
show({
  name: 'a key costs',
  value: `${(p50('by id, with a key') - p50('by id, gateway')).toFixed(2)} ms`,
});
finish();
