/**
 * Measures updates of metadata between two regions that are 150 ms apart. Each update is its own transaction, and
 * leaves a vector of 768 dimensions unchanged. Native logical replication runs in turns, over an equal link.
 *
 * - Single updates, with a pause between them: the time from the commit until the row is visible on the peer.
 * - 200 updates a second, on a fixed schedule: the same time, which is the lag, and the bytes for each update. They
 *   are all that crosses the link in both directions, with heartbeats and Raft, but without the headers of TCP and IP.
 *
 * Sizes: BENCH_SECONDS (4), BENCH_ROUND_TRIP_MS (150).
 *
 *     npx node dist/bench/far-updates.bench.js
 */
import { setTimeout as delay } from 'node:timers/promises';
import type pg from 'pg';
import { connect } from '#core/postgres/connect.pg.ts';
import { Regions } from '#embedded/regions.ts';
import { eventually } from '#testing/wait.ts';
import { finish, full, median, quantile, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { countAtPeer } from './setup/link.ts';
import { replicateNatively } from './setup/native.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { RowSource, upsertMany } from './setup/rows.ts';
import { writeOnSchedule, type Write } from './setup/scheduled-writes.ts';
import { addresses, makeCollection, settle, startPair, type Pair } from './setup/servers.ts';
import { indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();
const roundTripMs = size('ROUND_TRIP_MS', 150);
const seconds = size('SECONDS', full ? 60 : 4);
const steady = { count: 200 * seconds, writesPerSecond: 200 };
const single = { count: 7, writesPerSecond: 1000 / (2 * roundTripMs) };
const prefix = 'row';
const writers = 4;
/** The run fails if updates are still missing this long after the last commit. */
const behindMsMax = 20_000;

/** Each side has its own links, so that its bytes can be counted. */
interface Side {
  readonly table: string;
  readonly regions: Regions;
}

interface Measured {
  /** In round trips. */
  readonly visibleP50: number;
  readonly visibleP99: number;
  readonly bytes: number;
  /** The round trips for each update that the peer's side has made to the origin. */
  readonly asked: number;
}

let lastTurn = 0;

async function measure(
  pair: Pair,
  clients: readonly pg.Client[],
  { table, regions }: Side,
  load: typeof steady,
): Promise<Measured> {
  const turn = ++lastTurn;
  const missing = new Map<string, Write>();
  const text = `update public.${table} set metadata = $2 where id = $1`;
  const source = await RowSource.of(pair.atOrigin);
  regions.clearTraffic();
  const [{ writes }] = await Promise.all([
    writeOnSchedule(clients, source, {
      ...load,
      table,
      prefix,
      onSent: (write) => missing.set(write.id, write),
      statement: (client, id) => client.query({ name: `update ${table}`, text, values: [id, { turn }] }),
    }),
    awaitArrivals(pair.atPeer, { table, turn, missing, ...load }),
  ]);
  const { bytesToClient, bytesToServer } = regions.traffic();
  const times = writes.map((write) => (write.visibleAt! - write.committedAt!) / roundTripMs);
  return {
    visibleP50: quantile(times, 0.5),
    visibleP99: quantile(times, 0.99),
    bytes: (bytesToClient + bytesToServer) / load.count,
    asked: regions.traffic({ to: pair.origin.name }).roundTrips / load.count,
  };
}

/** Asks the peer every few milliseconds, so a time is too high by up to that much. */
async function awaitArrivals(
  peer: pg.Client,
  wanted: typeof steady & { table: string; turn: number; missing: Map<string, Write> },
): Promise<void> {
  const { table, turn, missing, count, writesPerSecond } = wanted;
  const text = `select id from public.${table} where id = any($1) and metadata = $2`;
  const withinMs = (1000 * count) / writesPerSecond + behindMsMax;
  const began = performance.now();
  for (let arrived = 0; arrived < count; await delay(2)) {
    if (performance.now() - began > withinMs)
      throw new Error(`only ${arrived} of ${count} updates of ${table} arrived in ${whole(withinMs)} ms`);
    const values = [[...missing.keys()], { turn }];
    const { rows } = await peer.query<{ id: string }>({ name: `poll ${table}`, text, values });
    for (const { id } of rows) {
      missing.get(id)!.visibleAt = performance.now();
      missing.delete(id);
    }
    arrived += rows.length;
  }
}

/** Writes the rows, and makes the links far when the peer has them. */
async function fill(pair: Pair, { table, regions }: Side): Promise<void> {
  const source = await RowSource.of(pair.atOrigin);
  for (const batch of source.batches(prefix, steady.count, 100))
    await upsertMany(pair.atOrigin, table, batch);
  await eventually('the peer has the rows', async () => (await countAtPeer(pair, table)) === steady.count);
  regions.shape({ roundTripMs });
}

type Round = Record<'native' | 'ours', { readonly single: Measured; readonly steady: Measured }>;

function report(found: readonly Round[]): void {
  const figures = [
    ['one update is visible after', 'single', 'visibleP50', 0.7],
    ['lag at 200 updates/s, p99', 'steady', 'visibleP99', 2],
    ['bytes for an update', 'steady', 'bytes', 1200],
  ] as const;
  for (const [name, load, what, atMost] of figures) {
    const of = (side: keyof Round) => median(found.map((round) => round[side][load][what]));
    const text = (value: number) =>
      what === 'bytes' ? `${whole(value)} bytes` : `${value.toFixed(2)} round trips`;
    show({ name: `${name}: native`, value: text(of('native')) });
    show({
      name: `${name}: pgquorum`,
      value: text(of('ours')),
      ratio: of('ours') / of('native'),
      against: 'native',
      goal: { text: `at most ${text(atMost)}`, met: of('ours') <= atMost },
    });
  }
}

async function run(pair: Pair, sides: Record<keyof Round, Side>): Promise<void> {
  const clients = await Promise.all(
    Array.from({ length: writers }, () => connect(pair.origin, { application: 'bench writer' })),
  );
  try {
    for (const side of Object.values(sides)) {
      await fill(pair, side);
      await measure(pair, clients, side, { ...steady, count: steady.writesPerSecond });
    }
    const found: Round[] = [];
    for (let round = 1; round <= rounds; round += 1) {
      await settle(pair.servers.nodes);
      const of = async (name: keyof Round) => {
        const alone = await measure(pair, clients, sides[name], single);
        const many = await measure(pair, clients, sides[name], steady);
        say(
          `  round ${round}, ${name}: alone ${alone.visibleP50.toFixed(2)}; lag p50 ${many.visibleP50.toFixed(2)}, ` +
            `p99 ${many.visibleP99.toFixed(2)}; for each update ${whole(many.bytes)} bytes and ` +
            `${many.asked.toFixed(3)} questions to the origin`,
        );
        return { single: alone, steady: many };
      };
      found.push({ native: await of('native'), ours: await of('ours') });
    }
    report(found);
  } finally {
    await Promise.all(clients.map((client) => client.end()));
  }
}

title(`updates of metadata at 768 dimensions and ${roundTripMs} ms, in round trips`);
{
  await using pair = await startPair('wal');
  const { origin, peer, servers } = pair;
  await using nativeLinks = await Regions.of(addresses(servers.nodes));
  await using ourLinks = await Regions.of(addresses(servers.nodes));
  const far = nativeLinks.link(peer.name, origin.name).through(origin.superUrl);
  await using native = await replicateNatively(pair, 'far_native', index, far);
  await native.enable();
  await makeCollection(servers.nodes, 'far_ours', index);
  await using replicators = new AsyncDisposableStack();
  for (const { name } of servers.nodes) {
    const settings = { PGQUORUM_NODES: JSON.stringify(ourLinks.seenFrom(name)) };
    replicators.use(await ReplicatorProcess.start({ pair, serves: [name], settings }));
  }
  await run(pair, {
    native: { table: 'far_native', regions: nativeLinks },
    ours: { table: 'far_ours', regions: ourLinks },
  });
}
finish();
