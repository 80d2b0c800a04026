/** Anti-entropy, and the tombstones that it purges. */
import { expect, jest, test } from '@jest/globals';
import pg from 'pg';
import { beginResync } from '#core/changelog/resync-state.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import {
  verifyDue,
  type AntiEntropyOptions,
  type ShardFound,
} from '#core/replication/verify/anti-entropy.pg.ts';
import type { PurgeBlocker, RaisedHorizons } from '#core/replication/verify/purge.pg.ts';
import { countedRowByRow } from '../apply/whole.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { pretendCaughtUp } from './run-verify.ts';

/** By default, each node has one shard to verify. */
const initialized = (major: (16 | 18)[] = [18, 16, 18], shards = major.length) =>
  startCluster({ count: major.length, major, collections: { docs: { shards } }, started: 'nodes' });

const signal = new AbortController().signal;

const as = (cluster: Cluster, place: number, more: Partial<AntiEntropyOptions> = {}): AntiEntropyOptions => ({
  cluster: cluster.name,
  me: cluster.numbered[place]!,
  nodes: cluster.numbered,
  rowsPerSecond: 1_000_000,
  intervalMs: 0,
  graceMs: 0,
  logger: listeningLogger().logger,
  catchUpMs: 20_000,
  ...more,
});

/**
 * Runs this many rounds, in which the replicator of each node compares its share. Returns how many tombstones were
 * purged.
 */
async function rounds(
  cluster: Cluster,
  count: number,
  more: Partial<AntiEntropyOptions> = {},
): Promise<number> {
  let purged = 0;
  for (let round = 0; round < count; round += 1)
    for (const place of cluster.numbered.keys())
      await verifyDue(
        as(cluster, place, { ...more, onPurged: (_collection, tombstones) => (purged += tombstones) }),
        signal,
      );
  return purged;
}

const tombstones = async (cluster: Cluster): Promise<number[]> => {
  const counts = [];
  for (const place of cluster.numbered.keys()) {
    const [row] = await cluster.query<{ n: number }>(
      place,
      'select count(*)::int as n from pgquorum.version_docs where deleted',
    );
    counts.push(row!.n);
  }
  return counts;
};

const byNumber = (a: number, b: number): number => a - b;

const unreachable = (node: ClusterNode): ClusterNode => ({
  ...node,
  address: { ...node.address, url: 'postgres://nobody@127.0.0.1:1/none' },
});

const expectAlike = async (cluster: Cluster): Promise<void> => {
  const [first, ...others] = await cluster.states('docs');
  for (const other of others) expect(other).toEqual(first);
};

test('the nodes share the shards, compare each once per interval, and merge and report differences', async () => {
  await using cluster = await initialized([18, 16, 18], 8);
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 40) i`);
  await pretendCaughtUp(cluster);
  const found: ShardFound[] = [];
  const since: (Date | null)[] = [];
  const compare = (place: number, more: Partial<AntiEntropyOptions> = {}) =>
    verifyDue(
      as(cluster, place, {
        intervalMs: 3_600_000,
        onShard: (_collection, result) => found.push(result),
        onVerified: (_collection, at) => since.push(at),
        ...more,
      }),
      signal,
    );
  const compared = [await compare(0), await compare(1), await compare(2)];
  expect(compared.toSorted(byNumber)).toEqual([2, 3, 3]);
  expect(found.map((result) => result.shard).toSorted(byNumber)).toEqual([0, 1, 2, 3, 4, 5, 6, 7]);
  expect(found.reduce((sum, result) => sum + result.differences, 0)).toBe(40);
  expect(found.every((result) => result.repaired === result.differences)).toBe(true);
  expect(since.every((at) => at !== null)).toBe(true);
  await expectAlike(cluster);
  const events = [];
  for (const place of [0, 1, 2])
    events.push(
      ...(await cluster.query<{ n: number }>(
        place,
        `select (body ->> 'repaired')::int as n from pgquorum.event where type = 'difference'`,
      )),
    );
  expect(events.reduce((sum, event) => sum + event.n, 0)).toBe(40);
  expect([await compare(0), await compare(1), await compare(2)]).toEqual([0, 0, 0]);
  // After a replicator has checked all nodes, it does not connect to them again while no shard of its own is due.
  const looks = since.length;
  expect(await compare(0, { openedMs: new Map([['docs', performance.now()]]) })).toBe(0);
  const openedMs = new Map([['docs', performance.now() - 61_000]]);
  expect(await compare(0, { openedMs, areAllUp: true })).toBe(0);
  expect(since).toHaveLength(looks);
  expect(await compare(0, { openedMs: new Map([['docs', performance.now() - 61_000]]) })).toBe(0);
  expect(since).toHaveLength(looks + 1);
  // Shards are read without pauses, but the average speed must stay within the limit.
  const [own] = await cluster.query<{ keys: number }>(
    0,
    'select count(*)::int as keys from pgquorum.version_docs where pgquorum.key_hash(id) % 8 % 3 = 0',
  );
  expect(own!.keys).toBeGreaterThan(5);
  const startedMs = performance.now();
  await compare(0, { intervalMs: 0, rowsPerSecond: 10 });
  expect(performance.now() - startedMs).toBeGreaterThanOrEqual(own!.keys * 100 - 10);
  // If a node is down, the others take over its shards.
  const nodes = [cluster.numbered[0]!, cluster.numbered[1]!, unreachable(cluster.numbered[2]!)];
  expect((await compare(0, { nodes, intervalMs: 0 })) + (await compare(1, { nodes, intervalMs: 0 }))).toBe(8);
});

test('small collections that are equal cost no statements of their own, and a difference is still found', async () => {
  await using cluster = await initialized([18, 18], 8);
  const found: string[] = [];
  const onShard = (collection: string, { differences }: ShardFound) =>
    differences > 0 && found.push(collection);
  const statements = async (): Promise<number> => {
    using query = jest.spyOn(pg.Client.prototype, 'query');
    await rounds(cluster, 1, { onShard });
    return query.mock.calls.length;
  };
  await pretendCaughtUp(cluster);
  const withOne = await statements();
  const names = Array.from({ length: 6 }, (_, at) => `small_${at}`);
  for (const name of names) {
    await cluster.create(name, { shards: 4 });
    await cluster.query(0, `insert into ${name} (id) values ('a'), ('b'), ('c')`);
  }
  // No replication runs here, so the verification copies the rows.
  await statements();
  expect(new Set(found.splice(0))).toEqual(new Set(names));
  expect(await statements()).toBe(withOne);
  expect(await cluster.query(0, 'select from pgquorum.verified where complete')).toHaveLength(4 + 6 * 2);
  // These changes fire no trigger and advance no counter.
  await cluster.query(1, `update pgquorum.version_small_1 set hlc = hlc - 1 where id = 'a'`);
  await cluster.query(1, `delete from pgquorum.version_small_4 where id = 'b'`);
  await statements();
  expect(found.toSorted()).toEqual(['small_1', 'small_4']);
});

test('tombstones are purged after two verifications on all nodes, and deleted rows do not return', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 60) i`);
  await cluster.edges.caughtUp();
  await cluster.query(1, `delete from docs where id <= 'k4'`);
  await cluster.edges.caughtUp();
  const [deleted] = await tombstones(cluster);
  expect(deleted).toBeGreaterThan(30);
  expect(await rounds(cluster, 3, { graceMs: 3_600_000 })).toBe(0);
  expect(await tombstones(cluster)).toEqual([deleted, deleted, deleted]);

  expect(await rounds(cluster, 3)).toBe(deleted);
  expect(await tombstones(cluster)).toEqual([0, 0, 0]);
  await expectAlike(cluster);
  // A live row that is older than the purge horizon is repaired too if it is lost.
  const client = await cluster.session(2);
  await client.query(
    `begin; set local pgquorum.apply = 'on'; delete from docs where id = 'k50';
      delete from pgquorum.version_docs where id = 'k50'; commit`,
  );
  await rounds(cluster, 1);
  expect(await cluster.query(2, `select id from docs where id = 'k50'`)).toHaveLength(1);
  await expectAlike(cluster);
  // A purged key can be written again, and the new write wins.
  await cluster.query(2, `insert into docs values ('k1', '[9,9,9]')`);
  await cluster.edges.caughtUp();
  expect(await cluster.query(0, `select embedding::text from docs where id = 'k1'`)).toEqual([
    { embedding: '[9,9,9]' },
  ]);
  // The key is deleted and purged again while users write. Its clock also has an entry of a node number that is no
  // longer in use (77), which the purge horizon of one node covers.
  await cluster.everywhere(`update pgquorum.version_docs set clock = clock || '{"77": 5}' where id = 'k1'`);
  await cluster.query(1, `update pgquorum.horizon set clock = clock || '{"77": 5}'`);
  await cluster.query(0, `delete from docs where id = 'k1'`);
  const users = (async () => {
    for (let n = 0; n < 60; n += 1)
      await cluster.query(n % 3, `update docs set metadata = $1 where id = 'k${50 + (n % 10)}'`, [{ n }]);
  })();
  await rounds(cluster, 1);
  await users;
  await cluster.edges.caughtUp();
  await cluster.edges.caughtUp();
  await rounds(cluster, 3);
  expect(await tombstones(cluster)).toEqual([0, 0, 0]);
  await expectAlike(cluster);
  expect(await cluster.query(0, `select id from docs where id <= 'k4'`)).toEqual([]);
});

test('while a node is down or has missed a delete, nothing is purged, so its old rows do not return', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 30) i`);
  await cluster.edges.caughtUp();
  // n3 is disconnected in both directions.
  await cluster.edges.stop();
  cluster.edges.start(0, 1);
  cluster.edges.start(1, 0);
  await cluster.query(0, `delete from docs where id <> 'k30'`);
  await cluster.query(2, `update docs set metadata = '{"away":true}' where id = 'k7'`);
  await cluster.edges.caughtUp();
  const nodes = [cluster.numbered[0]!, cluster.numbered[1]!, unreachable(cluster.numbered[2]!)];
  for (let round = 0; round < 3; round += 1)
    for (const place of [0, 1]) await verifyDue(as(cluster, place, { nodes, catchUpMs: 300 }), signal);
  expect((await tombstones(cluster)).slice(0, 2)).toEqual([29, 29]);
  expect(await cluster.query(0, 'select from pgquorum.horizon where shard >= 0')).toEqual([]);
  // n3 can be reached again, but has not applied anything yet.
  await rounds(cluster, 1, { catchUpMs: 300 });
  expect(await cluster.query(0, 'select from pgquorum.horizon where shard >= 0')).toEqual([]);

  await cluster.edges.stop();
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  await cluster.edges.caughtUp();
  await rounds(cluster, 4);
  await expectAlike(cluster);
  // The write on n3 conflicted with the delete. One of the two is in a conflict record, and all other deleted rows stay
  // deleted.
  const left = await cluster.query<{ id: string }>(2, 'select id from docs order by id');
  expect(left.filter(({ id }) => id !== 'k7')).toEqual([{ id: 'k30' }]);
  expect(await cluster.query(2, `select key from pgquorum.conflict where state = 'open'`)).toEqual([
    { key: 'k7' },
  ]);
  expect(Math.max(...(await tombstones(cluster)))).toBeLessThanOrEqual(1);
});

test('the writes of an unreachable origin are left to its change log, until it has been silent for long', async () => {
  await using cluster = await initialized();
  cluster.edges.start(0, 1);
  cluster.edges.start(1, 0);
  cluster.edges.start(2, 0);
  await cluster.query(2, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 30) i`);
  await cluster.edges.caughtUp();
  await cluster.edges.running[2]!.stop();
  const nodes = [cluster.numbered[0]!, cluster.numbered[1]!, unreachable(cluster.numbered[2]!)];
  const counted = countedRowByRow();
  const rowsAfterVerifying = async (): Promise<number> => {
    const onShard = (_: string, { differences }: ShardFound) => expect(differences).toBe(0);
    for (const place of [0, 1]) await verifyDue(as(cluster, place, { nodes, onShard }), signal);
    return (await cluster.query(1, 'select from docs')).length;
  };
  expect(await rowsAfterVerifying()).toBe(0);
  await cluster.query(
    0,
    `update pgquorum.progress set commit_time = now() - interval '11 minutes' where origin = 3`,
  );
  expect(await rowsAfterVerifying()).toBe(30);
  expect(counted()).toEqual({ copy: 30 });
});

test('a change that is put away as a dead letter holds purging up', async () => {
  await using cluster = await initialized([18, 16]);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.query(0, `delete from docs`);
  await cluster.edges.caughtUp();
  await cluster.query(
    1,
    `insert into pgquorum.dead_letter (origin, log, collection, key, message, payload)
      values (1, 'wal', 'docs', 'other', 'refused', '')`,
  );
  expect(await rounds(cluster, 3)).toBe(0);
  await cluster.query(1, 'delete from pgquorum.dead_letter');
  expect(await rounds(cluster, 3)).toBe(1);
});

test('a parked change, a running resync and an open transaction each delay purging, with the reason', async () => {
  await using cluster = await initialized([18, 16]);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]'), ('locked', '[1,2,3]')`);
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.edges.caughtUp();
  /**
   * Runs rounds until purging reports the `expected` reason for waiting, and checks that nothing is purged. On a busy
   * machine, replication lag may be reported first.
   */
  const waits = (expected: PurgeBlocker) =>
    eventually(`it says ${expected.detail}`, async () => {
      const reported: (PurgeBlocker | null)[] = [];
      const onPurging = (_collection: string, blocker: PurgeBlocker | null) => void reported.push(blocker);
      expect(await rounds(cluster, 1, { catchUpMs: 1000, onPurging })).toBe(0);
      return reported.some(
        (blocker) => blocker?.detail === expected.detail && blocker.waits === expected.waits,
      );
    });

  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'locked' for update`);
  await cluster.query(0, `update docs set metadata = '{"n":1}' where id = 'locked'`);
  await eventually(
    'the change is parked',
    async () => (await cluster.query(1, 'select from pgquorum.parked')).length > 0,
  );
  await waits({ waits: 'parked', detail: 'changes are parked on n2' });
  await user.query('rollback');
  await eventually(
    'it is applied',
    async () => (await cluster.query(1, 'select from pgquorum.parked')).length === 0,
  );
  await cluster.edges.caughtUp();

  // No copier runs here, so the resync does not end.
  expect(
    await beginResync(user, { origin: 1, log: 'wal', reason: 'a test', phase: 'copying', synced: null }),
  ).toBe(true);
  await waits({ waits: 'resync', detail: 'n2 is being resynced with n1' });
  await cluster.query(1, `delete from pgquorum.resync`);
  await cluster.query(1, `update pgquorum.source set state = 'ready' where origin = 1`);

  await user.query(`begin; insert into docs values ('open', '[1,2,3]')`);
  const detail = 'a writing transaction is still open on n2';
  const [k] = await cluster.query<{ shard: number }>(
    0,
    `select shard from pgquorum.version_docs where id = 'k'`,
  );
  await eventually('it says so', async () => {
    let open = false;
    const onPurging = (_collection: string, blocker: PurgeBlocker | null) =>
      void (open ||= blocker?.detail === detail);
    await verifyDue(as(cluster, k!.shard % 2, { onPurging }), signal);
    return open;
  });
  await user.query('commit');
  await cluster.edges.caughtUp();
  expect(await tombstones(cluster)).toEqual([1, 1]);

  // Purging also waits for a transaction that started to write while the purge horizons were raised, because it may
  // have read the old horizons.
  expect(await rounds(cluster, 2)).toBe(0);
  const raising = await cluster.session(0);
  await raising.query('begin; lock table pgquorum.horizon in share mode');
  let purged = 0;
  const purging = verifyDue(
    as(cluster, k!.shard % 2, { onPurged: (_collection, count) => (purged += count) }),
    signal,
  );
  await eventually('a horizon is to rise', async () => {
    const waiting = `select from pg_locks where relation = 'pgquorum.horizon'::regclass and not granted`;
    return (await cluster.query(0, waiting)).length > 0;
  });
  const [now] = await cluster.query<{ at: Date }>(1, 'select clock_timestamp() as at');
  await user.query(`begin; insert into docs values ('meanwhile', '[1,2,3]')`);
  await raising.query('commit');
  await eventually('it looks for open transactions', async () => {
    const asking = `select from pg_stat_activity where datname = current_database()
      and application_name = 'pgquorum verify' and query like '%l.virtualtransaction = any%' and state_change > $1`;
    return (await cluster.query(1, asking, [now!.at])).length > 0;
  });
  expect(await tombstones(cluster)).toEqual([1, 1]);
  await user.query('commit');
  await purging;
  expect(purged).toBe(1);
  expect(await tombstones(cluster)).toEqual([0, 0]);
});

test('a collection that has not reached a node yet is no error, and is not counted as compared', async () => {
  await using cluster = await initialized([18, 18]);
  await cluster.asSuper(
    1,
    `set session_replication_role = replica; delete from pgquorum.collection where name = 'docs';
     drop table pgquorum.version_docs`,
  );
  // The server must send no error, not even one that is handled, because each error also appears in its log.
  using sent = jest.spyOn(
    pg.Query.prototype as unknown as { handleError(error: Error): void },
    'handleError',
  );
  expect(await verifyDue(as(cluster, 0), signal)).toBe(0);
  expect(sent.mock.calls.map(([error]) => error.message)).toEqual([]);
});

test('a key that is inserted again after the purge of its tombstone gets no lower epoch', async () => {
  await using cluster = await initialized([18, 18], 1);
  const insert = (place: number, ids: string[]) =>
    cluster.query(place, `insert into docs (id) select unnest($1::text[])`, [ids]);
  await insert(0, ['one', 'first of two', 'second of two', 'moved']);
  // A transaction with a locking read raises the epoch like this.
  await cluster.query(0, 'delete from docs; update pgquorum.version_docs set epoch = epoch + 3');
  await insert(0, ['old']);
  await cluster.replicator.start();
  await cluster.converged('docs');
  const decided: RaisedHorizons[] = [];
  const onRaised = async (raised: RaisedHorizons) => decided.push(raised);
  await eventually('the tombstones are purged', async () => {
    await rounds(cluster, 1, { onRaised });
    return (await tombstones(cluster)).every((count) => count === 0);
  });
  await insert(1, ['one']);
  await insert(1, ['first of two', 'second of two']);
  await cluster.query(1, `update docs set metadata = '{}' where id = 'old'`);
  const epochs = () => cluster.query(1, 'select id, epoch::int from pgquorum.version_docs order by id');
  expect(await epochs()).toEqual([
    { id: 'first of two', epoch: 3 },
    { id: 'old', epoch: 0 },
    { id: 'one', epoch: 3 },
    { id: 'second of two', epoch: 3 },
  ]);
  await cluster.query(1, `update docs set id = 'moved' where id = 'old'`);
  expect(await epochs()).toContainEqual({ id: 'moved', epoch: 3 });
  // A node that joins takes the horizon from the topology.
  expect(decided.at(-1)).toMatchObject({ horizons: { 0: { epoch: '3' } } });
});
