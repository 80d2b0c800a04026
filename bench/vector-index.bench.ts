/**
 * Compares the default vector index `async` with pgvector's index on the table (`hnsw`), and with that index over
 * binary codes (`binary`). It runs one node, a gateway and the indexer, on real embeddings of 768 dimensions.
 *
 *     npx node dist/bench/vector-index.bench.js [hnsw] [binary] [async] [search] [write] [dump] [load] [patch] [churn]
 *
 * The kind `binary` and the part `churn` run only if they are named, or with BENCH_FULL=1. Each part shows the builds
 * that it needs.
 *
 * `search`, `write`, `dump` and `load` share collections of BENCH_ROWS (30,000) rows. `patch` and `churn` have
 * BENCH_CHURN_ROWS (4,000), because the vacuum of an HNSW index inserts most of its rows again. Other sizes:
 * BENCH_SEARCHES (30) for each case, and BENCH_SECONDS (8) of each load.
 */
import { readFileSync } from 'node:fs';
import { setTimeout as delay } from 'node:timers/promises';
import { readCollection } from '#core/collections/catalog.pg.ts';
import { graphTable, tailTable } from '#core/collections/vector-index.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { until } from '#core/platform/loops.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { wantedIndexes } from '#core/schema/indexes/wanted.ts';
import { withClient } from '#embedded/database.pg.ts';
import { serverCpuMs } from './setup/cpu.ts';
import { compareSearches, type Effort, type Searched } from './setup/equal-recall.ts';
import {
  chosenOf,
  finish,
  full,
  median,
  quantile,
  rate,
  say,
  show,
  size,
  title,
  whole,
  type Limit,
} from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { HttpSender } from './setup/http-sender.ts';
import { buildGraphs, readIndexState, startIndexers } from './setup/indexer.ts';
import { PairedEmbeddings, pairedDimension, vectorSql } from './setup/paired-embeddings.ts';
import { addresses, clusterName, indexRequests, startBenchServers } from './setup/servers.ts';

type Kind = keyof typeof indexRequests;

const [kinds, parts] = chosenOf(
  ['hnsw', 'binary', 'async'],
  ['search', 'write', 'dump', 'load', 'patch', 'churn'],
  ['binary', 'churn'],
);
const rows = size('ROWS', full ? 300_000 : 30_000);
const churnRows = size('CHURN_ROWS', full ? 12_000 : 4000);
const searches = size('SEARCHES', full ? 60 : 30);
const loadMs = 1000 * size('SECONDS', full ? 15 : 8);
/** A rewritten row gets the vector with its own number plus this. */
const rewritten = 10_000_000;
/** The metadata has a field `by10`, of which each value is in every tenth row, and so on. */
const filterParts = [2, 10, 100];

const embeddings = await PairedEmbeddings.load();
await using servers = await startBenchServers(1, {
  shared_buffers: '2GB',
  maintenance_work_mem: '2GB',
  max_parallel_maintenance_workers: '0',
  min_wal_size: '1GB',
  max_wal_size: '2GB',
});
const node = servers.nodes[0]!;
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
const sender = new HttpSender(gateway.port);
const database = await connect(node, { application: 'bench' });
await database.query('set statement_timeout = 0; set synchronous_commit = off; set jit = off');
await embeddings.store(database);

const { pid } = (await database.query<{ pid: number }>('select pg_backend_pid() as pid')).rows[0]!;
const backendCpuMs = (): number => Number(readFileSync(`/proc/${pid}/schedstat`, 'utf8').split(' ')[0]) / 1e6;

async function cpuMsOf(work: () => Promise<unknown>, clock = () => serverCpuMs(node)): Promise<number> {
  const before = clock();
  await work();
  return clock() - before;
}

async function ask(method: string, path: string, body?: string): Promise<string> {
  const { status, text } = await sender.ask(method, `/v1/collections/${path}`, body);
  if (status >= 300) throw new Error(`the gateway answered ${status} to ${path}: ${text}`);
  return text;
}

/** The last figure of `hnsw` with each name. The other kinds come later, and are compared with it. */
const ofHnsw = new Map<string, number>();

/** The limit applies only to `async`. */
function showFor(kind: Kind, name: string, value: number, unit: string, limit?: Limit): void {
  if (kind === 'hnsw') ofHnsw.set(name, value);
  const ratio = value / (ofHnsw.get(name) ?? NaN);
  const isCompared = kind !== 'hnsw' && Number.isFinite(ratio);
  show({
    name: `${kind}: ${name}`,
    value: `${value >= 100 ? whole(value) : value.toPrecision(3)} ${unit}`,
    ...(isCompared ? { ratio, against: 'hnsw', limit: kind === 'async' ? limit : undefined } : {}),
  });
}

interface Collection {
  readonly kind: Kind;
  readonly name: string;
  /** The number of the vector of each row. The id of a row is its place here. */
  readonly vectors: number[];
}

/** Takes the ids of new rows. */
function append({ vectors }: Collection, count: number): number[] {
  const ids = Array.from({ length: count }, (_, at) => vectors.length + at);
  vectors.push(...ids);
  return ids;
}

const metadataOf = (id: number): string =>
  JSON.stringify(Object.fromEntries(filterParts.map((part) => [`by${part}`, id % part])));
const metadataSql = `jsonb_build_object(${filterParts.map((part) => `'by${part}', n % ${part}`).join(', ')})`;

const insert = (collection: Collection, count: number): Promise<unknown> =>
  database.query({
    name: `insert ${collection.name}`,
    text: `insert into public.${collection.name} (id, embedding, metadata)
      select n::text, ${vectorSql('n')}, ${metadataSql} from unnest($1::int[]) n`,
    values: [append(collection, count)],
  });

async function indexMiB({ kind, name }: Collection): Promise<number> {
  const { rows: editions } = await database.query<{ number: number }>(
    'select number from pgquorum.index_edition where collection = $1',
    [name],
  );
  const relations =
    kind === 'async'
      ? editions.flatMap(({ number }) => [graphTable(number), tailTable(number)])
      : [`public.${name}_embedding`];
  const found = await database.query<{ bytes: number }>(
    'select sum(pg_total_relation_size(r))::float8 as bytes from unnest($1::regclass[]) r',
    [relations],
  );
  return found.rows[0]!.bytes / 2 ** 20;
}

async function sayState({ name }: Collection): Promise<void> {
  const state = await readIndexState(database, name);
  if (state === null) return;
  const { quantization, waiting, waitingMax, isBuilding } = state;
  const building = isBuilding ? '; a new graph is being built' : '';
  say(
    `  async: ${quantization} codes; ${whole(waiting)} of at most ${whole(waitingMax ?? 0)} rows wait${building}`,
  );
}

const collections = new Map<string, Collection>();

/** Builds the index after the rows are there. */
async function create(kind: Kind, name: string, count: number): Promise<Collection> {
  const collection = { kind, name, vectors: [] as number[] };
  await ask('PUT', name, JSON.stringify({ dimension: pairedDimension, ...indexRequests[kind] }));
  const [index] = wantedIndexes((await readCollection(database, name))!, ['embedding']);
  if (index !== undefined) await database.query(`drop index public.${index.name}`);
  while (collection.vectors.length < count)
    await insert(collection, Math.min(2000, count - collection.vectors.length));
  await database.query(`vacuum analyze public.${name}`);
  if (kind === 'none') return collection;
  const ms = await cpuMsOf(() =>
    index === undefined ? buildGraphs(servers.nodes, name) : database.query(index.statement),
  );
  showFor(kind, 'processor time of the build', ms / count, 'ms a row');
  showFor(kind, 'size of the index', await indexMiB(collection), 'MiB');
  await sayState(collection);
  return collection;
}

async function collectionsOf(wanted: readonly Kind[], count: number): Promise<Collection[]> {
  const nameOf = (kind: Kind): string => `${kind}_${count}`;
  const missing = wanted.filter((kind) => !collections.has(nameOf(kind)));
  if (missing.length > 0) {
    if (missing.some((kind) => kind !== 'none'))
      title(`indexes of ${whole(count)} rows of ${pairedDimension} dimensions`);
    for (const kind of missing) collections.set(nameOf(kind), await create(kind, nameOf(kind), count));
    await withClient(node.superUrl, (client) => client.query('checkpoint'));
  }
  return wanted.map((kind) => collections.get(nameOf(kind))!);
}

/** One of `part` rows passes the filter. */
async function search(
  { name }: Collection,
  question: number,
  part = 1,
  effort: Effort = {},
): Promise<string[]> {
  const filter = part === 1 ? {} : { filter: { [`by${part}`]: question % part } };
  const rest = JSON.stringify({ k: 10, ...filter, ...effort }).slice(1);
  const answer = await ask('POST', `${name}/search`, `{"embedding":${embeddings.question(question)},${rest}`);
  return (JSON.parse(answer) as { matches: { id: string }[] }).matches.map(({ id }) => id);
}

interface Comparison {
  readonly cases?: readonly number[];
  readonly tunes?: boolean;
  /** The limits of `async`, by the name of the case. */
  readonly limits?: Readonly<Record<string, Limit>>;
}

async function compare(
  contenders: readonly Collection[],
  { cases = [1, ...filterParts], tunes = true, limits = {} }: Comparison = {},
): Promise<void> {
  for (const part of cases) {
    const about = part === 1 ? 'no filter' : `${100 / part} % pass`;
    const indexes: Searched[] = [];
    for (const collection of contenders) {
      const { kind, name, vectors } = collection;
      indexes.push({
        name: kind,
        isBinary: ((await readIndexState(database, name))?.quantization ?? kind) === 'binary',
        limit: kind === 'async' && contenders[0]!.kind === 'hnsw' ? limits[about] : undefined,
        truth: Array.from({ length: searches }, (_, question) =>
          embeddings.nearest(question, vectors, (row) => row % part === question % part),
        ),
        ask: (question, effort) => search(collection, question, part, effort),
      });
    }
    await compareSearches(about, indexes, { isFiltered: part > 1, tunes });
  }
}

/** Runs `work` for each collection in turns. Returns the mean processor time of the backend for each. */
async function inTurns(
  contenders: readonly Collection[],
  turns: number,
  work: (collection: Collection, turn: number) => Promise<unknown>,
): Promise<number[]> {
  const sums = contenders.map(() => 0);
  // The first turns are only a warm-up, in which the backend makes its plans.
  const warmUp = Math.min(6, turns);
  for (let turn = 0; turn < warmUp + turns; turn += 1)
    for (const [at, collection] of turn % 2 === 0
      ? contenders.entries()
      : [...contenders.entries()].toReversed()) {
      const ms = await cpuMsOf(() => work(collection, turn), backendCpuMs);
      if (turn >= warmUp) sums[at]! += ms / turns;
    }
  return sums;
}

async function measureWrites(contenders: readonly Collection[]): Promise<void> {
  title(
    `processor time that an insert into ${whole(rows)} rows waits for, with its version and its metadata index`,
  );
  for (const [name, count, turns] of [
    ['single rows', 1, 3 * searches],
    ['batches of 100', 100, 3],
  ] as const) {
    const took = await inTurns(contenders, turns, (collection) => insert(collection, count));
    for (const [at, { kind }] of contenders.entries()) showFor(kind, name, took[at]! / count, 'ms a row');
  }
}

/**
 * Two clients write new rows through the gateway in batches of 200, until `isOver`. Another client searches up to ten
 * times a second.
 */
async function load(collection: Collection, isOver: (ms: number) => boolean | Promise<boolean>) {
  const began = performance.now();
  const rowsBefore = collection.vectors.length;
  const cpuBefore = serverCpuMs(node);
  const write = async (): Promise<void> => {
    while (!(await isOver(performance.now() - began))) {
      const vectors = append(collection, 200).map(
        (id) => `{"id":"${id}","embedding":${embeddings.vector(id)},"metadata":${metadataOf(id)}}`,
      );
      await ask('POST', `${collection.name}/vectors?timeoutMs=60000`, `{"vectors":[${vectors.join()}]}`);
    }
  };
  const written = new AbortController();
  const took: number[] = [];
  const read = async (): Promise<void> => {
    do {
      const asked = performance.now();
      await search(collection, took.length);
      took.push(performance.now() - asked);
      await delay(100);
    } while (!written.signal.aborted);
  };
  await Promise.all([read(), Promise.all([write(), write()]).finally(() => written.abort())]);
  const count = collection.vectors.length - rowsBefore;
  return { count, ms: performance.now() - began, cpuMs: serverCpuMs(node) - cpuBefore, took };
}

async function showLoad(
  collection: Collection,
  limits: { writes?: Limit; search?: Limit } = {},
): Promise<void> {
  const { kind } = collection;
  const { count, ms, cpuMs, took } = await load(collection, (passed) => passed >= loadMs);
  showFor(kind, 'rate of writes', rate(count, ms), 'rows/s', limits.writes);
  showFor(kind, 'processor time of the node', cpuMs / count, 'ms a row');
  showFor(kind, 'a search meanwhile, p50', median(took), 'ms', limits.search);
  showFor(kind, 'a search meanwhile, p99', quantile(took, 0.99), 'ms');
  say(`  ${kind}: ${whole(count)} rows were written`);
  await sayState(collection);
}

/** Holds what pg_dump holds: a snapshot, and a lock on each table. The indexer knows pg_dump by its name. */
async function measureDump(contenders: readonly Collection[]): Promise<void> {
  title(`${loadMs / 1000} s of writes into ${whole(rows)} rows, under the snapshot and the locks of pg_dump`);
  await withClient(node.superUrl, async (dump) => {
    await dump.query(`set application_name = pg_dump; set idle_in_transaction_session_timeout = 0`);
    await dump.query('begin isolation level repeatable read, read only');
    const { rows: tables } = await dump.query<{ name: string }>(
      `select format('%I.%I', schemaname, tablename) as name from pg_tables where schemaname in ('public', 'pgquorum')`,
    );
    await dump.query(`lock table ${tables.map(({ name }) => name).join(', ')} in access share mode`);
    for (const collection of contenders) {
      await using _indexer = collection.kind === 'async' ? startIndexers(servers.nodes) : null;
      await showLoad(collection, { writes: { atLeast: 7 }, search: { atMost: 7 } });
      const isLinked = async (): Promise<boolean> =>
        ((await readIndexState(database, collection.name))?.waiting ?? 0) === 0;
      await until(isLinked, { everyMs: 500, withinMs: 6 * loadMs });
    }
    title('searches after these writes, while the snapshot is still held');
    for (const collection of contenders) await sayState(collection);
    await compare(contenders, { cases: [1, 10], tunes: false });
    await dump.query('commit');
  });
}

async function measureLoad(contenders: readonly Collection[]): Promise<void> {
  title(`a load that never ends into ${whole(rows)} rows or more, while a client searches`);
  for (const collection of contenders) {
    await using _indexer = collection.kind === 'async' ? startIndexers(servers.nodes) : null;
    // Until its tail is full, `async` only puts the work off.
    const isFull = async (): Promise<boolean> => {
      const state = await readIndexState(database, collection.name);
      return state === null || state.waiting >= 0.95 * (state.waitingMax ?? Infinity);
    };
    let isSteady = false;
    await load(collection, async (ms) => {
      const isFullNow = await isFull();
      isSteady ||= isFullNow;
      return isSteady || ms >= 8 * loadMs;
    });
    await sayState(collection);
    if (!isSteady)
      say('  async: THE TAIL IS NOT FULL, so the next figures may not be those of the steady state');
    // Under backpressure, writers are about as slow as with `hnsw`. Not every run gets that far in this time.
    await showLoad(collection, { writes: { atLeast: 0.6 } });
  }
}

async function measurePatches(): Promise<void> {
  const pair = await collectionsOf(['async', 'none'], churnRows);
  title(`processor time of a patch of metadata in ${whole(churnRows)} rows, both with metadataIndex`);
  for (const [name, count, turns] of [
    ['one row', 1, 20 * searches],
    ['100 rows', 100, searches],
  ] as const) {
    const [indexed, plain] = await inTurns(pair, turns, (collection, turn) =>
      database.query({
        name: `patch ${collection.name}`,
        text: `update public.${collection.name} set metadata = metadata || $2::jsonb where id = any($1::text[])`,
        values: [
          Array.from({ length: count }, (_, at) => String(((turn * count + at) * 7919) % churnRows)),
          JSON.stringify({ page: turn }),
        ],
      }),
    );
    const ratio = indexed! / plain!;
    show({
      name: `async: ${name}`,
      value: `${indexed!.toFixed(3)} ms`,
      ratio,
      against: 'index: none',
      limit: { atMost: 1.5 },
    });
  }
}

/** The indexer rests during the writes, so that `async` is first measured with all its outdated entries. */
async function measureChurn(contenders: readonly Collection[]): Promise<void> {
  const about = `half of ${whole(churnRows)} rows were rewritten, then a vacuum`;
  title(`churn${churnRows < rows ? ', in fewer rows because of its cost with hnsw' : ''}: ${about}`);
  const rebuilt = contenders.find(({ kind }) => kind === 'async');
  if (rebuilt !== undefined) await buildGraphs(servers.nodes, rebuilt.name);
  for (const collection of contenders) {
    const { kind, name, vectors } = collection;
    // Each filter passes as many rewritten rows as others.
    const ids = [...vectors.keys()].filter((id) => Math.floor(id / 100) % 2 === 0);
    for (const id of ids) vectors[id] = id + rewritten;
    const writeMs = await cpuMsOf(async () => {
      for (let at = 0; at < ids.length; at += 500)
        await database.query(
          `update public.${name} set embedding = ${vectorSql(`(id::int + ${rewritten})`)} where id = any($1::text[])`,
          [ids.slice(at, at + 500).map(String)],
        );
    });
    showFor(kind, 'processor time of rewriting', writeMs / ids.length, 'ms a row');
    const vacuumMs = await cpuMsOf(() => database.query(`vacuum analyze public.${name}`));
    showFor(kind, 'processor time of the vacuum', vacuumMs / 1000, 's');
    showFor(kind, 'size of the index', await indexMiB(collection), 'MiB');
    await sayState(collection);
  }
  await compare(contenders);
  if (rebuilt === undefined) return;
  title(`${about}, and the rebuild of async`);
  const ms = await cpuMsOf(() => buildGraphs(servers.nodes, rebuilt.name));
  showFor('async', 'processor time of the rebuild', ms / 1000, 's');
  showFor('async', 'size of the index', await indexMiB(rebuilt), 'MiB');
  await sayState(rebuilt);
  await compare(contenders.filter(({ kind }) => kind !== 'binary'));
}

if (parts.includes('search')) {
  const contenders = await collectionsOf(kinds, rows);
  title(`searches for 10 of ${whole(rows)} rows through the gateway, medians`);
  await compare(contenders, { limits: { 'no filter': { atMost: 2.1 }, '10 % pass': { atMost: 1.9 } } });
}
if (parts.includes('write')) await measureWrites(await collectionsOf(kinds, rows));
if (parts.includes('dump')) await measureDump(await collectionsOf(kinds, rows));
if (parts.includes('load')) await measureLoad(await collectionsOf(kinds, rows));
// The indexer would still link their rows, and that would count for the next builds.
if (churnRows !== rows) for (const name of collections.keys()) await ask('DELETE', name);
if (parts.includes('patch') && kinds.includes('async')) {
  await collectionsOf(parts.includes('churn') ? kinds : ['async'], churnRows);
  await measurePatches();
}
if (parts.includes('churn')) await measureChurn(await collectionsOf(kinds, churnRows));
await database.end();
sender.close();
finish();
