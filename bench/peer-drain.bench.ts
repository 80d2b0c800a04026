/**
 * Measures how fast a peer catches up. Rows of 768 dimensions are written in transactions of 100 while nothing
 * replicates. Then they are drained, alternately through pgquorum and through native logical replication (binary),
 * between the same two nodes.
 *
 *     npx node dist/bench/peer-drain.bench.js [wal] [kafka]
 */
import { availableParallelism } from 'node:os';
import { startKafka } from '#testing/broker.kafka.ts';
import type { LogKind } from '#core/model/names.ts';
import { chosen, finish, full, median, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { drain, makeLink, type Drained, type LinkKind } from './setup/link.ts';
import { settle, startPair, type Pair } from './setup/servers.ts';
import { RowSource, upsertMany } from './setup/rows.ts';
import { byIndex, indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();
const rows = size('ROWS', byIndex(full ? 10_000 : 3000, 50_000));
const limits = { wal: { atLeast: byIndex(0.7, 0.19) }, kafka: { atLeast: byIndex(0.65, 0.1) } };
const transactionRows = 100;

async function measure(
  pair: Pair,
  options: { kind: LinkKind; table: string; kafkaBrokers: readonly string[] | undefined },
): Promise<Drained> {
  const { kind, table, kafkaBrokers } = options;
  await using link = await makeLink({ kind, pair, table, index, kafkaBrokers });
  const source = await RowSource.of(pair.atOrigin);
  for (const batch of source.batches(table, rows, transactionRows))
    await upsertMany(pair.atOrigin, table, batch);
  await settle(pair.servers.nodes);
  return await drain(link, pair, rows); // awaited here, before the link is disposed
}

const us = ({ cpuUs }: Drained): string =>
  `${whole(cpuUs.origin)} at the origin, ${whole(cpuUs.replicators)} between, ${whole(cpuUs.peer)} at the peer`;

async function run(log: LogKind): Promise<void> {
  title(`${log}: ${whole(rows)} rows in transactions of ${transactionRows}`);
  await using broker = log === 'kafka' ? await startKafka() : undefined;
  await using pair = await startPair(log);
  const found: Record<'native' | 'ours', Drained[]> = { native: [], ours: [] };
  for (let round = 0; round < rounds; round += 1) {
    // The two sides alternate, and each is first in every other round, so that other load on the machine affects both
    // equally.
    const order = round % 2 === 0 ? (['native', 'ours'] as const) : (['ours', 'native'] as const);
    for (const side of order) {
      const kind = side === 'native' ? 'native' : log;
      const drained = await measure(pair, {
        kind,
        table: `drain_${side}_${round}`,
        kafkaBrokers: side === 'ours' ? broker?.brokers : undefined,
      });
      say(
        `  round ${round + 1}, ${kind}: ${whole(drained.rowsPerSecond)} rows/s, first row after ` +
          `${whole(drained.startMs)} ms; us of processor a row: ` +
          us(drained) +
          (drained.memory.length === 0 ? '' : `; resident ${drained.memory.map(whole).join(' and ')} MiB`),
      );
      found[side].push(drained);
    }
  }
  const native = median(found.native.map((measurement) => measurement.rowsPerSecond));
  const ours = median(found.ours.map((measurement) => measurement.rowsPerSecond));
  const ratio = median(
    found.ours.map((measurement, round) => measurement.rowsPerSecond / found.native[round]!.rowsPerSecond),
  );
  show({ name: 'native logical replication, binary', value: `${whole(native)} rows/s` });
  show({
    name: `pgquorum through ${log}`,
    value: `${whole(ours)} rows/s`,
    ratio,
    against: 'native',
    limit: limits[log],
  });
  const serversUs = median(found.ours.map(({ cpuUs }) => cpuUs.origin + cpuUs.peer));
  const bound = (availableParallelism() * 1e6) / serversUs;
  show({
    name: 'all cores, and a replicator that is free',
    value: `${whole(bound)} rows/s`,
    ratio: bound / native,
    against: 'native',
  });
  const memory = Math.max(...found.ours.flatMap((measurement) => measurement.memory));
  show({
    name: 'highest resident memory of a replicator',
    value: `${whole(memory)} MiB`,
  });
}

for (const log of chosen(['wal', 'kafka'])) await run(log);
finish();
