/** Patches of one row by many callers, while their gateway changes the node to which it sends them. */
import { expect, test } from '@jest/globals';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { random, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { Prng } from './prng.ts';
import { onVirtualClock } from './requests/clock.ts';
import { MemoryCluster } from './requests/cluster.ts';

/** Sets up three nodes whose replication is stalled, a gateway, and a row with one field. */
async function stage() {
  const cluster = new MemoryCluster(3);
  cluster.latencyMs = 20;
  const collection = cluster.create('docs');
  const gateway = cluster.gateway('g');
  const key = { id: 'k', shard: shardOf('k', collection.table) };
  const options = {
    collection,
    level: 'quorum',
    onTimeout: 'fail',
    coordinator: 'primary',
    keyed: null,
  } as const;
  const context = () => ({ ...options, deadline: deadlineIn(10_000) });
  const item = { ...key, embedding: null, metadata: '{}' };
  const patch = (field: string) => {
    const keyed = { principal: 'client', idempotencyKey: field, verb: 'patch', body: '', isRetry: false };
    const metadata = JSON.stringify({ [field]: true });
    return gateway.writer.patch(
      { ...context(), keyed },
      { ...item, embedding: undefined, metadata, operations: null, ifMatch: null },
    );
  };
  const fields = async () => {
    const row = await gateway.reader.get(collection, key, { ...context(), token: null, siblings: false });
    return Object.keys(row.metadata!.parse() as object);
  };
  await gateway.writer.upsert({ ...context(), level: 'all' }, [{ ok: true, item }]);
  const { coordinator: primary } = await patch('first');
  return { cluster, gateway, primary, patch, fields };
}

test('a gateway loses none of its patches when it goes back to the primary', async () => {
  const callers = 8;
  const patchesOfCaller = 10;
  for (let seed = 1; seed <= 10; seed++)
    await onVirtualClock(new Prng(seed), 60_000, async () => {
      const { cluster, primary, patch, fields } = await stage();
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
      expect(await fields()).toHaveLength(1 + callers * patchesOfCaller);
    });
});

test('a patch is done again if it has lost while only a failed node had it', () =>
  onVirtualClock(new Prng(1), 60_000, async () => {
    const { cluster, gateway, primary, patch, fields } = await stage();
    const { replica } = gateway.byName(primary)!;
    const commit = replica.patch.bind(replica);
    replica.patch = (group) => {
      replica.patch = commit;
      return commit(group).finally(() => cluster.down.add(primary));
    };
    const stranded = patch('stranded');
    await sleep(2000);
    expect((await patch('meanwhile')).coordinator).not.toBe(primary);
    cluster.down.clear();
    await stranded;

    expect((await fields()).toSorted()).toEqual(['first', 'meanwhile', 'stranded']);
  }));
