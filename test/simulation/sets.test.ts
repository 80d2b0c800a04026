/**
 * Runs the product's code for edges, moves and holders on nodes in memory (docs/internals/simulation.md#replica-sets).
 * PGQUORUM_TEST_SEED and PGQUORUM_TEST_RUNS are as in requests.test.ts.
 */
import { expect, test } from '@jest/globals';
import { random, sleep } from '#core/platform/runtime.ts';
import { askedRuns, isLong, seedOr } from '#testing/variables.ts';
import { Prng } from './prng.ts';
import { onVirtualClock } from './requests/clock.ts';
import { History } from './sets/history.ts';
import { peersOf } from '#core/topology/edges.ts';
import { shardMaps } from '#core/topology/topology.ts';

const firstSeed = seedOr(1);
const usualRuns = 6;
const runs = askedRuns ?? (isLong ? 1000 : usualRuns);
const hourMs = 3_600_000;

/**
 * Grows the cluster from nine nodes to twelve, and shrinks it to nine again. In a third of the histories, one
 * collection is on all nodes for a while.
 */
async function play(seed: number) {
  const history = new History(9, 700);
  const { cluster } = history;
  await history.create('docs', { replicationFactor: 3, shards: 12 });
  history.beginFaults();
  if (seed % 3 === 0) await history.create('small', { shards: 2 });
  await sleep(10_000);
  const restored = cluster.members[Math.floor(6 * random())]!;
  const backup = restored.backup();
  await history.grow(3);
  if (seed % 3 === 0) await history.changeFactor('small', 3);
  if (seed % 3 === 1) await history.changeFactor('docs', 2);
  await Promise.all([
    history.shrink(['n7', 'n8', 'n9']),
    sleep(20_000 * random()).then(() => history.restore(restored, backup)),
  ]);
  return { violations: await history.finish(), counts: cluster.counts };
}

test('while 12 nodes join, leave, fail and are restored, every write reaches the replicas of its shard', async () => {
  const happened = new Set<string>();
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    // A history that never ends is a violation too.
    const { violations, counts } = await onVirtualClock(new Prng(seed), hourMs, () => play(seed)).catch(
      (cause: Error) => ({ violations: [String(cause.stack)], counts: new Map<string, number>() }),
    );
    expect({ seed, violations }).toEqual({ seed, violations: [] });
    for (const what of counts.keys()) happened.add(what);
  }
  const hard = ['hold-shards', 'release-shards', 'close-edges', 'missed while down', 'lost slot', 'cut off'];
  if (runs >= usualRuns) expect([...happened]).toEqual(expect.arrayContaining(hard));
}, 36_000_000);

test('a new replica gets a write that it has skipped, and that only a node that is down has', async () => {
  const violations = onVirtualClock(new Prng(1), hourMs, async () => {
    const history = new History(4, 700);
    const { cluster } = history;
    history.isWriting = false;
    await history.create('docs', { replicationFactor: 3, shards: 12 });
    await sleep(10_000);
    const { collection, shard, replicas } = shardMaps(cluster.topology).get('docs')![0]!;
    const to = cluster.members.find(({ name }) => !replicas.includes(name))!.name;
    const node = cluster.nodes.get(replicas.find((name) => peersOf(cluster.topology, to).includes(name))!)!;
    const others = replicas.filter((name) => name !== node.name);
    for (const name of others) cluster.stalled.add(`${node.name} ${name}`);
    history.writes.set(1, { ...node.write({ collection, shard }, 1), node });
    await sleep(5000);
    node.isUp = false;
    await history.move({ collection, shard, from: others[0]!, to });
    node.isUp = true;
    cluster.stalled.clear();
    return history.finish();
  });
  // If the new replica lacked the write, the old replica would never delete its rows, and the history would time out.
  await expect(violations).resolves.toEqual([]);
});
