/** Patches of one row by many callers, while their gateways send them to different nodes. */
import { expect, test } from '@jest/globals';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { until } from '#core/platform/loops.ts';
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
  const patch = (field: string, via = gateway, change: object = { [field]: true }) => {
    const keyed = { principal: 'client', idempotencyKey: field, verb: 'patch', body: '', isRetry: false };
    const metadata = JSON.stringify(change);
    return via.executor.patch(
      { ...context(), keyed },
      { ...item, embedding: undefined, metadata, operations: null, ifMatch: null },
    );
  };
  const fields = async () => {
    const row = await gateway.reader.get(collection, key, { ...context(), token: null, siblings: false });
    return Object.keys(row.metadata!.parse() as object);
  };
  const rewrite = (via: typeof gateway, metadata: object) =>
    via.executor.upsert(context(), [{ ok: true, item: { ...item, metadata: JSON.stringify(metadata) } }]);
  await gateway.executor.upsert({ ...context(), level: 'all' }, [{ ok: true, item }]);
  const { coordinator: primary } = await patch('first');
  return { cluster, gateway, primary, patch, rewrite, fields };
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

test('an unacknowledged patch that arrives late with a later timestamp removes no acknowledged field', () =>
  onVirtualClock(new Prng(1), 60_000, async () => {
    const { cluster, gateway, primary, patch, fields } = await stage();
    const { replica, server } = gateway.byName(primary)!;
    server.store.skewMs = 3_600_000;
    const commit = replica.patch.bind(replica);
    replica.patch = async (group) => {
      const outcomes = await commit(group);
      cluster.down.add(primary);
      return outcomes;
    };
    await expect(patch('stranded')).rejects.toMatchObject({ code: 'consistency_not_met' });
    await patch('meanwhile');
    cluster.down.clear();
    cluster.replicate();

    expect(await fields()).toEqual(['first', 'meanwhile']);
  }));

test.each([
  ['a patch of unknown fate counts if the row has its field', {}, 'acknowledged', ['first', 'outvoted']],
  ['a patch of unknown fate undoes no later patch', { outvoted: null }, 'write_outcome_unknown', ['first']],
])('%s', (_, change, answer, expected) =>
  onVirtualClock(new Prng(1), 60_000, async () => {
    const { cluster, gateway, primary, patch, fields } = await stage();
    const { replica } = gateway.byName(primary)!;
    const commit = replica.patch.bind(replica);
    replica.patch = async (group) => {
      replica.patch = commit;
      const outcomes = await commit(group);
      for (const store of cluster.stores.filter(({ name }) => name !== primary))
        store.reserve('docs', 'k', { writer: store.number, leads: false, untilMs: store.nowMs + 1000 });
      await patch('later', cluster.gateway('other'), change);
      cluster.down.add(primary);
      return outcomes;
    };
    const answered = await patch('outvoted').then(
      () => 'acknowledged',
      ({ code }: { code: string }) => code,
    );

    expect([answered, await fields()]).toEqual([answer, expected]);
  }),
);

test('two gateways that each lack a link lose no patch, and fail none', async () => {
  const callers = 6;
  const patchesOfCaller = 6;
  const pairs = [
    ['n1', 'n2'],
    ['n1', 'n3'],
    ['n2', 'n3'],
  ];
  for (const [seed, unreachable] of pairs.entries())
    await onVirtualClock(new Prng(seed), 120_000, async () => {
      const { cluster, patch, fields } = await stage();
      const gateways = unreachable.map((node) => {
        cluster.cut.add(`without-${node} ${node}`);
        return cluster.gateway(`without-${node}`);
      });
      await sleep(6000);
      const patching = Array.from({ length: callers }, async (_, caller) => {
        for (let n = 0; n < patchesOfCaller; n++) await patch(`${caller} ${n}`, gateways[caller % 2]);
      });
      await Promise.all(patching);
      cluster.replicate();

      expect(await fields()).toHaveLength(1 + callers * patchesOfCaller);
    });
});

const caller = { principal: 'client' };
const lockRow = { op: 'get', collection: 'docs', ids: ['k'], forUpdate: true };
const patchRow = (field: string) => ({
  op: 'patch',
  collection: 'docs',
  id: 'k',
  metadata: { [field]: true },
});

/** Transactions need the change log and the control plane. They run on n1, which is not the primary. */
const withTransactions = (seed: number, work: (staged: Awaited<ReturnType<typeof stage>>) => Promise<void>) =>
  onVirtualClock(new Prng(seed), 200_000, async () => {
    const staged = await stage();
    const { cluster, primary } = staged;
    expect(primary).not.toBe('n1');
    void until(() => cluster.replicate() && cluster.isClosed, { everyMs: 20, withinMs: 200_000 });
    cluster.serveTransactions();
    await work(staged);
    cluster.isClosed = true;
  });

test('plain patches and transactions on one row lose no field of each other', async () => {
  const rounds = 8;
  for (let seed = 1; seed <= 6; seed++)
    await withTransactions(seed, async ({ gateway, patch, fields }) => {
      const reads = seed % 2 === 0 ? [lockRow] : [];
      const transact = (field: string) => gateway.coordinator.run([...reads, patchRow(field)], caller);
      for (let round = 0; round < rounds; round++) {
        const writing = [patch, patch, patch, transact, transact].map(async (write, at) => {
          await sleep(300 * random());
          await write(`${round} ${at}`);
        });
        await Promise.all(writing);
        // Some claims end here, so that the plain patches go back to the primary.
        await sleep(3000 * random());
        await patch(`${round}`);
      }

      expect(await fields()).toHaveLength(1 + 6 * rounds);
    });
});

test('a transaction cannot patch a locked row that another node has patched meanwhile', () =>
  withTransactions(1, async ({ gateway: { coordinator }, patch }) => {
    const { id } = coordinator.begin(caller);
    await coordinator.execute(id, lockRow, caller);
    await patch('plain');

    await expect(coordinator.execute(id, patchRow('late'), caller)).rejects.toMatchObject({
      code: 'transaction_aborted',
      extra: { reason: 'conflict' },
    });
  }));

const contested = { code: 'patch_contested', extra: { committed: true } };

test.each([
  ['without locks', [patchRow('unreachable')]],
  ['with a locking read', [lockRow, patchRow('unreachable')]],
  ['that locks after its patch', [patchRow('unreachable'), lockRow]],
])('a patch that cannot follow a transaction %s stays, and the commit says so', (_, operations) =>
  withTransactions(1, async ({ cluster, gateway: { coordinator }, patch, fields }) => {
    cluster.cut.add('other n1');
    const other = cluster.gateway('other');
    await sleep(6000);
    cluster.stores[0]!.skewMs = 3_600_000;
    const { id } = coordinator.begin(caller);
    for (const operation of operations) await coordinator.execute(id, operation, caller);
    await patch('plain', other);
    const answer = await coordinator.commit(id, caller).catch((cause: unknown) => cause);

    expect(await fields()).toEqual(['first', 'plain']);
    expect(answer).toMatchObject(contested);
    await expect(cluster.gateway('third').coordinator.commit(id, caller)).rejects.toMatchObject(contested);
  }),
);

test.each([undefined, 'key'])('a redone commit is not acknowledged if its patch has lost', (idempotencyKey) =>
  withTransactions(1, async ({ cluster, gateway: { coordinator }, patch, fields }) => {
    cluster.cut.add('other n1');
    const other = cluster.gateway('other');
    await sleep(6000);
    const { id } = coordinator.begin(caller);
    for (const operation of [lockRow, patchRow('redone')]) await coordinator.execute(id, operation, caller);
    await patch('plain', other);
    cluster.control.nodes[0]!.endPrepared = () => !cluster.down.add('n1');
    await expect(coordinator.commit(id, { ...caller, idempotencyKey })).rejects.toThrow('is committed');
    await sleep(30_000);

    await expect(other.coordinator.commit(id, { ...caller, idempotencyKey })).rejects.toMatchObject(
      contested,
    );
    expect(await fields()).toEqual(['first', 'plain']);
  }),
);

test('a later write of a locked row does not hide a patch from the transaction', () =>
  withTransactions(1, async ({ cluster, gateway: { coordinator }, patch, rewrite }) => {
    cluster.cut.add('other n1');
    const other = cluster.gateway('other');
    await sleep(6000);
    await rewrite(other, { first: true });
    const { id } = coordinator.begin(caller);
    await coordinator.execute(id, lockRow, caller);
    await patch('plain', other);
    await sleep(3000);
    await rewrite(other, { first: true, plain: true });

    await expect(coordinator.execute(id, patchRow('late'), caller)).rejects.toMatchObject({
      extra: { reason: 'conflict' },
    });
  }));
