/**
 * Measures the vector index with each quantization on real embeddings: its size, and the recall and time of searches
 * through the gateway. The questions are texts that are not among the rows. The first run on a machine also embeds the
 * texts, which takes about two minutes.
 *
 *     npx node dist/bench/quantization.bench.js [hnsw-384] [hnsw-768] [hnsw-3072]
 *
 * Only `hnsw-384` runs by default, and all with BENCH_FULL=1.
 *
 * The model has 384 dimensions. Longer vectors are the embeddings of texts that follow each other, side by side.
 */
import { readCollection } from '#core/tables/catalog.pg.ts';
import { indexDimensionMax, type Quantization } from '#core/tables/definition.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { wantedIndexes } from '#core/ddl/indexes/wanted.ts';
import { embeddingDimension, embeddingModel, realEmbeddings } from '#testing/real-embeddings.ts';
import { showRecall } from './setup/equal-recall.ts';
import { chosen, finish, median, say, show, size, title, whole, type Threshold } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { HttpSender } from './setup/http-sender.ts';
import { recallOf } from './setup/search-cases.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';

const real = await realEmbeddings();
if (real.kind === 'unavailable') throw new Error(real.reason);
const texts = (await real.rows(size('ROWS', real.texts.length))).toSorted((a, b) => (a.id < b.id ? -1 : 1));
const questionsTotal = size('SEARCHES', 100);
const batch = 200;

await using servers = await startBenchServers(1);
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
const database = await connect(servers.nodes[0]!, { application: 'bench' });
await database.query(`set maintenance_work_mem = '1GB'`);
const sender = new HttpSender(gateway.port);

async function ask(method: string, path: string, body: object): Promise<unknown> {
  const { status, text } = await sender.ask(method, `/v1/collections/${path}`, JSON.stringify(body));
  if (status >= 300) throw new Error(`the gateway answered ${status}: ${text}`);
  return JSON.parse(text);
}

/** No text is part of two vectors in the same place, and no text of a question is part of a row. */
function vectorsOf(dimension: number): { rows: number[][]; questions: number[][] } {
  const parts = dimension / embeddingDimension;
  const step = Math.floor(texts.length / questionsTotal);
  const isAsked = (at: number): boolean => at % step < parts && at < step * questionsTotal;
  const from = (pool: typeof texts, first: number): number[] =>
    pool.slice(first, first + parts).flatMap(({ embedding }) => embedding);
  const others = texts.filter((_, at) => !isAsked(at));
  return {
    rows: Array.from({ length: others.length - parts + 1 }, (_, at) => from(others, at)),
    questions: Array.from({ length: questionsTotal }, (_, at) => from(texts, at * step)),
  };
}

const base64Of = (vector: readonly number[]): object => ({
  base64: Buffer.from(Float32Array.from(vector).buffer).toString('base64'),
});

/** Builds the index after the rows. Returns its bytes. */
async function load(name: string, definition: object, rows: readonly number[][]): Promise<number> {
  await ask('PUT', name, definition);
  const index = wantedIndexes((await readCollection(database, name))!, ['embedding'])[0]!;
  await database.query(`drop index if exists public.${index.name}`);
  for (let from = 0; from < rows.length; from += batch) {
    const vectors = rows.slice(from, from + batch).map((vector, at) => ({
      id: `k${from + at}`,
      embedding: base64Of(vector),
      metadata: { half: at % 2 },
    }));
    await ask('POST', `${name}/vectors`, { vectors });
  }
  await database.query(index.statement);
  const found = await database.query<{ bytes: number }>('select pg_relation_size($1)::float8 as bytes', [
    `public.${index.name}`,
  ]);
  return found.rows[0]!.bytes;
}

async function search(name: string, vector: readonly number[], options: object): Promise<string[]> {
  const answer = await ask('POST', `${name}/search`, {
    embedding: base64Of(vector),
    include: [],
    ...options,
  });
  return (answer as { matches: { id: string }[] }).matches.map(({ id }) => id);
}

interface Way {
  readonly quantization: Quantization;
  readonly options?: object;
}

interface Measured extends Way {
  readonly recall: number;
  readonly ms: number;
}

/** Alternates between the ways, so that other load on the machine affects all equally. */
async function measure(
  ways: readonly Way[],
  questions: readonly number[][],
  asked: object,
): Promise<Measured[]> {
  const runs = ways.map((way) => ({ way, recall: 0, took: [] as number[] }));
  for (const question of questions) {
    const truth = await search(`docs_${ways[0]!.quantization}`, question, { ...asked, exact: true });
    for (const run of runs) {
      const began = performance.now();
      const found = await search(`docs_${run.way.quantization}`, question, { ...asked, ...run.way.options });
      run.took.push(performance.now() - began);
      run.recall += recallOf(found, truth) / questions.length;
    }
  }
  return runs.map(({ way, recall, took }) => ({ ...way, recall, ms: median(took) }));
}

const line = ({ quantization, options, recall, ms }: Measured): string =>
  `${quantization}${JSON.stringify(options) ?? ''} ${recall.toFixed(3)}, ${ms.toFixed(1)} ms`;

/** An entry of HNSW has about 300 bytes beside its vector. So `halfvec` saves less than half. */
const sizeLimits: Partial<Record<Quantization, Threshold>> = {
  halfvec: { atMost: 0.6 },
  binary: { atMost: 0.2 },
};

async function compare(dimension: number): Promise<void> {
  const { rows, questions } = vectorsOf(dimension);
  title(`hnsw: ${whole(rows.length)} rows of ${dimension} dimensions, from ${embeddingModel}`);
  const hasWhole = dimension <= indexDimensionMax.vector;
  const quantizations: Quantization[] = [...(hasWhole ? (['none'] as const) : []), 'halfvec', 'binary'];
  const bytes: number[] = [];
  for (const quantization of quantizations)
    bytes.push(
      await load(`docs_${quantization}`, { dimension, index: { type: 'hnsw' }, quantization }, rows),
    );
  await settle(servers.nodes);
  for (const [at, quantization] of quantizations.entries()) {
    const ratio = bytes[at]! / bytes[0]!;
    show({
      name: `size, ${quantization}`,
      value: `${(bytes[at]! / 2 ** 20).toFixed(1)} MiB`,
      ...(at === 0 ? {} : { ratio, against: quantizations[0]!, limit: sizeLimits[quantization] }),
    });
  }
  const ways = quantizations.map((quantization): Way => ({ quantization }));
  const more = [10, 50, 1000].map((candidates): Way => ({ quantization: 'binary', options: { candidates } }));
  const few = questions.filter((_, at) => at % 4 === 0);
  for (const [name, measured] of [
    ['k = 10', await measure([...ways, ...more], questions, { k: 10 })],
    ['k = 100', await measure(ways, few, { k: 100 })],
    ['k = 10, half of the rows', await measure(ways, few, { k: 10, filter: { half: 0 } })],
  ] as const) {
    say(`  ${name}: ${measured.map(line).join('; ')}`);
    // The guide on search shows this case.
    const limit = dimension === embeddingDimension && name === 'k = 10' ? { atLeast: 0.98 } : undefined;
    for (const { quantization, recall } of measured.slice(0, ways.length))
      showRecall(`recall, ${quantization}, ${name}`, recall, { limit });
  }
  for (const quantization of quantizations)
    await gateway.send('DELETE', `/v1/collections/docs_${quantization}`);
}

const onlyFull = ['hnsw-768', 'hnsw-3072'];
for (const variant of chosen(['hnsw-384', ...onlyFull], onlyFull))
  await compare(Number(variant.split('-')[1]));
await database.end();
sender.close();
finish();
