/**
 * Measures only the apply stage, against native logical replication. Decoded rows of 768 dimensions are in memory. The
 * lanes of an edge apply them to the target, with versions and progress, and each batch waits for the disk. Native
 * replication drains the same rows from its slot. The two sides alternate.
 *
 *     npx node dist/bench/apply-stage.bench.js
 */
import { makeApplyLink } from './setup/apply-link.ts';
import { finish, full, median, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { drain, makeLink, type Drained } from './setup/link.ts';
import { settle, startPair, type Pair } from './setup/servers.ts';
import { RowSource, upsertMany } from './setup/rows.ts';
import { byIndex, indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();
const rows = size('ROWS', byIndex(full ? 10_000 : 3000, full ? 100_000 : 50_000));
const transactionRows = 100;
const goal = 1;

async function write(pair: Pair, table: string): Promise<void> {
  const source = await RowSource.of(pair.atOrigin);
  for (const batch of source.batches(table, rows, transactionRows))
    await upsertMany(pair.atOrigin, table, batch);
}

async function measureNative(pair: Pair, table: string): Promise<Drained> {
  await using link = await makeLink({ kind: 'native', pair, table, index });
  await write(pair, table);
  await settle(pair.servers.nodes);
  return await drain(link, pair, rows);
}

async function measureOurs(pair: Pair, table: string): Promise<Drained> {
  await using link = await makeApplyLink(pair, table);
  await write(pair, table);
  await link.gather(rows);
  await settle(pair.servers.nodes);
  return await drain(link, pair, rows);
}

title(`${whole(rows)} rows in transactions of ${transactionRows}`);
await using pair = await startPair('wal');
const found: Record<'native' | 'ours', Drained[]> = { native: [], ours: [] };
for (let round = 0; round < rounds; round += 1) {
  for (const side of round % 2 === 0 ? (['native', 'ours'] as const) : (['ours', 'native'] as const)) {
    const table = `apply_${side}_${round}`;
    const one = side === 'native' ? await measureNative(pair, table) : await measureOurs(pair, table);
    found[side].push(one);
    say(
      `  round ${round + 1}, ${side === 'ours' ? 'pgquorum' : 'native'}: ${whole(one.rowsPerSecond)} rows/s; ` +
        `us of processor a row: ${whole(one.cpuUs.replicators)} in the appliers, ${whole(one.cpuUs.peer)} at the ` +
        'target',
    );
  }
}
const ratio = median(found.ours.map((one, round) => one.rowsPerSecond / found.native[round]!.rowsPerSecond));
const rateOf = (side: 'native' | 'ours') => median(found[side].map((one) => one.rowsPerSecond));
show({ name: 'native logical replication, binary', value: `${whole(rateOf('native'))} rows/s` });
show({
  name: 'pgquorum, changes in memory',
  value: `${whole(rateOf('ours'))} rows/s`,
  ratio,
  against: 'native',
  goal: { text: `at least ${goal} of native`, met: ratio >= goal },
});
finish();
