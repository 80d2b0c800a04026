/** A learner among the nodes in memory. The drawn histories of requests.test.ts combine it with all faults. */
import { expect, test } from '@jest/globals';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { Prng } from './prng.ts';
import { onVirtualClock } from './requests/clock.ts';
import { MemoryCluster } from './requests/cluster.ts';
import { itemOf } from './requests/history.ts';

const troubles = {
  'is down': ({ down }: MemoryCluster) => down.add('n4'),
  'drops all messages': ({ cut }: MemoryCluster) => cut.add('g n4').add('n4 g'),
  'applies nothing': ({ stalled }: MemoryCluster) => stalled.add('n1 n4').add('n2 n4').add('n3 n4'),
};

/** A gateway in the zone of the learner writes at each level. Returns who has acknowledged, and how long it took. */
function play(trouble: (cluster: MemoryCluster) => unknown) {
  return onVirtualClock(new Prng(1), 600_000, async () => {
    const cluster = new MemoryCluster(3, { hasLearner: true });
    const collection = cluster.create('docs');
    const gateway = cluster.gateway('g', 'n4');
    void (async () => {
      for (; ; await sleep(5)) cluster.replicate();
    })();
    await sleep(100);
    trouble(cluster);
    const acks = new Set<string>();
    let slowestMs = 0;
    for (let round = 0; round < 20; round += 1, await sleep(200))
      for (const level of ['one', 'quorum', 'all'] as const) {
        const beganMs = monotonicMs();
        const context = {
          collection,
          level,
          onTimeout: 'fail',
          coordinator: 'nearest',
          deadline: deadlineIn(5000),
          keyed: null,
        } as const;
        const item = { ...itemOf(collection, `${level} ${round}`), embedding: null, metadata: '{}' };
        const [result] = (await gateway.executor.upsert(context, [{ ok: true, item }])).results;
        expect(result).not.toHaveProperty('error');
        for (const name of (result as { acks: readonly string[] }).acks) acks.add(name);
        slowestMs = Math.max(slowestMs, monotonicMs() - beganMs);
      }
    return { acks: [...acks].toSorted(), slowestMs };
  });
}

test.each(Object.entries(troubles))('a learner that %s changes nothing for writers', async (_, trouble) => {
  const usual = await play(() => undefined);
  const { acks, slowestMs } = await play(trouble);
  expect([acks, usual.acks]).toEqual(Array(2).fill(['n1', 'n2', 'n3']));
  // Each message takes a random time.
  expect(slowestMs).toBeLessThan(2 * usual.slowestMs);
});
