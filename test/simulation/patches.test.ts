/** Patches of one row by many callers, while their gateway changes the node to which it sends them. */
import { expect, test } from '@jest/globals';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { random, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { Prng } from './prng.ts';
import { onVirtualClock } from './requests/clock.ts';
import { MemoryCluster } from './requests/cluster.ts';

const [callers, patchesOfCaller] = [8, 10];

test('a gateway loses none of its patches when it goes back to the primary', async () => {
  for (let seed = 1; seed <= 10; seed++)
    await onVirtualClock(new Prng(seed), 60_000, async () => {
      const cluster = new MemoryCluster(3);
      cluster.latencyMs = 20;
      const collection = cluster.create('docs');
      const { writer, reader } = cluster.gateway('g');
      const key = { id: 'k', shard: shardOf('k', collection.table) };
      const options = {
        collection,
        level: 'quorum',
        onTimeout: 'fail',
        coordinator: 'primary',
        keyed: null,
      } as const;
      const context = () => ({ ...options, deadline: deadlineIn(10_000) });
      const item = { ...key, embedding: null, model: null, metadata: '{}' };
      const patch = (field: string) =>
        writer.patch(context(), {
          ...item,
          embedding: undefined,
          metadata: JSON.stringify({ [field]: true }),
          operations: null,
          ifMatch: null,
        });
      await writer.upsert({ ...context(), level: 'all' }, [{ ok: true, item }]);
      const { coordinator: primary } = await patch('first');

      cluster.down.add(primary);
      await sleep(2000);
      const coordinators = new Set<string>();
      const patching = Array.from({ length: callers }, async (_, caller) => {
        for (let n = 0; n < patchesOfCaller; n++) {
          await sleep(100 * random());
          coordinators.add((await patch(`${caller} ${n}`)).coordinator);
        }
      });
      await sleep(500);
      cluster.down.clear();
      await Promise.all(patching);

      expect(coordinators.size).toBe(2);
      const row = await reader.get(collection, key, { ...context(), token: null, siblings: false });
      expect(Object.keys(row.metadata!.parse() as object)).toHaveLength(1 + callers * patchesOfCaller);
    });
});
