/**
 * Measures the replication of one very large transaction with rows of 768 dimensions: the resident memory of the
 * replicator, sampled from /proc/<pid>/status, and the rate from the commit on. The baseline for the rate is native
 * logical replication of the same rows. There are 20,000 rows, 60,000 (180 MB) without an index, or 300,000 (about
 * 1 GB) with BENCH_FULL=1. With Kafka there are two processes: one feeds the topic, the other one applies.
 *
 *     npx node dist/bench/large-transaction.bench.js [wal] [kafka]
 *
 * `kafka` runs only if it is named, or with BENCH_FULL=1.
 */
import { setTimeout as delay } from 'node:timers/promises';
import { startKafka } from '#testing/broker.kafka.ts';
import {
  chosen,
  finish,
  full,
  median,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
} from './setup/figures.ts';
import { countAtPeer, makeLink, type Link, type LinkKind } from './setup/link.ts';
import { settle, startPair, type Pair } from './setup/servers.ts';
import { RowSource, upsertMany } from './setup/rows.ts';
import { byIndex, indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();
const rows = size('ROWS', full ? 300_000 : byIndex(20_000, 60_000));
const times = full ? 1 : byIndex(1, rounds);
const limits = { wal: { atLeast: byIndex(0.9, 0.09) }, kafka: { atLeast: byIndex(0.7, 0.04) } };
const sampleMs = 50;
const arriveMsMax = 1_800_000;

interface Measured {
  readonly rowsPerSecond: number;
  /** The memory of each process in MiB: before the transaction, and its maximum. */
  readonly idle: readonly number[];
  readonly highest: readonly number[];
}

/**
 * The kernel also records the maximum, but over the whole life of the process. Samples show the maximum during this
 * transaction.
 */
async function sample(link: Link, highest: number[], signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    for (const [at, process] of link.processes.entries())
      highest[at] = Math.max(highest[at] ?? 0, process.memory().now);
    await delay(sampleMs);
  }
}

async function measure(
  pair: Pair,
  options: { kind: LinkKind; table: string; kafkaBrokers: readonly string[] | undefined },
): Promise<Measured> {
  const { kind, table, kafkaBrokers } = options;
  await using link = await makeLink({ kind, pair, table, index, kafkaBrokers });
  const source = await RowSource.of(pair.atOrigin);
  await link.start();
  await settle(pair.servers.nodes);
  const [first] = source.batches('first', 1, 1);
  await upsertMany(pair.atOrigin, table, first!);
  await arrived(pair, table, 1);
  const idle = link.processes.map((process) => process.memory().now);
  const highest = [...idle];
  const stop = new AbortController();
  const sampling = sample(link, highest, stop.signal);
  try {
    await pair.atOrigin.query('begin');
    for (const batch of source.batches('large', rows, 500)) await upsertMany(pair.atOrigin, table, batch);
    await pair.atOrigin.query('commit');
    const committed = performance.now();
    await arrived(pair, table, rows + 1);
    return { rowsPerSecond: rate(rows, performance.now() - committed), idle, highest };
  } finally {
    stop.abort();
    await sampling;
  }
}

async function arrived(pair: Pair, table: string, expected: number): Promise<void> {
  const deadline = performance.now() + arriveMsMax;
  for (;;) {
    const here = await countAtPeer(pair, table);
    if (here >= expected) return;
    if (performance.now() > deadline) throw new Error(`only ${here} of ${expected} rows arrived`);
    await delay(50);
  }
}

const mib = (values: readonly number[]): string => values.map((value) => `${whole(value)} MiB`).join(' and ');

async function run(log: 'wal' | 'kafka'): Promise<void> {
  title(`${log}: one transaction of ${whole(rows)} rows`);
  await using broker = log === 'kafka' ? await startKafka() : undefined;
  await using pair = await startPair(log);
  const native: number[] = [];
  const ours: Measured[] = [];
  for (let round = 0; round < times; round += 1) {
    const baseline = await measure(pair, {
      kind: 'native',
      table: `large_native_${round}`,
      kafkaBrokers: undefined,
    });
    say(`  round ${round + 1}, native: ${whole(baseline.rowsPerSecond)} rows/s`);
    native.push(baseline.rowsPerSecond);
    const measured = await measure(pair, {
      kind: log,
      table: `large_ours_${round}`,
      kafkaBrokers: broker?.brokers,
    });
    say(
      `  round ${round + 1}, ${log}: ${whole(measured.rowsPerSecond)} rows/s, ` +
        `resident ${mib(measured.highest)} (idle ` +
        `${mib(measured.idle)})`,
    );
    ours.push(measured);
  }
  const highest = Math.max(...ours.flatMap((measurement) => measurement.highest));
  show({ name: 'native logical replication, binary', value: `${whole(median(native))} rows/s` });
  show({
    name: `pgquorum through ${log}`,
    value: `${whole(median(ours.map((measurement) => measurement.rowsPerSecond)))} rows/s`,
    ratio: median(ours.map((measurement, round) => measurement.rowsPerSecond / native[round]!)),
    against: 'native',
    limit: limits[log],
  });
  show({
    name: 'highest resident memory of a replicator',
    value: `${whole(highest)} MiB`,
    ratio: highest / Math.max(...ours.flatMap((measurement) => measurement.idle)),
    against: 'an idle replicator',
    limit: { atMost: 4 },
  });
}

for (const log of chosen(['wal', 'kafka'], ['kafka'])) await run(log);
finish();
