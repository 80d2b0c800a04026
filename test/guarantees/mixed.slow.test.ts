/**
 * Everything at once, for a while. Nodes have both versions of Postgres. Clients write through SQL and two gateways:
 * inserts, updates, deletes, repeated inserts, key changes, truncates, counters and sets, also in an attached table.
 * Meanwhile replicators, gateways and nodes are killed, slots are dropped, publications are recreated, connections are
 * cut, and with Kafka the broker is restarted. A fourth node joins, leaves, and joins again with a new database. After
 * that nobody writes, and everything is compared on all nodes:
 * - Rows, versions, CRDT states and open conflicts are the same, nothing is parked, and there are no dead letters.
 * - Every acknowledged write is current, was seen by the current version, or is in a conflict record
 *   (convergence/ledger.ts), and counters have the right sum.
 * - Keys that only one client writes have no conflict.
 * - Each node has exactly the slots of its readers, all gateways are ready, and all processes end in order.
 *
 * With the WAL this takes about two minutes. The long form takes ten minutes for each log. Writing continues at least
 * until the fourth node is back. A busy machine takes longer, and no deadline interrupts work that still makes
 * progress.
 *
 *   PGQUORUM_TEST_SEED=<seed>           repeats the random choices, but not the timing
 *   PGQUORUM_TEST_MIXED_SECONDS=<n>     the minimum time of writing
 *   PGQUORUM_TEST_MIXED_LOG=wal|kafka   the change log
 */
import { describe, expect, test } from '@jest/globals';
import { setTimeout as sleep } from 'node:timers/promises';
import { startKafka, type KafkaBroker } from '#testing/broker.kafka.ts';
import { withServers, type Servers } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Prng } from '../simulation/prng.ts';
import { Ledger } from './convergence/ledger.ts';
import { isLost } from './convergence/writer.ts';
import { Clients, Gate } from './mixed/clients.ts';
import { Crowd } from './mixed/crowd.ts';
import { injectFaults } from './mixed/faults.ts';
import { comeAndGo } from './mixed/membership.ts';
import { dimension, mixedCollections, Scene } from './mixed/scene.ts';
import { settled } from './mixed/settled.ts';
import { Tallies, tallyKeys } from './mixed/tallies.ts';

const long = process.env['PGQUORUM_TEST_LONG'] === '1';
const seconds = Number(process.env['PGQUORUM_TEST_MIXED_SECONDS'] ?? (long ? 600 : 40));
const seed = Number(process.env['PGQUORUM_TEST_SEED'] ?? Math.floor(Math.random() * 2 ** 31));
const skipped = (process.env['PGQUORUM_TEST_SKIP'] ?? '').split(/[\s,]+/);
const chosen = process.env['PGQUORUM_TEST_MIXED_LOG'];
const possible = (['wal', 'kafka'] as const).filter((log) => log === 'wal' || !skipped.includes('kafka'));
const logs = long && chosen === undefined ? possible : [possible.find((log) => log === chosen) ?? 'wal'];

/** Limits the rate of all clients, so that a busy machine can still apply their writes meanwhile. */
const pauseMs = long ? 60 : 120;
const { rows, attached, alone, counted } = mixedCollections;

describe.each(logs)('through %s', (log) => {
  test(
    `${seconds} seconds of writes, kills, cuts, lost slots and joining nodes leave all nodes equal and lose no write`,
    async () => {
      process.stderr.write(`mixed ${log}: PGQUORUM_TEST_SEED=${seed}\n`);
      await withServers({ count: 4, major: [18, 16, 18, 16] }, async (servers) => {
        if (log === 'wal') return await run(servers, null);
        await using broker = await startKafka();
        await run(servers, broker);
      });
    },
    (seconds + 2400) * 1000,
  );
});

async function run(servers: Servers, broker: KafkaBroker | null): Promise<void> {
  await using scene = new Scene(servers, broker);
  await scene.start();
  const job = await prepare(scene);
  const { ledgers, tallies } = await writeUnderFaults(scene);
  scene.heal();
  await settled(scene, ledgers, tallies);
  await attaching(scene, job);
  expect(await scene.stop()).toEqual([0, 0, 0, 0, 0, 0]);
}

/**
 * Waits until the attach is done. The job fails if no changes of the other nodes arrive for two minutes, which can
 * happen while a node is down or joins. Then it is started again and continues.
 */
async function attaching(scene: Scene, first: string): Promise<void> {
  let job = first;
  await eventually(
    'the rows of the table that was attached are everywhere, and verified',
    async () => {
      const found = (await (await fetch(`${scene.gatewayUrl(0)}/v1/jobs/${job}`)).json()) as {
        state: string;
        error?: { code: string };
      };
      if (found.state === 'failed' && found.error?.code === 'attach_incomplete')
        job = (await attach(scene))?.job.id ?? job;
      else if (found.state === 'failed' || found.state === 'cancelled')
        throw new Error(JSON.stringify(found));
      return found.state === 'done';
    },
    { everyMs: 500 },
  );
}

/** Returns null if no gateway is listening yet, or if a node is down. */
async function attach(scene: Scene): Promise<{ job: { id: string } } | null> {
  const response = await fetch(`${scene.gatewayUrl(0)}/v1/collections/${attached}/attach`, {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ table: `public.${attached}` }),
  }).catch((error: unknown) => {
    if (isLost(error)) return null;
    throw error;
  });
  if (response === null || response.status >= 500) return null;
  if (response.status !== 202) throw new Error(await response.text());
  return (await response.json()) as { job: { id: string } };
}

/**
 * Creates the rows for the counters, and starts the job that attaches the application's table. The job may take as long
 * as the test.
 */
async function prepare(scene: Scene): Promise<string> {
  const answer = await eventually('the attaching begins', () => attach(scene), {
    everyMs: 200,
  });
  for (const key of tallyKeys)
    await query(
      scene.servers[0]!,
      `insert into public.${counted} (id, embedding) values ($1, array_fill(1, array[${dimension}])::vector)`,
      [key],
    );
  for (const server of scene.members)
    await eventually(
      'the rows that are counted in are everywhere',
      async () => (await query(server, `select from public.${counted}`)).length === tallyKeys.length,
      { everyMs: 100 },
    );
  return answer.job.id;
}

function randomOf(from: number): () => number {
  const prng = new Prng(from);
  return () => prng.next() / 2 ** 32;
}

async function writeUnderFaults(
  scene: Scene,
): Promise<{ ledgers: ReadonlyMap<string, Ledger>; tallies: Tallies }> {
  const random = randomOf(seed);
  const ledgers = new Map([rows, attached, alone].map((name) => [name, new Ledger()]));
  const tallies = new Tallies();
  const gateway = (): string => scene.gatewayUrl(random() < 0.5 ? 0 : 1);
  const numbers = new Map(await scene.numbers());
  const crowd = Crowd.gather(scene, { random, ledgers, gateway, numbers });
  const founders = scene.servers.slice(0, 3);
  const clients = new Clients({ random, pauseMs });
  const { signal } = clients;
  const say = (line: string): boolean => process.stderr.write(`  ${line}\n`);
  const faults = injectFaults({
    scene,
    // A separate random generator, so that a seed always has the same faults in the same order, whatever the clients
    // do.
    random: randomOf(seed + 1),
    signal,
    say,
    once: { afterMs: (seconds * 1000) / 6, work: () => scene.join() },
  });
  const onFourth = new Gate();
  clients.each(4, () => crowd.one());
  founders.forEach((_server, at) => clients.each(1, () => crowd.alone(at)));
  clients.each(1, () => tallies.patch(gateway, random));
  clients.each(1, () => tallies.add(founders[Math.floor(random() * founders.length)]!, random));
  clients.each(1, () => onFourth.pass(() => (random() < 0.5 ? crowd.alone(3) : crowd.onJoined())));
  const comings = comeAndGo({
    scene,
    random: randomOf(seed + 2),
    gateway,
    say,
    numbers,
    signal,
    startWriters: () => onFourth.open(),
    stopWriters: () => onFourth.close(),
  });
  let counts: Record<string, number> = {};
  try {
    await clients.during(Promise.all([sleep(seconds * 1000, undefined, { signal }), comings]));
  } finally {
    counts = await faults;
    await crowd.close();
  }
  process.stderr.write(
    `  ${JSON.stringify({ writes: crowd.counts(), tallies: tallies.counts, faults: counts })}\n`,
  );
  expect(crowd.counts().acknowledged).toBeGreaterThan(seconds);
  return { ledgers, tallies };
}
