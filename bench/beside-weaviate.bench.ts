/**
 * Measures the cluster of `npm start` beside Weaviate: three nodes, three replicas, QUORUM, gRPC, and real embeddings.
 * Weaviate has ASYNC_INDEXING on. One cluster is idle while the other is measured. Each is loaded once, and all other
 * figures are medians of short turns.
 *
 *     BENCH_WEAVIATE_BIN=<path of weaviate-server> npx node dist/bench/beside-weaviate.bench.js
 *
 * For a search at a recall, we get the least option `recall` that is measured to reach it. Weaviate then gets the least
 * `ef` that finds as much as we do. With these filters it compares all rows that pass, and so finds everything. The
 * filters come again and again, with 10 and with 100 values.
 *
 * Sizes: BENCH_ROWS (33,000, at most 40,000), and BENCH_SECONDS (2) of each turn.
 */
import { availableParallelism } from 'node:os';
import { batchRows } from './setup/corpus-collection.ts';
import { Corpus } from './setup/corpus.ts';
import { awaitIdle, processCpuMs } from './setup/cpu.ts';
import {
  leastEffort,
  measure,
  recallText,
  showRecall,
  usualRecall,
  type Measured,
} from './setup/equal-recall.ts';
import {
  finish,
  median,
  phase,
  rate,
  rounds,
  show,
  size,
  title,
  whole,
  type Limit,
} from './setup/figures.ts';
import { startOurs, startWeaviate, type System } from './setup/grpc-systems.ts';

const program = process.env['BENCH_WEAVIATE_BIN'];
if (program === undefined)
  throw new Error(
    'the baseline is missing: set BENCH_WEAVIATE_BIN to the path of weaviate-server (bench/README.md)',
  );
const rows = size('ROWS', 33_000);
const turnMs = 1000 * size('SECONDS', 2);
const warmUpTurns = 3;

interface SearchCase {
  readonly name: string;
  readonly oneOf: number;
  /** Without it, both systems have their default settings. */
  readonly recall?: number;
  readonly limit?: Limit;
}

const searchCases: readonly SearchCase[] = [
  { name: 'searches by default', oneOf: 1 },
  { name: 'searches at 0.98', oneOf: 1, recall: 0.98, limit: { atLeast: 1 } },
  { name: 'searches at 0.995', oneOf: 1, recall: 0.995, limit: { atLeast: 1.3 } },
  { name: 'searches at 0.995, 10 % pass', oneOf: 10, recall: 0.995, limit: { atLeast: 1.5 } },
  { name: 'searches at 0.995, 1 % pass', oneOf: 100, recall: 0.995, limit: { atLeast: 1.2 } },
];

const corpus = await Corpus.load('real');
await using stack = new AsyncDisposableStack();
const systems = { ours: await startOurs(corpus, stack), rival: await startWeaviate(program, corpus, stack) };
const sides = ['ours', 'rival'] as const;
type Side = (typeof sides)[number];

const written = { ours: 0, rival: 0 };
const write = (side: Side, count: number): Promise<void> =>
  systems[side].write(Array.from({ length: count }, () => written[side]++));

/** A write at QUORUM does not wait for the third replica. So this also waits until the servers are nearly idle. */
async function settle(system: System): Promise<void> {
  await system.awaitIndexed();
  await awaitIdle(system.cpuMs);
}

/** Each client repeats `step` until `isOver`. */
async function run(clients: number, step: () => Promise<unknown>, isOver = (ms: number) => ms >= turnMs) {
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

async function inTurns(turn: (side: Side) => Promise<number>): Promise<Record<Side, number>> {
  const values: Record<Side, number[]> = { ours: [], rival: [] };
  for (let round = 0; round < rounds; round += 1)
    for (const side of round % 2 === 0 ? sides : sides.toReversed()) values[side].push(await turn(side));
  return { ours: median(values.ours), rival: median(values.rival) };
}

interface Comparison {
  readonly name: string;
  readonly unit: string;
  readonly limit: Limit | undefined;
  readonly tuned?: Record<Side, Measured>;
}

function showBoth(values: Record<Side, number>, { name, unit, limit, tuned }: Comparison): void {
  const valueOf = (side: Side): string =>
    `${values[side] >= 100 ? whole(values[side]) : values[side].toFixed(2)} ${unit}` +
    (tuned === undefined ? '' : `, ${recallText(tuned[side])}`);
  show({ name, value: valueOf('ours'), ratio: values.ours / values.rival, against: 'Weaviate', limit });
  show({ name: `${name}: Weaviate`, value: valueOf('rival') });
}

/** The processor time that a faster gateway or replicator could not save: that of Postgres and of the clients. */
const fixedMs = (): number => systems.ours.postgresMs!() + processCpuMs(process.pid);

/** Shows the rate at which Postgres and the clients alone would keep all cores busy. */
function showBound(name: string, msOfEach: number, rival: number): void {
  const bound = rate(availableParallelism(), msOfEach);
  show({
    name: `${name}: bound`,
    value: `${whole(bound)} a second`,
    ratio: bound / rival,
    against: 'Weaviate',
  });
}

async function compareLoads(): Promise<void> {
  const rates = { ours: 0, rival: 0 };
  const cpuMs = { ours: 0, rival: 0 };
  let fixedMsOfRow = 0;
  for (const side of sides) {
    const system = systems[side];
    await awaitIdle(system.cpuMs);
    const before = system.cpuMs();
    const fixedBefore = fixedMs();
    const writeBatch = (): Promise<void> => write(side, Math.min(batchRows, rows - written[side]));
    rates[side] = rate(rows, (await run(2, writeBatch, () => written[side] >= rows)).ms);
    if (side === 'ours') fixedMsOfRow = (fixedMs() - fixedBefore) / rows;
    await settle(system);
    cpuMs[side] = (system.cpuMs() - before) / rows;
  }
  showBoth(rates, {
    name: `loading in batches of ${batchRows}, 2 clients`,
    unit: 'rows/s',
    limit: { atLeast: 1.5 },
  });
  showBound('loading', fixedMsOfRow, rates.rival);
  showBoth(cpuMs, { name: 'processor time until all is indexed', unit: 'ms a row', limit: { atMost: 0.7 } });
}

async function tune(system: System, oneOf: number, recall: number | undefined): Promise<Measured> {
  const index: Measured['index'] = {
    name: system.name,
    efforts: system.efforts,
    truth: corpus.truth(rows, oneOf),
    ask: (question, effort) => system.search(question, oneOf, effort),
  };
  return recall === undefined ? (await measure([{ index, effort: {} }]))[0]! : leastEffort(index, recall);
}

async function searchRate({ index, effort }: Measured): Promise<number> {
  let question = 0;
  await index.ask(question, effort);
  return (await run(8, () => index.ask(question++, effort))).perSecond;
}

async function compareSearchRates({ name, oneOf, recall, limit }: SearchCase): Promise<void> {
  // This is a warm-up. The gateway loads the codes of all nodes, and lists the keys of the filters.
  for (const system of Object.values(systems)) {
    const byDefault = await tune(system, oneOf, undefined);
    for (let turn = 0; turn < warmUpTurns; turn += 1) await searchRate(byDefault);
  }
  const ours = await tune(systems.ours, oneOf, recall);
  const tuned = {
    ours,
    rival: await tune(systems.rival, oneOf, recall === undefined ? undefined : ours.recall),
  };
  const fixedMsOfSearch: number[] = [];
  const rates = await inTurns(async (side) => {
    const before = fixedMs();
    const perSecond = await searchRate(tuned[side]);
    if (side === 'ours') fixedMsOfSearch.push((1000 * (fixedMs() - before)) / (perSecond * turnMs));
    return perSecond;
  });
  showBoth(rates, { name, unit: 'a second', limit, tuned });
  showBound(name, median(fixedMsOfSearch), rates.rival);
  showRecall(`${name}: recall`, ours.recall, { atLeast: recall ?? usualRecall });
}

const upsertTurns = (clients: number, figure: 'perSecond' | 'p50'): Promise<Record<Side, number>> =>
  inTurns(async (side) => {
    const measured = await run(clients, () => write(side, 1));
    await settle(systems[side]);
    return measured[figure];
  });

title(`${whole(rows)} ${corpus.about} on three nodes, at QUORUM`);
await compareLoads();
// The searches come before the single upserts, so that both systems have the same rows.
await phase('searches for 10 rows, 8 clients', async () => {
  for (const searchCase of searchCases) await compareSearchRates(searchCase);
});
await phase('writes of single rows', async () => {
  showBoth(await upsertTurns(16, 'perSecond'), {
    name: 'single upserts, 16 clients',
    unit: 'a second',
    limit: { atLeast: 1.3 },
  });
  showBoth(await upsertTurns(1, 'p50'), {
    name: 'one upsert, one client, median',
    unit: 'ms',
    limit: { atMost: 1.6 },
  });
});
finish();
