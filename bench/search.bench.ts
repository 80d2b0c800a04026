/**
 * `async` compares the default vector index with `hnsw` on the same rows, through the gateway, for every case: at
 * default settings and at equal recall.
 *
 * The other variants have the index `hnsw`, because plain SQL can use no other. They measure searches through the
 * gateway against hand-written SQL in the same database and table. Filters keep different parts of the rows, and the
 * metadata has its default index or none (`plain`). For each case, the SQL is the fastest of several statements that
 * reach at least the same recall. A bare server passes the same statement on: no gateway can be faster. The gateway is
 * also measured with 100 matches instead of 10.
 *
 *     npx node dist/bench/search.bench.js [async] [hnsw] [few] [plain]
 *
 * `few` has only filters that few rows pass, also ranges and `$or`, and compares only with Weaviate. `few` and
 * `plain` run only if they are named, or with BENCH_FULL=1.
 *
 * With BENCH_WEAVIATE=http://127.0.0.1:<port>, a running Weaviate is also measured. It gets the same rows, and as many
 * candidates as it needs for the same recall.
 */
import { wantedIndexes } from '#core/ddl/indexes/wanted.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { BareServer } from './setup/bare-server.ts';
import { awaitIdle, processCpuMs } from './setup/cpu.ts';
import { compareSearches, efforts, type Effort, type Searched } from './setup/equal-recall.ts';
import {
  chosen,
  finish,
  full,
  quantile,
  rounds,
  say,
  show,
  size,
  title,
  whole,
  type Threshold,
} from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { HttpSender } from './setup/http-sender.ts';
import { awaitCodes, awaitIndexes, startIndexers } from './setup/indexer.ts';
import { addresses, clusterName, hnsw, settle, startBenchServers } from './setup/servers.ts';
import {
  cases,
  dimension,
  fewCases,
  filterOf,
  recallOf,
  rowsOf,
  questionOf,
  write,
  type Question,
  type Row,
} from './setup/search-cases.ts';
import { askBySql, connectHandWritten, statementOf } from './setup/search-sql.ts';
import { Weaviate } from './setup/weaviate.ts';

const rows = size('ROWS', full ? 100_000 : 20_000);
/** The number of searches for each case in each round. */
const searches = size('SEARCHES', full ? 50 : 30);
/** How many of them are used to choose the fastest statement. */
const tried = Math.min(searches, 20);
const batch = 1000;
/** Two recalls count as equal if they differ by no more than this. */
const recallMargin = 0.01;
const efOfWeaviate = [32, 64, 100, 150, 250, 400, 800];
/** By case: for the time of `async` as a ratio to `hnsw`, and for that of `hnsw` as a ratio to the SQL. */
const limits: Record<'async' | 'hnsw', Record<string, Threshold>> = {
  async: { 'no filter': { atMost: 1.5 }, '10 %': { atMost: 1.9 } },
  hnsw: { 'no filter': { atMost: 3.3 }, '10 %': { atMost: 2.9 } },
};

await using servers = await startBenchServers(1, { maintenance_work_mem: '1GB' });
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
const database = await connect(servers.nodes[0]!, { application: 'bench' });
const sender = new HttpSender(gateway.port);
const weaviate =
  process.env['BENCH_WEAVIATE'] === undefined ? null : new Weaviate(process.env['BENCH_WEAVIATE']);

const collectionOf = async () => (await readCollection(database, 'docs'))!;

/**
 * Builds the index as the definition of the collection requires. This is faster than the job, which waits for others.
 */
async function buildIndex(): Promise<void> {
  const index = wantedIndexes(await collectionOf(), ['embedding'])[0]!;
  await database.query(`drop index if exists public."${index.name}"`);
  await database.query(index.statement);
}

async function load(): Promise<void> {
  const made = await gateway.send(
    'PUT',
    '/v1/collections/docs',
    JSON.stringify({ dimension, index: hnsw, metadataIndex: false }),
  );
  if (made !== 201) throw new Error(`the collection was not made: ${made}`);
  await database.query('drop index public.docs_embedding');
  await weaviate?.make();
  let part: Row[] = [];
  const flush = async (): Promise<void> => {
    await Promise.all([write(database, 'docs', part), weaviate?.write(part)]);
    part = [];
  };
  for (const row of rowsOf(rows)) if (part.push(row) === batch) await flush();
  if (part.length > 0) await flush();
  await buildIndex();
  await settle(servers.nodes);
}

const bodyOf = ({ vector, condition, k }: Question): object => ({
  embedding: vector,
  k,
  ...(condition === null ? {} : { filter: filterOf(condition) }),
});

async function askGateway(question: Question, collection = 'docs', effort: Effort = {}): Promise<string[]> {
  const path = `/v1/collections/${collection}/search`;
  const { status, text } = await sender.ask('POST', path, JSON.stringify({ ...bodyOf(question), ...effort }));
  if (status !== 200) throw new Error(`the gateway answered ${status}: ${text}`);
  return (JSON.parse(text) as { matches: { id: string }[] }).matches.map(({ id }) => id);
}

type Ask = (question: Question) => Promise<readonly string[]>;

interface Measured {
  readonly recall: number;
  /** The 10th percentile. On a busy machine it is more meaningful than the median. */
  readonly p10: number;
  readonly p50: number;
}

/** Alternates between the ways, so that other load on the machine affects all equally. */
async function measure<W extends string>(
  ways: Readonly<Record<W, Ask>>,
  questions: readonly Question[],
  truth: readonly (readonly string[])[],
): Promise<Record<W, Measured>> {
  const names = Object.keys(ways) as W[];
  const took = new Map(names.map((name) => [name, [] as number[]]));
  const recall = new Map(names.map((name) => [name, 0]));
  for (const [at, question] of questions.entries())
    for (const name of names) {
      const began = performance.now();
      const found = await ways[name](question);
      took.get(name)!.push(performance.now() - began);
      recall.set(
        name,
        recall.get(name)! + recallOf(found, truth[at]!.slice(0, question.k)) / questions.length,
      );
    }
  return Object.fromEntries(
    names.map((name) => [
      name,
      { recall: recall.get(name)!, p10: quantile(took.get(name)!, 0.1), p50: quantile(took.get(name)!, 0.5) },
    ]),
  ) as Record<W, Measured>;
}

/** Returns the fastest way with sufficient recall. If there is none, returns the way with the highest recall. */
function best<W extends string>(measured: Readonly<Record<W, Measured>>, recall: number): W {
  const all = Object.entries(measured) as [W, Measured][];
  const enough = all.filter(([, measurement]) => measurement.recall >= recall - recallMargin);
  return (
    enough.length > 0
      ? enough.toSorted(([, a], [, b]) => a.p50 - b.p50)
      : all.toSorted(([, a], [, b]) => b.recall - a.recall)
  )[0]![0];
}

const line = (name: string, { recall, p10, p50 }: Measured): string =>
  `${name} ${p10.toFixed(2)}, ${p50.toFixed(2)} ms (${recall.toFixed(3)})`;

await load();
const byHand = await connectHandWritten(servers.nodes[0]!);
const exact = byHand.find(({ isExact }) => isExact)!;
const hundred = (question: Question): Question => ({ ...question, k: 100 });

async function compare(name: string, questions: readonly Question[], isIndexed: boolean): Promise<void> {
  const truth: string[][] = [];
  for (const question of questions) truth.push(await askBySql(exact, hundred(question), isIndexed));
  const firstOnes = questions.slice(0, tried);

  const { gateway: ours } = await measure({ gateway: askGateway }, firstOnes, truth);
  const candidates = await measure(
    Object.fromEntries(
      byHand.map((candidate) => [
        candidate.name,
        (question: Question) => askBySql(candidate, question, isIndexed),
      ]),
    ),
    firstOnes,
    truth,
  );
  say(
    `  ${name}: ${Object.entries(candidates)
      .map(([way, of]) => line(way, of))
      .join('; ')}`,
  );
  const chosen = best(candidates, ours.recall);
  const hand = byHand.find((candidate) => candidate.name === chosen)!;
  const { text } = statementOf(hand, questions[0]!, isIndexed);
  await using bare = await BareServer.start(servers, { search: text }, hand.options);
  const ways: Record<string, Ask> = {
    sql: (question) => askBySql(hand, question, isIndexed),
    'bare server': async (question) => {
      const found = await bare.rows<{ id: string }>('search', statementOf(hand, question, isIndexed).values);
      return found.map(({ id }) => id);
    },
    gateway: askGateway,
  };
  if (weaviate !== null) {
    let recall = 0;
    for (const ef of efOfWeaviate) {
      await weaviate.setEf(ef);
      ({ recall } = (await measure({ it: (question) => weaviate.search(question) }, firstOnes, truth)).it);
      if (recall >= ours.recall - recallMargin) break;
    }
    ways['weaviate'] = (question) => weaviate.search(question);
  }
  const found = {
    ...(await measure(ways, questions, truth)),
    ...(await measure<string>({ 'k = 100': askGateway }, firstOnes.map(hundred), truth)),
  };
  const ratio = found['gateway']!.p50 / found['sql']!.p50;
  say(
    `    ${Object.entries(found)
      .map(([way, of]) => line(way, of))
      .join('; ')}; the SQL: ${chosen}`,
  );
  show({
    name: `${name}${isIndexed ? '' : ', no metadataIndex'}`,
    value: `p50 ${found['gateway']!.p50.toFixed(2)} ms`,
    ratio,
    against: 'the SQL',
    limit: isIndexed ? limits.hnsw[name] : undefined,
  });
}

/** With so few rows both compare all that pass, so neither has anything to tune. */
async function compareFew(name: string, questions: readonly Question[]): Promise<void> {
  const truth: string[][] = [];
  for (const question of questions) truth.push(await askBySql(exact, question, true));
  const ways: Record<string, Ask> = { gateway: askGateway };
  if (weaviate !== null) ways['weaviate'] = (question) => weaviate.search(question);
  const found = await measure(ways, questions, truth);
  say(
    `  ${Object.entries(found)
      .map(([way, of]) => line(way, of))
      .join('; ')}`,
  );
  const { p50 } = found['gateway']!;
  const ratio = p50 / (found['weaviate']?.p50 ?? NaN);
  const compared = { ratio, against: 'Weaviate' };
  show({ name, value: `p50 ${p50.toFixed(2)} ms`, ...(weaviate === null ? {} : compared) });
}

/** Replaces the indexes for filters. */
async function indexFilters(change: object): Promise<void> {
  const wanted = async () => wantedIndexes(await collectionOf(), ['metadata', 'ranges']);
  for (const { name } of await wanted()) await database.query(`drop index public."${name}"`);
  const status = await gateway.send('PATCH', '/v1/collections/docs', JSON.stringify(change));
  if (status !== 200 && status !== 202) throw new Error(`the gateway answered ${status}`);
  for (const { statement } of await wanted()) await database.query(statement);
  await settle(servers.nodes);
}

async function compareIndexes(): Promise<void> {
  const name = 'docs_async';
  const made = await gateway.send('PUT', `/v1/collections/${name}`, JSON.stringify({ dimension }));
  if (made !== 201) throw new Error(`the collection was not made: ${made}`);
  await database.query(`insert into public.${name} select id, embedding, metadata from public.docs`);
  await using _indexers = startIndexers(servers.nodes);
  await awaitIndexes(servers.nodes, name);
  await settle(servers.nodes);
  await awaitCodes(sender, name, questionOf(cases[0]!, rows).vector);
  await awaitIdle(() => processCpuMs(gateway.pid));
  for (const searchCase of cases) {
    const questions = Array.from({ length: searches * rounds }, () => questionOf(searchCase, rows));
    const truth: string[][] = [];
    for (const question of questions) truth.push(await askBySql(exact, question, true));
    const indexOf = (kind: string, collection: string): Searched => ({
      name: kind,
      efforts: kind === 'async' ? efforts.codes : efforts.graph,
      questions: questions.length,
      ask: async (at, effort) => recallOf(await askGateway(questions[at]!, collection, effort), truth[at]!),
    });
    await compareSearches(searchCase.name, [indexOf('hnsw', 'docs'), indexOf('async', name)], {
      byDefault: { limit: limits.async[searchCase.name] },
    });
  }
}

for (const variant of chosen(['async', 'hnsw', 'few', 'plain'], ['few', 'plain'])) {
  const index = variant === 'async' ? 'default index, against hnsw' : 'index: hnsw';
  title(`searches of ${whole(rows)} rows of ${dimension} dimensions in groups (${index})`);
  const isIndexed = variant !== 'plain';
  await indexFilters({ metadataIndex: isIndexed, rangeFields: variant === 'few' ? ['n'] : [] });
  if (variant === 'async') {
    await compareIndexes();
    continue;
  }
  for (const searchCase of variant === 'few' ? fewCases : cases) {
    const questions = Array.from({ length: searches * rounds }, () => questionOf(searchCase, rows));
    if (variant === 'few') await compareFew(searchCase.name, questions);
    else if (isIndexed || questions[0]!.condition !== null)
      await compare(searchCase.name, questions, isIndexed);
  }
}
for (const { client } of byHand) await client.end();
await database.end();
weaviate?.[Symbol.dispose]();
sender.close();
finish();
