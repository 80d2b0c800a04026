/**
 * Measures the cluster of `npm start` beside Weaviate: three nodes, three replicas, QUORUM, gRPC, and real embeddings.
 * One cluster is idle while the other is measured. Each is loaded once, and all other figures are medians of short
 * turns.
 *
 *     BENCH_WEAVIATE_BIN=<path of weaviate-server> npx node dist/bench/beside-weaviate.bench.js [searches] [writes]
 *
 * - `searches`: each search has a new filter, or none, and rows are replaced during each turn. We get the least option
 *   `recall` above 0.99 that finds 0.99 with every filter. For each filter, Weaviate gets the least `ef` that finds as
 *   much as we do, and the strategy that is then the fastest. The recall that is shown is that of the turns.
 * - `writes`: single new rows, which repeat the vectors of the first rows.
 *
 * Sizes: BENCH_ROWS (300,000, which is the most), BENCH_SEARCHES (500) for each effort that is tried, and BENCH_SECONDS
 * (2) of each turn. Weaviate has BENCH_WEAVIATE_SHARDS (1), BENCH_WEAVIATE_BITS (8; 32 turns `rq` off), and
 * BENCH_WEAVIATE_CONNECTIONS (32).
 */
import { availableParallelism } from 'node:os';
import { batchRows, searches, warmUpMsFor } from './setup/corpus-collection.ts';
import { CorpusRows, k, replacedPerSecond } from './setup/corpus-rows.ts';
import { loadRealCorpus } from './setup/corpus.ts';
import { awaitIdle, processCpuMs } from './setup/cpu.ts';
import {
  allCells,
  efforts,
  highRecall,
  highRecallTargets,
  leastEffort,
  recallText,
  showRecall,
  usualRecallTargets,
  type Effort,
  type Measured,
  type Searched,
  type Way,
} from './setup/equal-recall.ts';
import {
  chosen,
  finish,
  median,
  phase,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
  type Targets,
} from './setup/figures.ts';
import { newFilters, newHalf, newHundredth, newTenth, noFilter, type FilterKind } from './setup/filters.ts';
import { startOurs, startWeaviate, type System } from './setup/grpc-systems.ts';

const program = process.env['BENCH_WEAVIATE_BIN'];
if (program === undefined)
  throw new Error(
    'the baseline is missing: set BENCH_WEAVIATE_BIN to the path of weaviate-server (bench/README.md)',
  );
const parts = chosen(['searches', 'writes']);
const rows = size('ROWS', 300_000);
const turnMs = 1000 * size('SECONDS', 2);
const weaviate = {
  program,
  shards: size('WEAVIATE_SHARDS', 1),
  bits: size('WEAVIATE_BITS', 8),
  connections: size('WEAVIATE_CONNECTIONS', 32),
};
const searchClients = 8;
/** Recalls that differ by less are equal. Otherwise a few lucky answers would cost Weaviate a far higher `ef`. */
const recallTolerance = 0.001;
const ourEfforts = [allCells, ...[0.995, 0.998, 0.999, 0.9999].map((recall) => ({ recall }))];

interface SearchCase extends Targets {
  readonly kind: FilterKind;
  /** Those that may be the fastest for Weaviate. */
  readonly strategies: readonly Effort['strategy'][];
}

const searchCases: readonly SearchCase[] = [
  { kind: noFilter, strategies: [undefined], limit: { atLeast: 0.33 }, goal: { atLeast: 1.2 } },
  { kind: newHalf, strategies: ['acorn', 'sweeping'], limit: { atLeast: 0.45 } },
  {
    kind: newTenth,
    strategies: ['acorn', 'sweeping', 'flat'],
    limit: { atLeast: 0.45 },
    goal: { atLeast: 1.2 },
  },
  { kind: newHundredth, strategies: ['flat'], limit: { atLeast: 0.22 }, goal: { atLeast: 1 } },
];
const ofNoFilter: Targets = { limit: { atLeast: 0.7 }, goal: { atLeast: 0.9 } };

const corpus = await loadRealCorpus(rows);
await using stack = new AsyncDisposableStack();
const systems = { ours: await startOurs(corpus, stack), rival: await startWeaviate(weaviate, corpus, stack) };
const stored = { ours: new CorpusRows(corpus), rival: new CorpusRows(corpus) };
const sides = ['ours', 'rival'] as const;
type Side = (typeof sides)[number];

const sidesIn = (round: number): readonly Side[] => (round % 2 === 0 ? sides : sides.toReversed());

const append = (side: Side, count: number): Promise<void> => systems[side].write(stored[side].append(count));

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
  return { ms, steps: took.length, perSecond: rate(took.length, ms), p50: median(took) };
}

interface Comparison extends Targets {
  readonly name: string;
  readonly unit: string;
  /** Follows the value of each side. */
  readonly notes?: Record<Side, string>;
}

function showBoth(values: Record<Side, number>, { name, unit, notes, ...targets }: Comparison): void {
  const valueOf = (side: Side): string =>
    `${values[side] >= 100 ? whole(values[side]) : values[side].toFixed(2)} ${unit}` +
    (notes === undefined ? '' : `, ${notes[side]}`);
  show({ name, value: valueOf('ours'), ratio: values.ours / values.rival, against: 'Weaviate', ...targets });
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
    const writeBatch = (): Promise<void> => append(side, Math.min(batchRows, rows - stored[side].count));
    const { ms } = await run(2, writeBatch, () => stored[side].count >= rows);
    rates[side] = rate(rows, ms);
    if (side === 'ours') fixedMsOfRow = (fixedMs() - fixedBefore) / rows;
    say(`  ${system.name} has taken the rows in ${whole(ms / 1000)} s, and indexes them`);
    await settle(system);
    cpuMs[side] = (system.cpuMs() - before) / rows;
  }
  showBoth(rates, {
    name: `loading in batches of ${batchRows}, 2 clients`,
    unit: 'rows/s',
    limit: { atLeast: 0.5 },
    goal: { atLeast: 1.5 },
  });
  showBound('loading', fixedMsOfRow, rates.rival);
  showBoth(cpuMs, {
    name: 'processor time until all is indexed',
    unit: 'ms a row',
    limit: { atMost: 0.2 },
  });
}

/** Returns the recall of one search. */
async function search(side: Side, kind: FilterKind, question: number): Promise<number> {
  const filter = kind.next();
  return stored[side].recallOf(await systems[side].search(question, filter), question, filter);
}

const searchedBy = (side: Side, kind: FilterKind, ladder: readonly Effort[]): Searched => ({
  name: systems[side].name,
  efforts: ladder,
  questions: searches,
  ask: (question) => search(side, kind, question),
});

/** All clients together ask the first questions once. The time is that from one answer to the next. */
async function tryEffort(side: Side, { index, effort }: Way): Promise<Measured> {
  await systems[side].setEffort(effort);
  let question = 0;
  let found = 0;
  const step = async (): Promise<void> => {
    const recall = await index.ask(question++, effort);
    found += recall;
  };
  const { ms, steps } = await run(searchClients, step, () => question >= index.questions);
  return { index, effort, recall: Number((found / steps).toFixed(6)), ms: ms / steps };
}

/** Returns one measurement for each case. All have the same effort, so that their rates can be compared. */
async function tuneOurs(): Promise<Measured[]> {
  let measured: Measured[] = [];
  for (const effort of ourEfforts) {
    measured = [];
    for (const { kind } of searchCases)
      measured.push(await tryEffort('ours', { index: searchedBy('ours', kind, ourEfforts), effort }));
    if (measured.every(({ recall }) => recall >= highRecall + recallTolerance)) break;
  }
  return measured;
}

/** Returns the fastest strategy that reaches the recall. If none does, returns the one that finds the most. */
async function tuneRival({ kind, strategies }: SearchCase, ourRecall: number): Promise<Effort> {
  const wanted = Math.max(highRecall, ourRecall - recallTolerance);
  const tried: Measured[] = [];
  for (const strategy of strategies) {
    const ladder = efforts.graph.map((effort) => (strategy === undefined ? effort : { ...effort, strategy }));
    // A comparison of all rows needs a low `ef`, if any. Each step of the bisection would take long.
    const index = searchedBy(
      'rival',
      kind,
      strategy === 'flat' ? ladder.filter((_, step) => step % 16 === 0) : ladder,
    );
    const measured = await leastEffort(index, wanted, (way) => tryEffort('rival', way));
    say(`  Weaviate, ${kind.name}: ${whole(rate(1, measured.ms))} a second, ${recallText(measured)}`);
    tried.push(measured);
  }
  const lackOf = ({ recall }: Measured): number => Math.max(0, wanted - recall);
  return tried.sort((a, b) => lackOf(a) - lackOf(b) || a.ms - b.ms)[0]!.effort;
}

interface Turn {
  readonly perSecond: number;
  readonly recall: number;
  /** For one search. */
  readonly fixedMs: number;
  readonly replacedPerSecond: number;
}

/** Each side goes through all questions before it repeats one. */
const nextQuestion = { ours: searches, rival: searches };

async function searchTurn(side: Side, kind: FilterKind, effort: Effort, forMs = turnMs): Promise<Turn> {
  await systems[side].setEffort(effort);
  let found = 0;
  const step = async (): Promise<void> => {
    const recall = await search(side, kind, nextQuestion[side]++);
    found += recall;
  };
  const before = fixedMs();
  const running = run(searchClients, step, (ms) => ms >= forMs);
  const replaced = await stored[side].replaceDuring(systems[side].write, () => running);
  const { steps, perSecond } = await running;
  const fixed = (fixedMs() - before) / steps;
  await settle(systems[side]);
  return { perSecond, recall: found / steps, fixedMs: fixed, replacedPerSecond: replaced };
}

interface Contest extends Targets {
  readonly name: string;
  readonly kind: FilterKind;
  readonly effort: Record<Side, Effort>;
  readonly recallTargets: Targets;
  readonly turns: Record<Side, Turn[]>;
}

const medianOf = ({ turns }: Contest, side: Side, figure: keyof Turn): number =>
  median(turns[side].map((turn) => turn[figure]));

function showContest(contest: Contest): void {
  const { name, effort, limit, goal, recallTargets } = contest;
  const rates = {
    ours: medianOf(contest, 'ours', 'perSecond'),
    rival: medianOf(contest, 'rival', 'perSecond'),
  };
  const noteOf = (side: Side): string =>
    `${recallText({ recall: medianOf(contest, side, 'recall'), effort: effort[side] })}, ` +
    `${whole(medianOf(contest, side, 'replacedPerSecond'))} rows/s replaced`;
  showBoth(rates, {
    name,
    unit: 'a second',
    notes: { ours: noteOf('ours'), rival: noteOf('rival') },
    limit,
    goal,
  });
  showBound(name, medianOf(contest, 'ours', 'fixedMs'), rates.rival);
  showRecall(`${name}: recall`, medianOf(contest, 'ours', 'recall'), recallTargets);
}

async function compareSearchRates(): Promise<void> {
  for (const side of sides) await stored[side].rank();
  await settle(systems.ours);
  // During this warm-up, the gateway loads the codes of all nodes, and the field of the filters.
  for (const kind of newFilters)
    await searchTurn('ours', kind, allCells, warmUpMsFor(rows) / newFilters.length);
  await searchTurn('rival', newHundredth, {});

  const tuned: Contest[] = [];
  for (const [at, ours] of (await tuneOurs()).entries()) {
    const searchCase = searchCases[at]!;
    say(`  pgquorum, ${searchCase.kind.name}: ${whole(rate(1, ours.ms))} a second, ${recallText(ours)}`);
    tuned.push({
      ...searchCase,
      name: searchCase.kind.name,
      effort: { ours: ours.effort, rival: await tuneRival(searchCase, ours.recall) },
      recallTargets: highRecallTargets,
      turns: { ours: [], rival: [] },
    });
  }
  const byDefault: Contest = {
    name: 'searches by default',
    kind: noFilter,
    effort: { ours: {}, rival: {} },
    recallTargets: usualRecallTargets,
    turns: { ours: [], rival: [] },
  };
  const contests = [byDefault, ...tuned];
  for (let round = 0; round < rounds; round += 1)
    for (const { kind, effort, turns } of contests)
      for (const side of sidesIn(round)) turns[side].push(await searchTurn(side, kind, effort[side]));

  for (const contest of contests) showContest(contest);
  const [unfiltered, ...filtered] = tuned as [Contest, ...Contest[]];
  for (const contest of filtered) {
    const perSecond = medianOf(contest, 'ours', 'perSecond');
    show({
      name: `${contest.name}: against no filter`,
      value: `${whole(perSecond)} a second`,
      ratio: perSecond / medianOf(unfiltered, 'ours', 'perSecond'),
      against: unfiltered.name,
      ...ofNoFilter,
    });
  }
}

async function upsertTurns(clients: number, figure: 'perSecond' | 'p50'): Promise<Record<Side, number>> {
  const values: Record<Side, number[]> = { ours: [], rival: [] };
  for (let round = 0; round < rounds; round += 1)
    for (const side of sidesIn(round)) {
      values[side].push((await run(clients, () => append(side, 1)))[figure]);
      await settle(systems[side]);
    }
  return { ours: median(values.ours), rival: median(values.rival) };
}

async function compareWrites(): Promise<void> {
  showBoth(await upsertTurns(16, 'perSecond'), {
    name: 'single upserts, 16 clients',
    unit: 'a second',
    limit: { atLeast: 0.85 },
    goal: { atLeast: 1.3 },
  });
  showBoth(await upsertTurns(1, 'p50'), {
    name: 'one upsert, one client, median',
    unit: 'ms',
    limit: { atMost: 4 },
    goal: { atMost: 1.6 },
  });
}

title(`${whole(rows)} ${corpus.about} on three nodes, at QUORUM`);
show({
  name: 'the settings of Weaviate',
  value: `shards ${weaviate.shards}, bits ${weaviate.bits}, connections ${weaviate.connections}`,
});
await compareLoads();
// The searches come before the single upserts, so that both systems have as many rows.
await phase(
  `${searchClients} clients search for ${k} of ${whole(rows)} rows, while ${replacedPerSecond} a second are replaced`,
  compareSearchRates,
  { isChosen: parts.includes('searches') },
);
await phase(`writes of single rows into ${whole(rows)}`, compareWrites, {
  isChosen: parts.includes('writes'),
});
finish();
