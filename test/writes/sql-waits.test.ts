/** pgquorum.await_replicas and the tokens of SQL. Each node has its own replicator, so that a test can stop one. */
import { getEventListeners } from 'node:events';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { ReplicaWaits, type ReplicaWaitsOptions } from '#core/writer/waits/replica-waits.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { encodeToken } from '#core/quorum/replica/token.ts';

let cluster: Cluster;
let keys = 0;

beforeAll(async () => {
  cluster = await startCluster({ replicators: 'each', collections: { docs: {}, wide: { dimension: 768 } } });
  await cluster.ready();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function write(id = `k${++keys}`, table = 'docs'): Promise<string> {
  await cluster.query(0, `insert into ${table} (id, embedding) values ($1, '[1,2,3]')`, [id]);
  return id;
}
const awaitReplicas = (level: string, timeoutMs = 120_000) =>
  cluster.query(0, 'call pgquorum.await_replicas($1, $2)', [level, timeoutMs]);
const has = async (place: number, id: string): Promise<boolean> =>
  (await cluster.query(place, 'select from docs where id = $1', [id])).length === 1;
const tokenNow = async (): Promise<string> =>
  (await cluster.query<{ token: string }>(0, 'select pgquorum.write_token() as token'))[0]!.token;

/** On a busy machine, the reason may be known only after the first calls have ended. */
async function expectFailure(level: string, detail: string | RegExp): Promise<void> {
  const { hasFailed } = await eventually('the call fails with its reason', async () => {
    try {
      await awaitReplicas(level, 700);
      return { hasFailed: false };
    } catch (cause) {
      expect(cause).toMatchObject({ code: 'PQ070', detail: expect.stringMatching(detail) });
      return { hasFailed: true };
    }
  });
  expect(hasFailed).toBe(true);
}

async function whileStopped(place: number, work: () => Promise<unknown>): Promise<void> {
  await cluster.replicators[place]!.stop();
  try {
    await work();
  } finally {
    await cluster.replicators[place]!.start();
  }
}

test('the replicas have each commit when its call returns', async () => {
  const client = async (): Promise<void> => {
    await using session = await cluster.session(0);
    for (let turn = 0; turn < 5; turn++) {
      const id = `k${++keys}`;
      await session.query(`insert into docs (id, embedding) values ($1, '[1,2,3]')`, [id]);
      await session.query(`call pgquorum.await_replicas('all', 120000)`);
      expect(await Promise.all([has(1, id), has(2, id)])).toEqual([true, true]);
    }
  };
  await Promise.all(Array.from({ length: 4 }, client));
});

test('a majority does not need the third node, and a call for all says which node is behind', async () => {
  let waiting: Promise<unknown> | undefined;
  let id = '';
  await whileStopped(2, async () => {
    id = await write();
    await awaitReplicas('quorum');
    expect(await has(1, id)).toBe(true);
    await expectFailure('all', /^Node n3 is behind\.$/);
    waiting = awaitReplicas('all');
  });
  await waiting;
  expect(await has(2, id)).toBe(true);
});

test('a call fails while the replicator of its node is stopped, and one that waits outlasts the restart', async () => {
  let waiting: Promise<unknown> | undefined;
  await whileStopped(0, async () => {
    await write();
    await expectFailure('quorum', 'The replicator of this node does not answer');
    waiting = awaitReplicas('quorum');
  });
  await waiting;
});

test('a node that keeps the row as a dead letter counts for a commit, but not for a token', async () => {
  await cluster.query(2, `alter table docs add constraint refuses check (id <> 'refused')`);
  await write('refused');
  const token = await tokenNow();
  await awaitReplicas('all');
  await expect(cluster.query(2, 'call pgquorum.await_token($1, 300)', [token])).rejects.toMatchObject({
    code: 'PQ071',
  });
  await cluster.query(2, 'alter table docs drop constraint refuses');
  await eventually('the row arrives', async () => {
    const { deadLetters } = cluster.client();
    for (const { id } of (await deadLetters.list()).items) await deadLetters.replay(id);
    return has(2, 'refused');
  });
  await awaitReplicas('all');
});

test('a node that has refused a delta counts only when it has fetched the missing values', async () => {
  await cluster.query(0, `insert into wide values ('k', array_fill(1, array[768]))`);
  await awaitReplicas('all');
  await cluster.query(2, `alter table wide add check (not metadata ? 'refused')`);
  {
    // The table locks block the fetch of the row, but not the reading of the change log.
    await using first = await cluster.session(0);
    await using second = await cluster.session(1);
    await whileStopped(2, async () => {
      await first.query(`update wide set metadata = '{"refused": true}'`);
      await awaitReplicas('quorum');
      for (const session of [first, second]) await session.query('begin; lock table wide');
    });
    await expectFailure(
      'all',
      /^Node n3 lacks values of a (dead letter|parked change) in collection wide\.$/,
    );
  }
  await awaitReplicas('all');
  await cluster.call('DELETE', '/v1/collections/wide');
});

test('a token is awaited on another node, in SQL and by the API', async () => {
  let id = '';
  let token = '';
  await whileStopped(2, async () => {
    id = await write();
    token = await tokenNow();
    await cluster.query(0, 'call pgquorum.await_token($1, 1)', [token]);
    await expect(cluster.query(2, 'call pgquorum.await_token($1, 200)', [token])).rejects.toMatchObject({
      code: 'PQ071',
      detail: 'It is behind the node that wrote them.',
    });
    expect(await cluster.client().vectors.get('docs', id, { token })).toMatchObject({ id });
  });
  await cluster.query(2, 'call pgquorum.await_token($1, 120000)', [token]);
  expect(await has(2, id)).toBe(true);
});

test('a row that the server has not published does not count until it is copied', async () => {
  await cluster.query(0, 'alter publication pgquorum drop table docs, pgquorum.version_docs');
  const id = await write();
  await awaitReplicas('all');
  expect([await has(1, id), await has(2, id)]).toEqual([true, true]);
});

test('a call waits until the node knows the replicas of a new collection', async () => {
  await cluster.query(0, `insert into pgquorum.reconciled (collection, revision) values ('ahead', 1)`);
  await expectFailure('quorum', 'Node n1 does not know the replicas of a new collection');
  await cluster.query(0, `delete from pgquorum.reconciled where collection = 'ahead'`);
  await awaitReplicas('quorum');
});

test('the token of a retired number is refused at once', async () => {
  await cluster.query(
    2,
    `insert into pgquorum.member (number, name, zone, retired) values (99, 'gone', 'z', true)`,
  );
  const token = encodeToken({
    collection: '*',
    writes: [],
    positions: [{ origin: 99 as NodeNumber, position: '1', index: 0 }],
  });
  await expect(cluster.query(2, 'call pgquorum.await_token($1, 120000)', [token])).rejects.toMatchObject({
    code: 'PQ072',
  });
});

test.each([
  ['begin; call pgquorum.await_replicas()', '2D000'],
  [`call pgquorum.await_replicas('one')`, '22023'],
  ['call pgquorum.await_replicas(null)', '22023'],
  ['call pgquorum.await_replicas(timeout_ms => null)', '22023'],
  [`begin; insert into docs (id) values ('open'); select pgquorum.write_token()`, '25001'],
  [`begin isolation level repeatable read; call pgquorum.await_token(pgquorum.write_token())`, '25001'],
  [`call pgquorum.await_token('no token')`, '22023'],
  [`call pgquorum.await_token('e30')`, '22023'],
  ['call pgquorum.await_token(null)', '22023'],
])('a call that could promise nothing is refused: %s', async (text, code) => {
  await expect(cluster.query(0, text)).rejects.toMatchObject({ code });
});

test('a role without any grant may wait, also with the isolation level serializable as its default', async () => {
  await using session = await cluster.session(cluster.nodes[0]!.superUrl);
  await session.query('set role pg_checkpoint');
  await session.query('call pgquorum.await_token(pgquorum.write_token())');
  await session.query(`set default_transaction_isolation = 'serializable'`);
  await session.query('call pgquorum.await_replicas(timeout_ms => 120000)');
});

const { signal } = new AbortController();
const waitsWith = (options: Partial<ReplicaWaitsOptions> = {}): ReplicaWaits =>
  new ReplicaWaits({
    node: cluster.numbered[0]!,
    nodes: () => cluster.numbered,
    application: 'test waits',
    ...options,
  });

test('a wait covers commits that did not wait for the disk, and leaves no listener', async () => {
  await using waits = waitsWith();
  await using session = await cluster.session(0);
  await session.query('set synchronous_commit = off');
  for (let turn = 0; turn < 10; turn++) {
    const id = `k${++keys}`;
    await session.query('insert into docs (id) values ($1)', [id]);
    await Promise.all([waits.wait('quorum', signal), waits.wait('quorum', signal)]);
    expect(await Promise.all([has(1, id), has(2, id)])).toContain(true);
  }
  expect(getEventListeners(signal, 'abort')).toEqual([]);
});

test('waits go on when the peer that has answered them so far falls behind', async () => {
  await using waits = waitsWith();
  for (const [stalled, other] of [
    [1, 2],
    [2, 1],
  ] as const) {
    await using session = await cluster.session(stalled);
    await session.query('begin; lock pgquorum.progress in exclusive mode');
    for (let turn = 0; turn < 10; turn++) {
      const id = await write();
      await waits.wait('quorum', signal);
      expect(await has(other, id)).toBe(true);
    }
  }
});

test('no wait succeeds for another start of the server, another number, or an earlier writer', async () => {
  const node = { ...cluster.numbered[0]!, number: 98 as NodeNumber };
  for (const [options, reason] of [
    [{ started: '1' }, 'has restarted'],
    [{ node }, 'has taken a new number'],
    [{ generation: 0 }, 'knows that the writer has been replaced'],
  ] as const) {
    await using waits = waitsWith(options);
    await expect(waits.wait('quorum', signal)).rejects.toThrow(`node n1 ${reason}`);
  }
});

test('a node that skips a shard does not count for it', async () => {
  await cluster.create('pairs', { replicationFactor: 2 });
  const map = await cluster.map('pairs');
  const ids = Array.from({ length: 50 }, (_, at) => `p${at}`);
  const id = ids.find((candidate) => !map[shardOf(candidate, testDefinition)]!.replicas.includes('n2'))!;
  await whileStopped(2, async () => {
    await write(id, 'pairs');
    await expectFailure('quorum', 'Node n3 is behind');
  });
  await awaitReplicas('quorum');
  expect(await cluster.query(2, 'select id from pairs')).toEqual([{ id }]);
});

test('nodes that have parked the clashing rows of each other count', async () => {
  await cluster.everywhere('create table users (id int primary key, email text unique)');
  const { collections, jobs } = cluster.client();
  await jobs.wait(
    await collections.attach('users', { table: 'public.users', allow: { uniqueConstraints: true } }),
  );
  await using first = await cluster.session(0);
  await using second = await cluster.session(1);
  await first.query(`begin; insert into users values (1, 'ann')`);
  await second.query(`begin; insert into users values (2, 'ann')`);
  for (const session of [first, second]) await session.query('commit');
  for (const [at, session] of [first, second].entries()) {
    await session.query(`call pgquorum.await_replicas('all', 120000)`);
    expect(await cluster.query(1 - at, 'select id from users')).toEqual([{ id: 2 - at }]);
  }
});

// This test is the last one, because it takes the place of the Raft member of n3.
test('a peer does not count with stale leases, and ends all waits when it knows that the writer is gone', async () => {
  const generation = 1e9;
  await using waits = waitsWith({ generation });
  await waits.wait('all', signal);
  await cluster.replicators[2]!.stop();
  await cluster.query(2, 'update pgquorum.topology set current_since = null');
  await write();
  const outcome = waits.wait('all', signal).then(() => 'confirmed', String);
  await eventually('n3 is stale', () =>
    waits.problems.join().includes('n3 has not caught up with the leases'),
  );
  await cluster.query(
    2,
    'update pgquorum.topology set current_since = pg_postmaster_start_time(), lease_index = $1',
    [generation],
  );
  expect(await outcome).toContain('node n3 knows that the writer has been replaced');
});
