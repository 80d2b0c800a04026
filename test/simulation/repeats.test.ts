/**
 * Regression tests for retried requests. Each replays a schedule in which the simulation (requests.test.ts) has found a
 * bug.
 */
import { expect, test } from '@jest/globals';
import { identify, type WriteContext } from '#core/quorum/writes/request.ts';
import { deleting } from '#core/quorum/writes/row-writes.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { derivedAfter } from '#core/model/versioning/derived.ts';
import { compareVersions } from '#core/model/versioning/version.ts';
import { sleep, randomId } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { MemoryStore } from '#core/quorum/replica/memory-store.testing.ts';
import type { Replica } from '#core/quorum/replica/port.ts';
import { Prng } from './prng.ts';
import { onVirtualClock } from './requests/clock.ts';
import { MemoryCluster } from './requests/cluster.ts';

/**
 * Sets up three nodes whose replication is stalled, one key, and a gateway in the zone of n3. The gateway receives all
 * attempts of one request.
 */
function stage(definition: Parameters<MemoryCluster['create']>[1] = {}) {
  const cluster = new MemoryCluster(3);
  const [n1, n2, n3] = cluster.stores as [MemoryStore, MemoryStore, MemoryStore];
  const collection = cluster.create('docs', definition);
  const gateway = cluster.gateway('g', 'n3');
  const item = { id: 'k', shard: shardOf('k', collection.table) };
  const contextOf = (isRetry: boolean): WriteContext => ({
    collection,
    level: 'quorum',
    onTimeout: 'fail',
    coordinator: 'nearest',
    deadline: deadlineIn(5000),
    keyed: { principal: 'client', idempotencyKey: 'key', verb: 'write', body: '', isRetry },
  });
  const request = identify(contextOf(false));
  return {
    n1,
    n2,
    n3,
    cluster,
    gateway,
    item,
    contextOf,
    request,
    /** Commits a write on one node, with a timestamp that is `aheadS` seconds in the future. */
    write: (store: MemoryStore, aheadS: number, id = randomId()) =>
      store.commit((changes) => {
        const notBeforeMs = store.nowMs + 1000 * aheadS;
        changes.push(store.write(collection, item, '{}', { id, bodyHash: null, notBeforeMs }));
        return dotText(changes[0]!.version.dot);
      }),
    copy: (from: MemoryStore, ...to: MemoryStore[]) =>
      to.forEach((store) => store.merge(from.state('docs', item)!)),
    winnerOn: (store: MemoryStore) => dotText(store.key('docs', 'k').winner!.version.dot),
    writesOfRequest: () =>
      cluster.stores
        .flatMap(({ log }) => log.flat())
        .filter((change) => change.kind === 'write' && change.version.request === request.id).length,
    upsert: async (isRetry: boolean) => {
      const row = { ...item, embedding: null, metadata: '{}' };
      return (await gateway.executor.upsert(contextOf(isRetry), [{ ok: true, item: row }])).results[0]!;
    },
    swap: (ifMatch: string) =>
      gateway.executor.patch(contextOf(true), {
        ...item,
        embedding: undefined,
        metadata: '{}',
        operations: null,
        ifMatch,
      }),
    /** Runs `then` when the node has answered its next call of this method, before the gateway gets the answer. */
    after: (store: MemoryStore, method: keyof Replica, then: () => unknown) => {
      const replica = gateway.byName(store.name)!.replica as unknown as Record<
        string,
        (...args: unknown[]) => Promise<unknown>
      >;
      replica[method] = (...args) => {
        delete replica[method];
        return replica[method]!(...args).finally(then);
      };
    },
  };
}

const play = (schedule: (scene: ReturnType<typeof stage>) => Promise<void>) => () =>
  onVirtualClock(new Prng(1), 60_000, () => schedule(stage()));

function loseAnswer(): never {
  throw Object.assign(new Error('the answer was lost'), { code: 'ECONNRESET' });
}

test(
  'a write that was acknowledged is not done again after a concurrent write has won',
  play(async ({ n1, n2, n3, request, write, copy, upsert, writesOfRequest }) => {
    write(n3, 0, request.id);
    copy(n3, n1);
    write(n2, 5);
    copy(n2, n1, n3);
    expect(await upsert(true)).not.toHaveProperty('error');
    expect(writesOfRequest()).toBe(1);
  }),
);

test(
  'a write that a later one has carried past a concurrent write is not done again when that one has lost too',
  play(async ({ n1, n2, n3, cluster, write, copy, after, upsert, writesOfRequest }) => {
    cluster.down.add('n1');
    write(n2, 5);
    after(n3, 'upsert', () => {
      copy(n3, n2);
      copy(n2, n3);
      write(n3, 0);
      copy(n3, n2);
    });
    expect(await upsert(false)).toMatchObject({ acks: ['n3', 'n2'] });
    write(n1, 10);
    copy(n1, n2, n3);
    cluster.down.clear();
    await sleep(2000);
    expect(await upsert(true)).not.toHaveProperty('error');
    expect(writesOfRequest()).toBe(1);
  }),
);

test(
  'a write that was the row on a majority is not done again, also if too few replicas have the write after it',
  play(async ({ n1, n2, n3, cluster, request, write, copy, after, upsert, writesOfRequest }) => {
    write(n3, 0, request.id);
    copy(n3, n1);
    write(n1, 0);
    write(n2, 5);
    cluster.down.add('n2');
    after(n1, 'mergeStates', () => copy(n2, n1, n3));
    expect(await upsert(true)).not.toHaveProperty('error');
    expect(writesOfRequest()).toBe(1);
  }),
);

test(
  'if a later try wins on one replica, a majority gets it before the earlier try is acknowledged',
  play(async ({ n1, n2, n3, cluster, request, write, copy, after, upsert, winnerOn }) => {
    write(n3, 0, request.id);
    copy(n3, n2);
    const later = write(n1, 5, request.id);
    after(n1, 'recallWrites', loseAnswer);
    after(n3, 'readStates', () => cluster.cut.add('g n2'));
    expect(await upsert(true)).not.toHaveProperty('error');
    expect([n1, n3].map(winnerOn)).toEqual([later, later]);
  }),
);

test(
  'a compare-and-set is not refused because one of its tries has lost against another',
  play(async ({ n1, n2, n3, request, write, copy, after, swap }) => {
    const base = write(n1, 0);
    copy(n1, n2, n3);
    write(n1, 0, request.id);
    const later = write(n3, 5, request.id);
    after(n3, 'recallPatch', loseAnswer);
    await expect(swap(base)).rejects.toMatchObject({ code: 'write_outcome_unknown' });
    expect(await swap(base)).toMatchObject({ version: { text: later } });
  }),
);

test(
  'an item keeps the answer from its request record when the rest of its group fails',
  play(async ({ n1, n2, n3, gateway, item, contextOf, request, write, copy }) => {
    const context = contextOf(false);
    const version = write(n1, 0);
    copy(n1, n2, n3);
    const [origin, counter] = version.split('.');
    const content = JSON.stringify([{ id: item.id, origin: Number(origin), counter }, { id: 'absent' }]);
    await gateway
      .byName('n1')!
      .replica.createRecord(
        { request: request.id, kind: 'unchanged', name: 'earlier', bodyHash: request.bodyHash!, content },
        context.deadline,
      );
    // With the same shard, the items go from node to node as one group.
    const items = [item.id, 'absent', 'unrecorded'].map(
      (id) => ({ ok: true, item: { ...item, id } }) as const,
    );
    const { results } = await gateway.executor.write(context, items, {
      ...deleting,
      commit: ({ progress }) => {
        progress.commitSent = true;
        return loseAnswer();
      },
    });
    expect(results.map((result) => ('error' in result ? result.error.code : result.version.text))).toEqual([
      version,
      'vector_not_found',
      'write_outcome_unknown',
    ]);
  }),
);

test('a hidden try with a later time undoes no write after the acknowledgement', async () => {
  for (const { aheadMs, isDown, isRefused } of [
    { aheadMs: 30_000, isDown: false, isRefused: false },
    { aheadMs: 3000, isDown: true, isRefused: false },
    { aheadMs: 30_000, isDown: true, isRefused: true },
  ])
    await play(async ({ n1, n2, n3, cluster, request, write, copy, after, upsert, winnerOn }) => {
      n1.skewMs = aheadMs;
      await sleep(5000);
      write(n3, 0, request.id);
      write(n1, 0, request.id);
      if (isDown) cluster.down.add('n1');
      else after(n1, 'recallWrites', loseAnswer);
      if (isRefused) {
        expect(await upsert(true)).toMatchObject({ error: { code: 'write_outcome_unknown' } });
        cluster.down.clear();
        await sleep(5000);
      }
      expect(await upsert(true)).not.toHaveProperty('error');
      copy(n2, n3);
      const later = write(n3, 0);
      copy(n1, n3);
      expect(winnerOn(n3)).toBe(later);
    })();
});

test('the embedding of an earlier write does not undo a delete, although their timestamps would be equal', () =>
  onVirtualClock(new Prng(1), 60_000, async () => {
    const embedder = { endpoint: 'test', model: 'test', field: 'text' };
    const { n1, n2, n3, gateway, item, contextOf, write, copy } = stage({ embedder });
    const versionOn = (store: MemoryStore) => store.key('docs', 'k').winner!.version;
    write(n1, 10);
    copy(n1, n2, n3);
    write(n1, 0);
    copy(n1, n2);
    const source = versionOn(n1);
    const embedding = derivedAfter(source, { ...source.dot, counter: source.dot.counter + 1 });
    await gateway.executor.write(contextOf(false), [{ ok: true, item }], deleting);
    expect(compareVersions(versionOn(n3), embedding)).toBeGreaterThan(0);
  }));
