/**
 * Measures a commit in SQL that is followed by `call pgquorum.await_replicas()`, on two nodes, so a majority is both.
 * Each commit inserts one row of 768 dimensions. Native logical replication with `synchronous_commit = remote_write`
 * runs in turns, over an equal link. That does not wait for the disk of the peer, and the call does.
 *
 * - One client, with the nodes far apart: the time of a commit and its call.
 * - 16 clients, with the nodes on one machine: the rate. The same commits without the call show its bound.
 *
 * Sizes: BENCH_SECONDS (4), BENCH_ROUND_TRIP_MS (150).
 *
 *     npx node dist/bench/sql-waits.bench.js
 */
import type pg from 'pg';
import { connect } from '#core/postgres/connect.pg.ts';
import { Regions } from '#local-cluster/regions.ts';
import { eventually } from '#testing/wait.ts';
import { finish, full, median, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { countAtPeer } from './setup/link.ts';
import { replicateNatively } from './setup/native.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { addresses, makeCollection, startPair, type Pair } from './setup/servers.ts';
import { indexOnTable } from './setup/vector-index.ts';
import { withClient } from '#local-cluster/database.pg.ts';

const index = indexOnTable();
const roundTripMs = size('ROUND_TRIP_MS', 150);
const seconds = size('SECONDS', full ? 30 : 4);

const ways = {
  native: { table: 'waits_native', commit: 'remote_write', calls: false },
  ours: { table: 'waits_ours', commit: 'local', calls: true },
  'without the call': { table: 'waits_ours', commit: 'local', calls: false },
} as const;
type Way = keyof typeof ways;

const written = new Map<string, number>();
const embeddings = Array.from({ length: 5000 }, () =>
  JSON.stringify(Array.from({ length: 768 }, () => +Math.random().toFixed(4))),
);

/** Only for the turns of native replication, because the commits of replicators would wait for the standby too. */
async function synchronize({ origin }: Pair, standby: string): Promise<void> {
  await withClient(origin.superUrl, async (client) => {
    await client.query(`alter system set synchronous_standby_names = '${standby}'`);
    await client.query('select pg_reload_conf()');
    const sql = `select from pg_stat_replication where sync_state = 'sync'`;
    await eventually(
      'the setting is in force',
      async () => ((await client.query(sql)).rowCount === 1) === (standby !== ''),
    );
  });
}

/** The rate counts the time until the peer has all rows. */
async function measure(pair: Pair, clients: readonly pg.Client[], way: Way) {
  const { table, commit, calls } = ways[way];
  const insert = { name: table, text: `insert into public.${table} (id, embedding) values ($1, $2)` };
  const times: number[] = [];
  for (const client of clients) await client.query(`set synchronous_commit = ${commit}`);
  const began = performance.now();
  const write = async (client: pg.Client): Promise<void> => {
    for (let at = began; at < began + 1000 * seconds; at = performance.now()) {
      const row = (written.get(table) ?? 0) + 1;
      written.set(table, row);
      await client.query({ ...insert, values: [`row ${row}`, embeddings[row % embeddings.length]] });
      if (calls) await client.query('call pgquorum.await_replicas(timeout_ms => 60000)');
      times.push(performance.now() - at);
    }
  };
  await Promise.all(clients.map(write));
  await eventually(
    'the peer has the rows',
    async () => (await countAtPeer(pair, table)) === written.get(table),
  );
  return { ms: median(times), rate: (1000 * times.length) / (performance.now() - began) };
}

/** Returns the medians of the rounds. A first round only opens connections. */
async function inTurns(
  pair: Pair,
  clients: readonly pg.Client[],
  chosen: readonly Way[],
  what: 'ms' | 'rate',
) {
  const found = new Map<Way, number[]>(chosen.map((way) => [way, []]));
  for (let round = 0; round <= rounds; round += 1)
    for (const way of chosen) {
      if (way === 'native') await synchronize(pair, `native_${ways.native.table}`);
      const figure = (await measure(pair, clients, way))[what];
      await synchronize(pair, '');
      if (round > 0) found.get(way)!.push(figure);
      say(`  round ${round}, ${way}: ${whole(figure)} ${what === 'ms' ? 'ms' : 'commits/s'}`);
    }
  return (way: Way): number => median(found.get(way)!);
}

async function run(pair: Pair, links: readonly Regions[]): Promise<void> {
  const clients = await Promise.all(
    Array.from({ length: 16 }, () => connect(pair.origin, { application: 'bench writer' })),
  );
  try {
    const rate = await inTurns(pair, clients, ['native', 'ours', 'without the call'], 'rate');
    show({ name: '16 clients: native', value: `${whole(rate('native'))} commits/s` });
    for (const way of ['ours', 'without the call'] as const) {
      const ratio = rate(way) / rate('native');
      const limit = way === 'ours' ? { atLeast: 0.31 } : undefined;
      const name = `16 clients: pgquorum, ${way === 'ours' ? 'with the call' : way}`;
      show({ name, value: `${whole(rate(way))} commits/s`, ratio, against: 'native', limit });
    }
    for (const link of links) link.shape({ roundTripMs });
    const ms = await inTurns(pair, clients.slice(0, 1), ['native', 'ours'], 'ms');
    const trips = (way: Way): string => `${(ms(way) / roundTripMs).toFixed(2)} round trips`;
    show({ name: `${roundTripMs} ms apart: native`, value: trips('native') });
    show({
      name: `${roundTripMs} ms apart: pgquorum`,
      value: trips('ours'),
      ratio: ms('ours') / ms('native'),
      against: 'native',
      limit: { atMost: 1.4 },
    });
  } finally {
    await Promise.all(clients.map((client) => client.end()));
  }
}

title('a commit in SQL that waits for its replica');
{
  await using pair = await startPair('wal');
  const { origin, peer, servers } = pair;
  await using nativeLinks = await Regions.of(addresses(servers.nodes));
  await using ourLinks = await Regions.of(addresses(servers.nodes));
  const far = nativeLinks.link(peer.name, origin.name).through(origin.superUrl);
  await using native = await replicateNatively(pair, ways.native.table, index, far);
  await native.enable();
  await makeCollection(servers.nodes, ways.ours.table, index);
  await using replicators = new AsyncDisposableStack();
  for (const { name } of servers.nodes) {
    const settings = { PGQUORUM_NODES: JSON.stringify(ourLinks.seenFrom(name)) };
    replicators.use(await ReplicatorProcess.start({ pair, serves: [name], settings }));
  }
  await run(pair, [nativeLinks, ourLinks]);
}
finish();
