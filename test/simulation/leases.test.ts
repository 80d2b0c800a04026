/**
 * Plays random histories of a cluster with leases (leases/world.ts), and checks the laws of leases/laws.ts.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history, as a failure prints it. The long form begins with a new
 *                                one each time
 */
import { expect, test } from '@jest/globals';
import { Links } from '#core/leases/links.ts';
import { LeaseReader } from '#core/leases/reader.ts';
import { LeaseStore, type Granted } from '#core/leases/store.ts';
import { leaseVoters } from '#core/topology/topology.ts';
import { askedRuns, histories, isLong, seedOr } from '#testing/variables.ts';
import type { Database } from './leases/database.ts';
import { faults } from './leases/faults.ts';
import { mistakes } from './leases/mistakes.ts';
import type { Process } from './leases/time.ts';
import { World, type Setting } from './leases/world.ts';

const first = seedOr(1);
const count = askedRuns ?? (isLong ? 10_000 : histories(100));
/** The most histories to play for one planted mistake. It is usually caught in one of the first. */
const triesMax = 300;
const shownLines = 60;

function failureOf({ log }: World, seed: number, cause: unknown): Error {
  const lines = [(cause as Error).message, `PGQUORUM_TEST_SEED=${seed}`, ...log.slice(-shownLines)];
  return new Error(lines.join('\n'), { cause });
}

/** Returns how often each kind of event has happened. */
async function play(runs: number, setting?: Setting): Promise<Map<string, number>> {
  const counts = new Map<string, number>();
  for (let seed = first; seed < first + runs; seed += 1) {
    const world = new World(seed, setting);
    await world.play().catch((cause: unknown) => Promise.reject(failureOf(world, seed, cause)));
    for (const [event, times] of world.counts) counts.set(event, (counts.get(event) ?? 0) + times);
  }
  return counts;
}

test(`fenced: no write of an earlier holder is acknowledged, and all other laws hold: ${count} histories`, async () => {
  const counts = await play(count);
  // A new era needs a rare pair of faults, which a few random histories may lack.
  const outages = await play(Math.ceil(count / 20), {
    initialNodes: [3, 0],
    faults: ['restart during an outage'],
  });
  counts.set('new era', (counts.get('new era') ?? 0) + (outages.get('new era') ?? 0));
  const events = [
    ...Object.keys(faults),
    'acknowledged write',
    'write of an earlier holder',
    'write fenced after its commit',
    'commit by SQL',
    'refusal by SQL',
    'transfer',
    'adoption',
    'takeover from a dead process',
    'takeover from a living process',
    'loss by the TTL',
    'grant while an earlier holder believes',
    'restore that loses leases',
    'join',
    'removal',
    'lost node',
    'new era',
  ];
  expect(events.filter((event) => (counts.get(event) ?? 0) < count / 20)).toEqual([]);
});

/** Plays a few histories without random faults. Only `script` injects faults. */
async function playEach(
  voters: number,
  script: (world: World) => Promise<void>,
  setting: Setting = {},
): Promise<void> {
  for (let seed = first; seed < first + 5; seed += 1) {
    const world = new World(seed, { initialNodes: [voters, 0], ...setting });
    await world.time.run(3000);
    await script(world).catch((cause: unknown) => Promise.reject(failureOf(world, seed, cause)));
  }
}

test('two nodes that lag behind confirm no earlier holder when removals make them a majority', () =>
  playEach(5, async ({ time, nodes, operator, counts }) => {
    for (const database of nodes.slice(3)) database.stalledUntilMs = Infinity;
    await time.run(10_000);
    operator.process.start(async () => {
      for (const database of nodes.slice(0, 2)) await operator.remove(database, { lost: true });
    });
    await time.run(10_000);
    expect(counts.get('lost node')).toBe(2);
  }));

test('two nodes that have missed a new voter confirm no earlier holder, because the next waits for them', async () => {
  const joinTwice = (setting: Setting) =>
    playEach(
      3,
      async (world) => {
        const { time, routes, nodes, operator, gateways, laws } = world;
        const [informed, ...others] = nodes as [Database, ...Database[]];
        for (const { process } of gateways)
          routes.of(process.name, informed.name).slow = { untilMs: 60_000, byMs: 4000 };
        for (const database of others) {
          database.stalledUntilMs = Infinity;
          for (const { name } of world.processes)
            if (/^(operator|replicator)/.test(name)) routes.of(name, database.name).cutUntilMs = 60_000;
        }
        operator.process.start(async () => {
          await operator.add('voter');
          await operator.add('voter');
        });
        await time.run(20_000);
        expect(leaseVoters(laws.decided.topology)).toHaveLength(
          setting.mayChangeVoters === undefined ? 3 : 5,
        );
      },
      setting,
    );
  await joinTwice({});
  await expect(joinTwice({ mayChangeVoters: () => true })).rejects.toThrow(
    /^(fenced|handed on|fresh reads): /,
  );
});

async function expectGrants({ time, counts }: World, withinMs: number): Promise<void> {
  const before = counts.get('grant') ?? 0;
  expect(await time.run(withinMs, () => (counts.get('grant') ?? 0) > before + 5)).toBe(true);
}

test('a way out: leases go on when one of three nodes is gone and the server of another one restarts', () =>
  playEach(3, async (world) => {
    const [, restarted, gone] = world.nodes as [Database, Database, Database];
    for (const { name } of [restarted, gone]) world.troubleWith(name, Infinity);
    world.destroy(gone);
    await expectGrants(world, 20_000);
    restarted.stop({ isReported: true });
    world.startServer(restarted);
    world.startMember(restarted);
    await world.time.run(29_000);
    expect(world.counts.get('new era')).toBeUndefined();
    await expectGrants(world, 30_000);
    expect(world.counts.get('new era')).toBe(1);
  }));

test('leases go on without one of three voters and all learners', () =>
  playEach(
    3,
    async (world) => {
      for (const database of world.nodes.slice(2)) {
        world.troubleWith(database.name, Infinity);
        world.destroy(database);
      }
      await world.time.run(5000);
      await expectGrants(world, 20_000);
    },
    { initialNodes: [3, 2] },
  ));

test('a holder whose answers all come late learns that somebody else has released its lease', () =>
  playEach(5, async (world) => {
    const { time, routes, nodes } = world;
    const holder = world.newProcess('holder');
    const other = world.newProcess('other');
    const storeOf = (process: Process) =>
      new LeaseStore(world.networkOf(process), { holder: process.name, ttlMs: 2000 });
    let reason: unknown;
    holder.start(async () => {
      const { lease } = (await storeOf(holder).acquire('late')) as Granted;
      lease.signal.addEventListener('abort', () => (reason = lease.signal.reason));
      for (const { name } of nodes) routes.of(name, holder.name).slow = { untilMs: Infinity, byMs: 600 };
      other.start(() => storeOf(other).release('late', lease.epoch));
    });
    await time.run(10_000);
    expect(reason).toMatchObject({ detail: 'the lease of late was released or handed over' });
  }));

test('a reader that has not asked while all nodes were replaced finds the new ones', () =>
  playEach(3, async (world) => {
    const { time, operator, counts } = world;
    const process = world.newProcess('reader');
    const network = {
      ...world.networkOf(process),
      get seeds() {
        return world.nodes.map(({ name }) => name);
      },
    };
    const reader = new LeaseReader(new Links(network), network.timers);
    let found: unknown;
    process.start(async () => void (await reader.get('free')));
    await time.run(1000);
    operator.process.start(async () => {
      for (const old of world.nodes.slice()) {
        await operator.add();
        await operator.process.pause(3000);
        await operator.remove(old, { lost: false });
      }
    });
    await time.run(40_000);
    expect(counts.get('removal')).toBe(3);
    process.start(async () => void (found = await reader.get('free').catch((cause: unknown) => cause)));
    await time.run(10_000);
    expect(found).toBeNull();
  }));

test('a seed gives the same history each time', async () => {
  const world = new World(first);
  const other = new World(first);
  await world.play();
  await other.play();
  expect([other.log, other.counts]).toEqual([world.log, world.counts]);
});

test.each(Object.entries(mistakes))('the laws catch this mistake: %s', async (_, mistake) => {
  await expect(play(triesMax, mistake)).rejects.toThrow(new RegExp(`^(${mistake.breaks.join('|')}): `));
});
