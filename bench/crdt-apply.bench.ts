/**
 * Measures how fast one lane applies operations on CRDT fields. While nothing replicates, statements increment a
 * counter in every row of a small collection. Then a replicator with a single lane drains these operations. Each
 * operation is sent as the whole state of its key, which capture reads again.
 *
 *     npx node dist/bench/crdt-apply.bench.js
 */
import { setTimeout as delay } from 'node:timers/promises';
import { finish, median, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { addresses, definition, settle, startPair, type Pair } from './setup/servers.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { index } from './setup/vector-index.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const rows = size('ROWS', 20_000);
const goal = 5_000;
const drainMsMax = 120_000;

async function countAtPeer(pair: Pair, condition: string): Promise<number> {
  const found = await pair.atPeer.query<{ keys: string }>(
    `select count(*) as keys from pgquorum.version_counted v where ${condition}`,
  );
  return Number(found.rows[0]!.keys);
}

/** Waits until the peer has everything. The rate is measured from the first keys that it has. */
async function drained(pair: Pair, condition: string): Promise<number> {
  const began = performance.now();
  let first: { readonly at: number; readonly keys: number } | undefined;
  for (;;) {
    const keys = await countAtPeer(pair, condition);
    const now = performance.now();
    if (keys > 0) first ??= { at: now, keys };
    if (first !== undefined && keys >= rows) {
      if (first.keys >= rows) throw new Error('all came at once: too few to measure');
      return ((rows - first.keys) * 1000) / (now - first.at);
    }
    if (now - began > drainMsMax) throw new Error(`only ${keys} of ${rows} keys arrived`);
    await delay(50);
  }
}

title(`Operations on ${whole(rows)} keys of 3 dimensions, one lane`);
await using pair = await startPair('wal');
await createCollection({
  nodes: addresses(pair.servers.nodes),
  name: 'counted',
  definition: {
    ...definition(index),
    dimension: 3,
    conflicts: { strategy: 'crdt', crdt: { views: 'g-counter', tags: 'or-set' } },
  },
});

/** Runs a statement for each `i` of a key. One large transaction would arrive at once, and have no rate. */
async function forAllKeys(statement: string): Promise<void> {
  for (let first = 1; first <= rows; first += 100)
    await pair.atOrigin.query(`${statement} from generate_series(${first}, ${Math.min(rows, first + 99)}) i`);
}

await forAllKeys(`insert into counted select 'key ' || i, array[random(), random(), random()]::vector, '{}'`);
const serves = [pair.peer.name];
const settings = { PGQUORUM_APPLY_LANES: '1' };
{
  await using _replicator = await ReplicatorProcess.start({ pair, serves, settings });
  await drained(pair, 'true');
}
const rates: number[] = [];
for (let round = 1; round <= rounds; round += 1) {
  await forAllKeys(`select count(pgquorum.counter_add('counted', 'key ' || i, 'views', 1))`);
  await settle(pair.servers.nodes);
  await using replicator = await ReplicatorProcess.start({ pair, serves, settings });
  rates.push(await drained(pair, `v.crdt @? '$.*.f.views.g.* ? (@ == ${round})'`));
  say(
    `  round ${round}: ${whole(rates.at(-1)!)} ` +
      `rows/s${replicator.complaints === '' ? '' : `\n${replicator.complaints}`}`,
  );
}
const rate = median(rates);
show({
  name: 'one lane',
  value: `${whole(rate)} rows/s`,
  goal: { text: `at least ${whole(goal)} rows/s`, met: rate >= goal },
});
finish();
