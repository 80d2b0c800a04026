/**
 * Measures the default vector index `async` with one node, a gateway and the indexer. The rows are blended from real
 * embeddings, and lifted to 768 dimensions (setup/corpus.ts).
 *
 *     npx node dist/bench/vector-index.bench.js [write] [sql] [hnsw] [load]
 *
 * - `write`: what the index adds to a write, in small collections.
 * - `sql`: `pgquorum.search` against a plain `order by`, which reads the whole table.
 * - `hnsw`: searches against pgvector's index, with and without filters. Its build takes most of the time.
 * - `load`: a search during a load against an idle one.
 *
 * Sizes: BENCH_ROWS (300,000), BENCH_SEARCHES (200), and BENCH_SECONDS (3) of each turn of `load`.
 */
import { setTimeout as delay } from 'node:timers/promises';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { arrayOf, jsonbArray, textArray } from '#core/postgres/binary-array.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { wantedIndexes } from '#core/ddl/indexes/wanted.ts';
import { CorpusCollection } from './setup/corpus-collection.ts';
import { bytesOf, Corpus, filterFor, filters, metadataOf, questions } from './setup/corpus.ts';
import { awaitIdle, processCpuMs, serverCpuMs, threadsCpuMs } from './setup/cpu.ts';
import { compareSearches, measure, timeText, type Measured } from './setup/equal-recall.ts';
import {
  chosen,
  finish,
  median,
  phase,
  quantile,
  rate,
  rounds,
  say,
  show,
  size,
  timed,
  whole,
} from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { awaitIndexes, startIndexers } from './setup/indexer.ts';
import { upsertMany, vectorValue } from './setup/rows.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';

const parts = chosen(['write', 'sql', 'hnsw', 'load']);
const rows = size('ROWS', 300_000);
const turnMs = 1000 * size('SECONDS', 3);
const smallRows = 1000;
/** A plain `order by` takes seconds. */
const sqlSearches = 8;

const corpus = await Corpus.load('blended');
await using servers = await startBenchServers(1, {
  shared_buffers: '5GB',
  // The build of `hnsw` is many times slower if its graph does not fit.
  maintenance_work_mem: `${64 + Math.ceil(rows / 200)}MB`,
  max_parallel_maintenance_workers: '1',
  max_wal_size: '4GB',
});
const node = servers.nodes[0]!;
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
await using _indexers = startIndexers(servers.nodes);
const database = await connect(node, { application: 'bench' });
await database.query('set statement_timeout = 0; set synchronous_commit = off; set jit = off');
const backend = await database.query<{ pid: number; vectorOid: number }>(
  `select pg_backend_pid() as pid, 'public.vector'::regtype::int as "vectorOid"`,
);
const { pid, vectorOid } = backend.rows[0]!;

const collectionOf = (name: string) => new CorpusCollection(name, corpus, gateway.sender);
const docs = await collectionOf('docs').create('async');

async function awaitSearchable(): Promise<void> {
  await awaitIndexes(servers.nodes, docs.name);
  await docs.awaitCodes();
  await awaitIdle(() => serverCpuMs(node) + processCpuMs(gateway.pid));
}

async function fillDocs(): Promise<void> {
  if (docs.rows >= rows) return;
  const ms = await timed(() => docs.load(rows));
  show({ name: 'loading through the gateway', value: `${whole(rate(rows, ms))} rows/s` });
  await settle(servers.nodes, { skipsToast: true });
  await awaitSearchable();
}

function insert(collection: CorpusCollection, count: number): Promise<unknown> {
  const added = collection.append(count);
  const vectors = added.map((row) => vectorValue(bytesOf(corpus.vector(row))));
  return upsertMany(database, collection.name, [
    textArray(added.map(String)),
    arrayOf(vectorOid, vectors),
    jsonbArray(added.map((row) => JSON.stringify(metadataOf(row)))),
  ]);
}

const patch = ({ name }: CorpusCollection, count: number, turn: number): Promise<unknown> =>
  database.query({
    name: `patch ${name}`,
    text: `update public.${name} set metadata = metadata || $2::jsonb where id = any($1::text[])`,
    values: [
      Array.from({ length: count }, (_, at) => String((turn * count + at) % smallRows)),
      JSON.stringify({ turn }),
    ],
  });

async function measureWrites(): Promise<void> {
  const kinds = ['none', 'async', 'hnsw'] as const;
  const collections: CorpusCollection[] = [];
  for (const kind of kinds) collections.push(await collectionOf(`small_${kind}`).create(kind));
  for (const collection of collections) await insert(collection, smallRows);
  await awaitIndexes(servers.nodes, 'small_async');
  for (const { name, write, count, turns, atMost } of [
    { name: 'single inserts', write: insert, count: 1, turns: 100, atMost: 2 },
    { name: 'inserts of 100 rows', write: insert, count: 100, turns: 9, atMost: 2 },
    { name: 'single patches of metadata', write: patch, count: 1, turns: 100, atMost: 1.5 },
  ]) {
    const took = kinds.map((): number[] => []);
    for (let turn = 0; turn < turns; turn += 1)
      // The first two swap places, because `hnsw` leaves cold processor caches to the next one.
      for (const at of turn % 2 === 0 ? [0, 1, 2] : [1, 0, 2]) {
        const before = threadsCpuMs(pid);
        await write(collections[at]!, count, turn);
        // The kernel accounts for the time only when the backend has gone to sleep.
        await delay(1);
        took[at]!.push((1000 * (threadsCpuMs(pid) - before)) / count);
      }
    for (const [at, kind] of kinds.entries())
      show({
        name: `${name}: ${kind}`,
        value: `${whole(median(took[at]!))} us a row`,
        ratio: median(took[at]!) / median(took[0]!),
        against: 'index: none',
        limit: kind === 'async' ? { atMost } : undefined,
      });
  }
}

async function measureSql(): Promise<void> {
  await fillDocs();
  for (const { name, oneOf } of filters) {
    const truth = corpus.truth(rows, oneOf).slice(0, sqlSearches);
    const wayOf = (statementOf: (condition: string | null) => string) => {
      const ask = async (question: number): Promise<string[]> => {
        const filter = filterFor(question, oneOf);
        const statement = statementOf(
          filter === undefined ? null : `metadata @> '${JSON.stringify(filter)}'`,
        );
        const found = await database.query<{ id: string }>(statement, [
          `[${corpus.question(question).join()}]`,
        ]);
        return found.rows.map(({ id }) => id);
      };
      return { index: { name, efforts: [], truth, ask }, effort: {} };
    };
    const [plain, ours] = (await measure([
      wayOf(
        (condition) =>
          `select id from public.docs where ${condition ?? 'true'} order by embedding <=> $1 limit 10`,
      ),
      wayOf(
        (condition) =>
          `select id from pgquorum.search('docs', $1::public.vector, 10, ${condition && `$$${condition}$$`})`,
      ),
    ])) as [Measured, Measured];
    show({ name: `${name}: order by`, value: timeText(plain) });
    show({
      name: `${name}: pgquorum.search`,
      value: timeText(ours),
      ratio: ours.ms / plain.ms,
      against: 'order by',
      limit: oneOf === 1 ? { atMost: 1 } : undefined,
    });
  }
}

async function compareWithHnsw(): Promise<void> {
  await fillDocs();
  const graph = await collectionOf('docs_hnsw').create('hnsw');
  const index = wantedIndexes((await readCollection(database, graph.name))!, ['embedding'])[0]!;
  await database.query(`drop index public.${index.name}`);
  while (graph.rows < rows) await insert(graph, Math.min(2000, rows - graph.rows));
  say('  building hnsw');
  const before = serverCpuMs(node);
  await database.query(index.statement);
  show({
    name: 'processor time of the build of hnsw',
    value: `${((serverCpuMs(node) - before) / rows).toFixed(2)} ms a row`,
  });
  await settle(servers.nodes, { skipsToast: true });
  await awaitSearchable();
  for (const { name, oneOf } of filters)
    await compareSearches(name, [graph.searched('hnsw', oneOf), docs.searched('async', oneOf)], {
      tuned: { atMost: 0.7 },
    });
}

/** One client searches, with pauses, and adds the times to `took`. */
async function searchUntil(signal: AbortSignal, took: number[]): Promise<void> {
  while (!signal.aborted) {
    took.push(await timed(() => docs.search(took.length)));
    await delay(20);
  }
}

async function measureLoad(): Promise<void> {
  await fillDocs();
  await awaitSearchable();
  for (let question = 0; question < questions; question += 1) await docs.search(question); // warms the caches
  const idle: number[] = [];
  const loaded: number[] = [];
  let loadMs = 0;
  for (let round = 0; round < rounds; round += 1) {
    await searchUntil(AbortSignal.timeout(turnMs), idle);
    const signal = AbortSignal.timeout(turnMs);
    loadMs += await timed(() => Promise.all([docs.load(Infinity, signal), searchUntil(signal, loaded)]));
    await awaitSearchable();
  }
  const valueOf = (took: readonly number[]): string =>
    `p50 ${median(took).toFixed(2)}, p99 ${quantile(took, 0.99).toFixed(2)} ms`;
  show({ name: 'the load', value: `${whole(rate(docs.rows - rows, loadMs))} rows/s` });
  show({ name: 'an idle search', value: valueOf(idle) });
  show({
    name: 'a search during the load',
    value: valueOf(loaded),
    ratio: median(loaded) / median(idle),
    against: 'an idle one',
    limit: { atMost: 2 },
  });
}

const about = `${whole(rows)} ${corpus.about}`;
if (parts.includes('write'))
  await phase(`processor time of a write into ${whole(smallRows)} rows or more`, measureWrites);
if (parts.includes('sql')) await phase(`searches in SQL among ${about}`, measureSql);
if (parts.includes('hnsw')) await phase(`searches through the gateway among ${about}`, compareWithHnsw);
if (parts.includes('load')) await phase(`two clients write at full speed into ${about}`, measureLoad);
await database.end();
finish();
