/**
 * Measures the default vector index `async` with one node, a gateway and the indexer. The rows are real embeddings.
 *
 *     npx node dist/bench/vector-index.bench.js [write] [filters] [sql] [hnsw] [load]
 *
 * - `write`: what the index adds to a write, in small collections.
 * - `filters`: searches with filters on a number and on an array, against searches without a filter.
 * - `sql`: `pgquorum.search` against a plain `order by`, without and with an index that serves the filter.
 * - `hnsw`: searches against pgvector's index, with and without filters. Its build takes most of the time.
 * - `load`: a search during a load against an idle one. The load repeats the vectors of the first rows.
 *
 * In `filters`, `sql` and `hnsw`, rows are replaced during the searches, and a filter is new unless its name says so.
 *
 * Sizes: BENCH_ROWS (300,000, which is the most), BENCH_SEARCHES (500), and BENCH_SECONDS (3) of each turn of `load`.
 */
import { setTimeout as delay } from 'node:timers/promises';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { arrayOf, jsonbArray, textArray } from '#core/postgres/binary-array.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { wantedIndexes } from '#core/ddl/indexes/wanted.ts';
import { CorpusCollection, searches } from './setup/corpus-collection.ts';
import { k } from './setup/corpus-rows.ts';
import { bytesOf, loadRealCorpus } from './setup/corpus.ts';
import { awaitIdle, processCpuMs, serverCpuMs, threadsCpuMs } from './setup/cpu.ts';
import { compareSearches, measure, timeText, type Measured, type Way } from './setup/equal-recall.ts';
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
import {
  newFilters,
  newTags,
  noFilter,
  repeatedTags,
  type Filter,
  type FilterKind,
} from './setup/filters.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { awaitIndexes, startIndexers } from './setup/indexer.ts';
import { upsertMany, vectorValue } from './setup/rows.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';

const parts = chosen(['write', 'filters', 'sql', 'hnsw', 'load']);
const rows = size('ROWS', 300_000);
const turnMs = 1000 * size('SECONDS', 3);
const smallRows = 1000;
/** A plain `order by` takes long. */
const sqlSearches = Math.ceil(searches / 25);

const corpus = await loadRealCorpus(rows);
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

const collectionOf = (name: string) =>
  new CorpusCollection({ name, corpus, sender: gateway.sender, hasTags: true });
const docs = await collectionOf('docs').create('async');

async function awaitSearchable(): Promise<void> {
  await awaitIndexes(servers.nodes, docs.name);
  await docs.awaitCodes();
  await awaitIdle(() => serverCpuMs(node) + processCpuMs(gateway.pid));
}

async function fillDocs(): Promise<void> {
  if (docs.rows.count >= rows) return;
  const ms = await timed(() => docs.load(rows));
  show({ name: 'loading through the gateway', value: `${whole(rate(rows, ms))} rows/s` });
  await settle(servers.nodes, { skipsToast: true });
  await awaitSearchable();
}

function insert(collection: CorpusCollection, count: number): Promise<unknown> {
  const added = collection.rows.append(count);
  const vectors = added.map((row) => vectorValue(bytesOf(corpus.vector(row.vector))));
  return upsertMany(database, collection.name, [
    textArray(added.map(({ id }) => String(id))),
    arrayOf(vectorOid, vectors),
    jsonbArray(added.map((row) => JSON.stringify(collection.metadataOf(row)))),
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
  for (const { name, write, count, turns } of [
    { name: 'single inserts', write: insert, count: 1, turns: 100 },
    { name: 'inserts of 100 rows', write: insert, count: 100, turns: 9 },
    { name: 'single patches of metadata', write: patch, count: 1, turns: 100 },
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
        ...(kind === 'async' ? { limit: { atMost: 2 }, goal: { atMost: 1.5 } } : {}),
      });
  }
}

async function measureFilters(): Promise<void> {
  await fillDocs();
  await docs.whileReplacing(() => docs.warmUp([...newFilters, repeatedTags]));
  await awaitSearchable();
  await docs.whileReplacing(() =>
    docs.compareFilters([
      ...newFilters.map((kind) => ({ kind, limit: { atMost: 1.6 } })),
      { kind: repeatedTags, limit: { atMost: 3 } },
      { kind: newTags },
    ]),
  );
}

const lotSql = `((metadata ->> 'lot')::int)`;

const conditionOf = ({ range }: Filter): string | null =>
  range === undefined ? null : `${lotSql} >= ${range.from} and ${lotSql} < ${range.below}`;

async function compareInSql(name: string, kind: FilterKind): Promise<void> {
  const wayOf = (statementOf: (condition: string | null) => string): Way => {
    const ask = async (question: number): Promise<number> => {
      const filter = kind.next();
      const found = await database.query<{ id: string }>(statementOf(conditionOf(filter)), [
        `[${corpus.question(question).join()}]`,
      ]);
      return docs.rows.recallOf(
        found.rows.map(({ id }) => id),
        question,
        filter,
      );
    };
    return { index: { name, efforts: [], questions: sqlSearches, ask }, effort: {} };
  };
  const [plain, ours] = (await measure([
    wayOf(
      (condition) =>
        `select id from public.docs where ${condition ?? 'true'} order by embedding <=> $1 limit ${k}`,
    ),
    wayOf(
      (condition) =>
        `select id from pgquorum.search('docs', $1::public.vector, ${k}, ${condition && `$$${condition}$$`})`,
    ),
  ])) as [Measured, Measured];
  show({ name: `${name}: order by`, value: timeText(plain) });
  show({
    name: `${name}: pgquorum.search`,
    value: timeText(ours),
    ratio: ours.ms / plain.ms,
    against: 'order by',
    limit: { atMost: 1.5 },
    goal: { atMost: 1 },
  });
}

async function measureSql(): Promise<void> {
  await fillDocs();
  await docs.whileReplacing(async () => {
    for (const kind of [noFilter, ...newFilters]) await compareInSql(kind.name, kind);
  });
  await database.query(`create index docs_by_lot on public.docs (${lotSql})`);
  await database.query('analyze public.docs');
  await docs.whileReplacing(async () => {
    for (const kind of newFilters) await compareInSql(`${kind.name}, indexed`, kind);
  });
  await database.query('drop index public.docs_by_lot');
}

async function compareWithHnsw(): Promise<void> {
  await fillDocs();
  // The baseline gets an index for the filters, so that Postgres can choose it instead of the graph.
  const graph = await collectionOf('docs_hnsw').create('hnsw', { rangeFields: ['lot'] });
  const index = wantedIndexes((await readCollection(database, graph.name))!, ['embedding'])[0]!;
  await database.query(`drop index public.${index.name}`);
  while (graph.rows.count < rows) await insert(graph, Math.min(2000, rows - graph.rows.count));
  say('  building hnsw');
  const before = serverCpuMs(node);
  await database.query(index.statement);
  show({
    name: 'processor time of the build of hnsw',
    value: `${((serverCpuMs(node) - before) / rows).toFixed(2)} ms a row`,
  });
  await settle(servers.nodes, { skipsToast: true });
  await docs.warmUp(newFilters);
  await awaitSearchable();
  const compareAll = async (): Promise<void> => {
    for (const kind of [noFilter, ...newFilters])
      await compareSearches(kind.name, [graph.searched('hnsw', kind), docs.searched('async', kind)], {
        tuned: { limit: { atMost: 1 }, goal: { atMost: 0.7 } },
      });
  };
  await graph.rows.rank();
  // The rows of the baseline stay. Replacing them in its graph would take a large part of a core from both sides.
  await docs.whileReplacing(compareAll);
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
  for (let question = 0; question < searches; question += 1) await docs.search(question); // warms the caches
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
  show({ name: 'the load', value: `${whole(rate(docs.rows.count - rows, loadMs))} rows/s` });
  show({ name: 'an idle search', value: valueOf(idle) });
  show({
    name: 'a search during the load',
    value: valueOf(loaded),
    ratio: median(loaded) / median(idle),
    against: 'an idle one',
    limit: { atMost: 4.8 },
    goal: { atMost: 2 },
  });
}

const about = `${whole(rows)} ${corpus.about}`;
await phase(`processor time of a write into ${whole(smallRows)} rows or more`, measureWrites, {
  isChosen: parts.includes('write'),
});
await phase(`searches with filters among ${about}`, measureFilters, { isChosen: parts.includes('filters') });
await phase(`searches in SQL among ${about}`, measureSql, { isChosen: parts.includes('sql') });
await phase(`searches through the gateway among ${about}`, compareWithHnsw, {
  isChosen: parts.includes('hnsw'),
});
await phase(`two clients write at full speed into ${about}`, measureLoad, {
  isChosen: parts.includes('load'),
});
await database.end();
finish();
