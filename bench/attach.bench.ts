/**
 * Measures how fast a table of small rows becomes a collection on a node that does not have it. The time runs from the
 * start of the job until it is done, when all rows have versions, were sent and were verified. In a second variant the
 * replicator is killed after half of the rows have their versions, and is restarted immediately.
 *
 *     npx node dist/bench/attach.bench.js [whole] [killed]
 */
import { setTimeout as delay } from 'node:timers/promises';
import { attachJob } from '#core/schema/attach/attach-progress.ts';
import { parseAttach } from '#core/schema/attach/attach-request.ts';
import { attachCollection } from '#core/schema/attach/attach.pg.ts';
import type { Job } from '#core/jobs/job.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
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
import { addresses, makePlainTable, settle, startPair, type Pair } from './setup/servers.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { RowSource, smallRows, upsertMany } from './setup/rows.ts';
import { byIndex, indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();
const rows = size('ROWS', full ? 1_000_000 : byIndex(20_000, 100_000));
const transactionRows = 500;
const memoryMax = 512;
const withinMs = 3_600_000;
const table = 'papers';

interface Attached {
  readonly rowsPerSecond: number;
  readonly memory: number;
}

async function fill({ atOrigin, servers }: Pair): Promise<void> {
  await makePlainTable(atOrigin, table, index, smallRows.dimension);
  const source = await RowSource.of(atOrigin, smallRows);
  for (const batch of source.batches('row', rows, transactionRows)) await upsertMany(atOrigin, table, batch);
  await settle(servers.nodes);
}

/** One process runs everything: the job and both edges. */
const start = ({ servers }: Pair): Promise<ReplicatorProcess> =>
  ReplicatorProcess.start({ pair: { servers }, serves: servers.nodes.map(({ name }) => name) });

async function until(
  { atOrigin }: Pair,
  { id, replicator }: { readonly id: string; readonly replicator: ReplicatorProcess },
  isThere: (job: Job) => boolean,
): Promise<void> {
  const began = performance.now();
  for (;;) {
    const job = (await readJob(atOrigin, id))!;
    if (isThere(job)) return;
    if (job.state === 'failed' || performance.now() - began > withinMs)
      throw new Error(`the job is ${job.state}: ${JSON.stringify(job.error)}\n${replicator.complaints}`);
    await delay(50);
  }
}

async function attach(pair: Pair, killed: boolean): Promise<Attached> {
  const request = parseAttach({ table: `public.${table}` }, { shards: 64, strategy: 'lww' });
  await attachCollection({ nodes: addresses(pair.servers.nodes), name: table, request });
  const began = performance.now();
  const { id } = await startJob(pair.atOrigin, attachJob.request({ collection: table }));
  let memory = 0;
  if (killed) {
    const replicator = await start(pair);
    await until(pair, { id, replicator }, (job) => job.progress.done >= rows / 2);
    memory = replicator.memory().highest;
    await replicator.kill();
  }
  await using replicator = await start(pair);
  await until(pair, { id, replicator }, (job) => job.state === 'done');
  const rowsPerSecond = rate(rows, performance.now() - began);
  const { rows: found } = await pair.atPeer.query<{ count: number; versions: number }>(
    `select (select count(*)::int from public.${table}) as count, (select count(*)::int
      from pgquorum.version_${table}) as versions`,
  );
  if (found[0]!.count !== rows || found[0]!.versions !== rows)
    throw new Error(`the peer has ${found[0]!.count} rows and ${found[0]!.versions} versions, not ${rows}`);
  return { rowsPerSecond, memory: Math.max(memory, replicator.memory().highest) };
}

for (const variant of chosen(['whole', 'killed'])) {
  title(`${whole(rows)} rows, ${variant === 'killed' ? 'killed half-way' : 'at one go'}`);
  const attached: Attached[] = [];
  for (let round = 0; round < rounds; round += 1) {
    await using pair = await startPair('wal');
    await fill(pair);
    const one = await attach(pair, variant === 'killed');
    attached.push(one);
    say(`  round ${round + 1}: ${whole(one.rowsPerSecond)} rows/s, resident ${whole(one.memory)} MiB`);
  }
  const memory = Math.max(...attached.map((one) => one.memory));
  show({ name: 'attach', value: `${whole(median(attached.map((one) => one.rowsPerSecond)))} rows/s` });
  show({
    name: 'resident memory of the replicator',
    value: `${whole(memory)} MiB`,
    goal: { text: `under ${memoryMax} MB`, met: memory * 1.048576 < memoryMax },
  });
}
finish();
