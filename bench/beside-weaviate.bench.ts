/**
 * Measures the cluster of `npm start` and Weaviate in turns, as users run them: three nodes, three replicas, QUORUM,
 * JSON over HTTP, and real embeddings of 768 dimensions. Both graphs have the same options. Each turn starts a new
 * cluster and stops it, so the two never run at the same time.
 *
 *     BENCH_WEAVIATE_BIN=<path of weaviate-server> npx node dist/bench/beside-weaviate.bench.js [async] [hnsw] [none]
 *
 * The arguments name our index. Without one it is the default, `async`. With `none`, writes show the bound that no
 * index can beat. Sizes: BENCH_ROWS (15,000), and BENCH_SECONDS (10) for each rate.
 */
import { setTimeout as delay } from 'node:timers/promises';
import { until } from '#core/platform/loops.ts';
import { showRecall, type Effort } from './setup/equal-recall.ts';
import {
  chosen,
  finish,
  median,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
  type Limit,
} from './setup/figures.ts';
import { HttpSender } from './setup/http-sender.ts';
import { awaitGraphs } from './setup/indexer.ts';
import { StartedCluster } from './setup/npm-start.ts';
import { PairedEmbeddings, pairedDimension } from './setup/paired-embeddings.ts';
import { recallOf } from './setup/search-cases.ts';
import { indexRequests } from './setup/servers.ts';
import { startWeaviateCluster } from './setup/weaviate-cluster.ts';

const kinds = process.argv.length > 2 ? chosen(['async', 'hnsw', 'none']) : (['async'] as const);
const program = process.env['BENCH_WEAVIATE_BIN'];
if (program === undefined)
  throw new Error(
    'the baseline is missing: set BENCH_WEAVIATE_BIN to the path of weaviate-server (bench/README.md)',
  );
const rows = size('ROWS', 15_000);
const phaseMs = 1000 * size('SECONDS', 10);
const batch = 200;
const questions = 100;
const recallLeast = 0.98;
const embeddings = await PairedEmbeddings.load();

interface System extends AsyncDisposable {
  /** The id of a row is the number of its vector. */
  write(ids: readonly number[]): Promise<unknown>;
  search(vector: string, effort: Effort): Promise<string[]>;
  /** The first that reaches the recall is measured beside the default. */
  readonly efforts: readonly Effort[];
  awaitGraphs(): Promise<unknown>;
  /** Of all its processes, including those that have ended. */
  cpuMs(): number;
}

function clientOf(port: number, stack: AsyncDisposableStack) {
  const sender = stack.adopt(new HttpSender(port), (opened) => opened.close());
  return async (method: string, path: string, body: string): Promise<string> => {
    const { status, text } = await sender.ask(method, `/v1/${path}`, body);
    // Weaviate reports the errors of rows and queries with status 200.
    if (status >= 300 || /"errors":\s*[[{]/.test(text))
      throw new Error(`${path} was answered with ${status}: ${text.slice(0, 500)}`);
    return text;
  };
}

async function startOurs(kind: (typeof kinds)[number]): Promise<System> {
  await using stack = new AsyncDisposableStack();
  const cluster = stack.use(await StartedCluster.start());
  const ask = clientOf(Number(new URL(cluster.addresses.http).port), stack);
  await ask(
    'PUT',
    'collections/docs',
    JSON.stringify({ dimension: pairedDimension, ...indexRequests[kind] }),
  );
  const rowOf = (id: number): string =>
    `{"id":"${id}","embedding":${embeddings.vector(id)},"metadata":{"n":${id}}}`;
  const owned = stack.move();
  return {
    write: (ids) =>
      ask(
        'POST',
        'collections/docs/vectors?consistency=quorum&timeoutMs=60000',
        `{"vectors":[${ids.map(rowOf).join()}]}`,
      ),
    search: async (vector, effort) => {
      const body = `{"embedding":${vector},${JSON.stringify({ k: 10, ...effort }).slice(1)}`;
      const answer = await ask('POST', 'collections/docs/search', body);
      return (JSON.parse(answer) as { matches: { id: string }[] }).matches.map(({ id }) => id);
    },
    efforts:
      kind === 'none'
        ? [{}]
        : [80, 100, 130, 160, 200, 300, 500].map((count) => ({ efSearch: count, candidates: count })),
    awaitGraphs: () => awaitGraphs(cluster.addresses.nodes, 'docs'),
    cpuMs: () => cluster.processes().reduce((sum, { cpuMs }) => sum + cpuMs, 0),
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  };
}

async function startWeaviate(path: string): Promise<System> {
  await using stack = new AsyncDisposableStack();
  const cluster = stack.use(await startWeaviateCluster(path));
  const ask = clientOf(cluster.port, stack);
  const definition = {
    class: 'Docs',
    vectorizer: 'none',
    vectorIndexType: 'hnsw',
    vectorIndexConfig: { distance: 'cosine', maxConnections: 16, efConstruction: 64, ef: 128 },
    replicationConfig: { factor: 3 },
    properties: [{ name: 'n', dataType: ['int'] }],
  };
  await ask('POST', 'schema', JSON.stringify(definition));
  const rowOf = (id: number): string =>
    `{"class":"Docs","id":"00000000-0000-4000-8000-${String(id).padStart(12, '0')}",` +
    `"vector":${embeddings.vector(id)},"properties":{"n":${id}}}`;
  const owned = stack.move();
  return {
    // A batch is its only call that inserts or replaces.
    write: (ids) =>
      ask('POST', 'batch/objects?consistency_level=QUORUM', `{"objects":[${ids.map(rowOf).join()}]}`),
    search: async (vector) => {
      const query = `{ Get { Docs (limit: 10, nearVector: { vector: ${vector} }) { n } } }`;
      const answer = await ask('POST', 'graphql', JSON.stringify({ query }));
      const { data } = JSON.parse(answer) as { data: { Get: { Docs: { n: number }[] } } };
      return data.Get.Docs.map(({ n }) => String(n));
    },
    efforts: [{}],
    // Its writes insert into the graph.
    awaitGraphs: () => Promise.resolve(),
    cpuMs: () => cluster.cpuMs(),
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  };
}

/** A write at QUORUM does not wait for the third replica. So this also waits until the servers are nearly idle. */
async function awaitIdle(system: System): Promise<void> {
  await system.awaitGraphs();
  const isIdle = async (): Promise<boolean> => {
    const before = system.cpuMs();
    await delay(1000);
    return system.cpuMs() - before < 300;
  };
  if (!(await until(isIdle, { everyMs: 0, withinMs: 60_000 }))) say('  THE SERVERS DO NOT BECOME IDLE');
}

/** Each client repeats `step` until `isOver`. */
async function run(clients: number, isOver: (ms: number) => boolean, step: () => Promise<unknown>) {
  const began = performance.now();
  const took: number[] = [];
  const client = async (): Promise<void> => {
    while (!isOver(performance.now() - began)) {
      const asked = performance.now();
      await step();
      took.push(performance.now() - asked);
    }
  };
  await Promise.all(Array.from({ length: clients }, client));
  const ms = performance.now() - began;
  return { ms, perSecond: rate(took.length, ms), p50: median(took) };
}

/** Returns how much longer it takes until searches find the last rows of both clients. */
async function untilFoundMs(system: System): Promise<number> {
  const began = performance.now();
  const ids = [1, 2, batch + 1, batch + 2].map((back) => Math.max(0, rows - back));
  let tries = 0;
  const areFound = async (): Promise<boolean> => {
    tries += 1;
    const found = await Promise.all(ids.map((id) => system.search(embeddings.vector(id), {})));
    return ids.every((id, at) => found[at]!.includes(String(id)));
  };
  const isFound = await until(areFound, { everyMs: 20, withinMs: 10_000 });
  const ms = performance.now() - began;
  // A graph may miss a row for good. That is a matter of recall, so the time does not count.
  if (!isFound) say('  ONE OF THE LAST ROWS WAS NOT FOUND');
  else say(`  the last rows were found ${tries === 1 ? 'at once' : `at try ${tries}`}, in ${whole(ms)} ms`);
  return isFound ? ms : 0;
}

const loaded = Array.from({ length: rows }, (_, id) => id);
const truth = Array.from({ length: questions }, (_, question) => embeddings.nearest(question, loaded));

async function tune(
  system: System,
  efforts: readonly Effort[],
): Promise<{ readonly effort: Effort; readonly recall: number }> {
  let tried = { effort: {}, recall: 0 };
  for (const effort of efforts) {
    let found = 0;
    for (const [question, nearest] of truth.entries())
      found += recallOf(await system.search(embeddings.question(question), effort), nearest);
    tried = { effort, recall: found / questions };
    say(`  recall ${tried.recall.toFixed(3)} ${effort.efSearch ? JSON.stringify(effort) : 'by default'}`);
    if (tried.recall >= recallLeast) break;
  }
  return tried;
}

const figures = {
  load: { name: `loading in batches of ${batch}, 2 clients`, unit: 'rows/s' },
  cpu: { name: 'processor time until the graphs are complete', unit: 'ms a row' },
  usual: { name: 'searches, 8 clients, by default', unit: 'a second' },
  searches: { name: `the same at a recall of ${recallLeast}`, unit: 'a second' },
  upserts: { name: 'single upserts, 16 clients', unit: 'a second' },
  upsert: { name: 'one upsert, one client, median', unit: 'ms' },
} as const;
type Key = keyof typeof figures;
type Result = Record<Key | 'recall', number>;

/** For the default index. */
const limits: Partial<Record<Key, Limit>> = {
  load: { atLeast: 1.1 },
  usual: { atLeast: 0.55 },
  upserts: { atLeast: 1.3 },
  upsert: { atMost: 1.6 },
};

const valueOf = (key: Key, value: number): string =>
  `${value >= 100 ? whole(value) : value.toFixed(2)} ${figures[key].unit}`;

async function measure(system: System): Promise<Result> {
  const reported = (key: Key, value: number): number => {
    say(`  ${figures[key].name}: ${valueOf(key, value)}`);
    return value;
  };
  let next = 0;
  const write = (count: number) => system.write(Array.from({ length: count }, () => next++));
  const isTimeUp = (ms: number): boolean => ms >= phaseMs;
  await awaitIdle(system);
  const cpuBefore = system.cpuMs();
  const { ms } = await run(
    2,
    () => next >= rows,
    () => write(Math.min(batch, rows - next)),
  );
  const load = reported('load', rate(rows, ms + (await untilFoundMs(system))));
  await awaitIdle(system);
  const cpu = reported('cpu', (system.cpuMs() - cpuBefore) / rows);
  // The searches come before the single upserts, so that both systems have the same rows.
  let question = 0;
  const rateOf = async ({ effort }: { readonly effort: Effort }): Promise<number> =>
    (await run(8, isTimeUp, () => system.search(embeddings.question(question++), effort))).perSecond;
  const usual = reported('usual', await rateOf(await tune(system, [{}])));
  const tuned = await tune(system, system.efforts);
  const searches = reported('searches', await rateOf(tuned));
  const { recall } = tuned;
  const upserts = reported('upserts', (await run(16, isTimeUp, () => write(1))).perSecond);
  await awaitIdle(system);
  const upsert = reported(
    'upsert',
    (
      await run(
        1,
        (passed) => passed >= phaseMs / 2,
        () => write(1),
      )
    ).p50,
  );
  return { load, cpu, usual, searches, recall, upserts, upsert };
}

const sides = [
  ...kinds.map((kind) => ({
    name: `pgquorum, index ${kind}`,
    hasLimits: kind === 'async',
    start: () => startOurs(kind),
  })),
  { name: 'Weaviate', hasLimits: false, start: () => startWeaviate(program) },
].map((side) => ({ ...side, results: [] as Result[] }));

title(`${whole(rows)} rows of ${pairedDimension} dimensions on three nodes, at QUORUM`);
for (let round = 1; round <= rounds; round += 1)
  for (const { name, start, results } of round % 2 === 1 ? sides : sides.toReversed()) {
    say(`round ${round}, ${name}:`);
    await using system = await start();
    results.push(await measure(system));
  }

const medianOf = (results: readonly Result[], key: keyof Result): number =>
  median(results.map((result) => result[key]));
const rival = sides.find(({ name }) => name === 'Weaviate')!.results;
for (const { name, hasLimits, results } of sides) {
  const recall = medianOf(results, 'recall');
  title(`${name}: recall ${recall.toFixed(3)}, medians of the rounds`);
  for (const key of Object.keys(figures) as Key[]) {
    const figure = figures[key];
    const value = medianOf(results, key);
    const shown = { name: figure.name, value: valueOf(key, value) };
    if (rival === results) {
      show(shown);
      continue;
    }
    const ratio = value / medianOf(rival, key);
    show({ ...shown, ratio, against: 'Weaviate', limit: hasLimits ? limits[key] : undefined });
  }
  if (hasLimits) showRecall('recall', recall, { atLeast: recallLeast });
}
finish();
