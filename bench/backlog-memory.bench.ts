/**
 * Checks that a long backlog needs no more memory than a short one. Measures the highest resident memory of newly
 * started replicators while they drain rows of 768 dimensions: first a short backlog, then one that is ten times as
 * long.
 *
 *     npx node dist/bench/backlog-memory.bench.js [wal] [kafka]
 */
import { startKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { chosen, finish, say, show, size, title, whole } from './setup/figures.ts';
import { drain, makeLink } from './setup/link.ts';
import { settle, startPair, type Pair } from './setup/servers.ts';
import { RowSource, upsertMany } from './setup/rows.ts';
import { byIndex, index } from './setup/vector-index.ts';

/** Enough rows to fill all buffers. With fewer, the memory would still grow. An index allows only fewer. */
const short = size('ROWS', byIndex(10_000, 50_000));
const times = 10;
const memoryMax = 512;
/** How much two drains of the same backlog may differ. This depends on when the garbage collector runs. */
const toleranceMiB = 64;

/**
 * The highest memory of each replicator in MiB. With Kafka, the first one feeds the topic and the second one applies.
 */
async function highest(
  pair: Pair,
  options: { log: 'wal' | 'kafka'; table: string; rows: number; kafkaBrokers: readonly string[] | undefined },
): Promise<number[]> {
  const { log, table, rows, kafkaBrokers } = options;
  await using link = await makeLink({ kind: log, pair, table, index, kafkaBrokers });
  const source = await RowSource.of(pair.atOrigin);
  for (const batch of source.batches(table, rows, 100)) await upsertMany(pair.atOrigin, table, batch);
  await settle(pair.servers.nodes);
  await drain(link, pair, rows);
  const found = link.processes.map((process) => process.memory().highest);
  say(`  ${whole(rows)} rows: ${found.map((mib) => `${whole(mib)} MiB`).join(' and ')}`);
  return found;
}

async function run(log: 'wal' | 'kafka'): Promise<void> {
  title(`${log}: a backlog of ${whole(short)} rows, then of ${whole(short * times)}`);
  await using broker = log === 'kafka' ? await startKafka() : undefined;
  await using pair = await startPair(log);
  const about = { log, kafkaBrokers: broker?.brokers };
  const few = await highest(pair, { ...about, table: 'few', rows: short });
  const many = await highest(pair, { ...about, table: 'many', rows: short * times });
  const most = Math.max(...many);
  const grown = Math.max(...many.map((mib, at) => mib - few[at]!));
  show({
    name: 'highest resident memory of a replicator',
    value: `${whole(most)} MiB`,
    goal: { text: `under ${memoryMax} MB`, met: most * 1.048576 < memoryMax },
  });
  show({
    name: `with ${times} times the backlog`,
    value: `${grown < 0 ? '' : '+'}${whole(grown)} MiB`,
    goal: { text: `the same but for ${toleranceMiB} MiB`, met: grown <= toleranceMiB },
  });
}

const kafka = await kafkaAvailable();
for (const log of chosen(['wal', 'kafka'])) {
  if (log === 'kafka' && kafka.kind === 'unavailable') say(`\nkafka is left out: ${kafka.reason}`);
  else await run(log);
}
finish();
