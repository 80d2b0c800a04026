/** Purges tombstones on real nodes, and then delivers old changes again. */
import { expect, test } from '@jest/globals';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction } from '#core/replication/apply/transaction/transaction.pg.ts';
import type { ChangeLogReader } from '#core/changelog/port.ts';
import { isDataChange, type DataChange } from '#core/model/changes/change.ts';
import { readCollection } from '#core/collections/catalog.pg.ts';
import {
  readCommittedCounter,
  deleteTombstones,
  raiseHorizon,
} from '#core/replication/purging/horizon.pg.ts';
import { initTestCluster, openWal, type TestCluster } from '#testing/cluster.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Clock } from '#core/model/clocks/clock.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { decodeToken, encodeToken, type TokenWrite } from '#core/replica/token.ts';
import { startGateway } from '../support/gateway-fixture.ts';

const signal = new AbortController().signal;

/** Records all changes that the edges deliver, so that they can be delivered again. */
function replicateAndKeep(cluster: TestCluster): DataChange[] {
  const kept: DataChange[] = [];
  for (const origin of cluster.nodes)
    for (const target of cluster.nodes) {
      if (origin === target) continue;
      cluster.edge(cluster.nodes.indexOf(origin), cluster.nodes.indexOf(target), {
        openReader: (start): Promise<ChangeLogReader> => {
          const wal = openWal(origin, start);
          return Promise.resolve({
            origin: wal.origin,
            confirm: (stream, position) => wal.confirm(stream, position),
            positions: () => wal.positions(),
            close: () => wal.close(),
            async *read(options) {
              for await (const batch of wal.read(options)) {
                kept.push(...batch.changes.filter(isDataChange));
                yield batch;
              }
            },
          });
        },
      });
    }
  return kept;
}

async function applyAgain(cluster: TestCluster, place: number, changes: readonly DataChange[]) {
  const session = await ApplySession.open({
    node: cluster.nodes[place]!.address,
    application: 'late',
    originName: `pgquorum_${cluster.cluster}_late`,
  });
  try {
    return await applyTransaction(session, { changes, progress: null, lockTimeoutMs: 5000 });
  } finally {
    await session.close();
  }
}

const shardOf = async (cluster: TestCluster, key: string): Promise<ShardNumber> =>
  (
    await cluster.query<{ shard: ShardNumber }>(0, 'select (pgquorum.key_hash($1) % 8)::int as shard', [key])
  )[0]!.shard;

/** The counters up to which every node has written. */
async function written(cluster: TestCluster): Promise<Clock> {
  const counters = await Promise.all(
    cluster.nodes.map(async (_, place) => readCommittedCounter(await cluster.client(place), signal)),
  );
  return Object.fromEntries(cluster.nodes.map((node, place) => [node.number, counters[place]!]));
}

/** Purges as described in horizon.pg.ts. Each node must have merged everything in the clock. */
async function purge(cluster: TestCluster, key: string, upTo?: Clock): Promise<number[]> {
  const clients = await Promise.all(cluster.nodes.map((_, place) => cluster.client(place)));
  const { table } = (await readCollection(clients[0]!, 'docs'))!;
  const shard = await shardOf(cluster, key);
  const clock = upTo ?? (await written(cluster));
  for (const client of clients) await raiseHorizon(client, { table, shard }, clock);
  const deleted: number[] = [];
  for (const client of clients)
    deleted.push(await deleteTombstones(client, { table, shard, clock, limit: 100 }));
  return deleted;
}

const rows = (cluster: TestCluster, place: number) =>
  cluster.query(place, 'select id, metadata from docs order by id');
const records = (cluster: TestCluster, place: number) =>
  cluster.query<{ id: string; kind: string; state: string; metadata: string }>(
    place,
    `select id, kind, state, loser_row ->> 'metadata' as metadata from pgquorum.conflict order by loser_hlc`,
  );

test('a purged row that arrives again stays deleted, in a record on every node that can be restored', async () => {
  await using cluster = await initTestCluster({ count: 2, collections: ['docs'] });
  const kept = replicateAndKeep(cluster);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]', '{"n":1}')`);
  await cluster.caughtUp();
  await cluster.query(1, `update docs set metadata = '{"n":2}' where id = 'k'`);
  await cluster.caughtUp();
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.caughtUp();
  expect(await purge(cluster, 'k')).toEqual([1, 1]);
  const late = kept.splice(0).filter((change) => change.kind === 'write');
  expect(late.map((change) => change.version.deleted)).toEqual([false, false, true]);

  for (let again = 0; again < 2; again += 1) await applyAgain(cluster, 1, late);
  await cluster.caughtUp();
  for (const place of [0, 1]) {
    expect(await rows(cluster, place)).toEqual([]);
    expect(await records(cluster, place)).toMatchObject([
      { kind: 'returned', state: 'superseded', metadata: '{"n": 1}' },
      { kind: 'returned', state: 'superseded', metadata: '{"n": 2}' },
    ]);
  }
  // The key was written again. Its new version has not seen the old one, but the old one must still not count as a
  // concurrent write.
  await cluster.query(1, `insert into docs values ('k', '[4,5,6]', '{"n":3}')`);
  await cluster.caughtUp();
  for (const place of [0, 1]) await applyAgain(cluster, place, late);
  await cluster.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  expect(await rows(cluster, 0)).toEqual([{ id: 'k', metadata: { n: 3 } }]);

  await using gateway = await startGateway({ nodes: cluster.servers, cluster: cluster.cluster });
  const [, lost] = await records(cluster, 0);
  const restored = await gateway.send('POST', `/v1/conflicts/${lost!.id}/restore`);
  expect(restored).toMatchObject({ status: 200 });
  await cluster.caughtUp();
  for (const place of [0, 1]) expect(await rows(cluster, place)).toEqual([{ id: 'k', metadata: { n: 2 } }]);
});

test('a purged row can be restored where its key is absent, and counts as a new write everywhere', async () => {
  await using cluster = await initTestCluster({ count: 2, collections: ['docs'] });
  const kept = replicateAndKeep(cluster);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]', '{"n":1}')`);
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.caughtUp();
  await purge(cluster, 'k');
  await applyAgain(cluster, 1, kept.splice(0));
  await cluster.caughtUp();
  const [lost] = await records(cluster, 0);
  await using gateway = await startGateway({ nodes: cluster.servers, cluster: cluster.cluster });
  const restored = await gateway.send('POST', `/v1/conflicts/${lost!.id}/restore`);
  expect(restored).toMatchObject({ status: 200, body: { replaced: null } });
  await cluster.caughtUp();
  for (const place of [0, 1]) {
    expect(await rows(cluster, place)).toEqual([{ id: 'k', metadata: { n: 1 } }]);
    expect(await records(cluster, place)).toMatchObject([{ kind: 'returned', state: 'restored' }]);
  }
});

test('a write of a node that has deleted a tombstone is no conflict where that still stands', async () => {
  await using cluster = await initTestCluster({ count: 2, collections: ['docs'] });
  cluster.replicate();
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.caughtUp();
  const clients = await Promise.all([0, 1].map((place) => cluster.client(place)));
  const { table } = (await readCollection(clients[0]!, 'docs'))!;
  const shard = await shardOf(cluster, 'k');
  const clock: Clock = { 1: await readCommittedCounter(clients[0]!, signal) };
  await expect(deleteTombstones(clients[0]!, { table, shard, clock, limit: 1 })).rejects.toMatchObject({
    code: 'invariant_broken',
  });
  for (const client of clients) await raiseHorizon(client, { table, shard }, clock);
  expect(await deleteTombstones(clients[0]!, { table, shard, clock, limit: 100 })).toBe(1);
  await cluster.query(0, `insert into docs values ('k', '[4,5,6]')`);
  await cluster.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  for (const place of [0, 1]) expect(await records(cluster, place)).toEqual([]);
});

test('an insert does not undo a purged deletion, even if another node had brought the row back', async () => {
  await using cluster = await initTestCluster({ count: 2 });
  await cluster.create('docs', { conflicts: { strategy: 'crdt', crdt: { n: 'pn-counter' } } });
  cluster.replicate();
  const both = `insert into docs values ('k', '[1,2,3]'), ('l', '[1,2,3]')`;
  // Written on the other node, because every write has seen all earlier counters of its own node.
  await cluster.query(1, both);
  for (const key of ['k', 'l'])
    await cluster.query(1, `select pgquorum.counter_add('docs', $1, 'n', 5)`, [key]);
  await cluster.query(1, 'delete from docs');
  await cluster.applied();
  const deleted = await written(cluster);
  await cluster.stopEdges();
  // Restores the deleted rows in the same way as the API does.
  await (await cluster.client(1)).query(`begin; set local pgquorum.revive = 'on'; ${both}; commit`);
  for (const key of ['k', 'l']) expect(await purge(cluster, key, deleted)).toEqual([1, 0]);

  // Tests the fast path for a single key, and the path for several keys at once.
  await cluster.query(0, `insert into docs values ('k', '[4,5,6]')`);
  await cluster.query(0, `insert into docs values ('l', '[4,5,6]'), ('m', '[4,5,6]')`);
  for (const key of ['k', 'l'])
    await cluster.query(0, `select pgquorum.counter_add('docs', $1, 'n', 1)`, [key]);
  cluster.replicate();
  await cluster.applied();
  for (const place of [0, 1])
    expect(
      await cluster.query(place, `select id, pgquorum.crdt_get('docs', id) as fields from docs order by id`),
    ).toEqual([
      { id: 'k', fields: { n: 1 } },
      { id: 'l', fields: { n: 1 } },
      { id: 'm', fields: { n: 0 } },
    ]);
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
});

test('who asks to see a write of a key that was deleted and purged since is answered', async () => {
  await using cluster = await initTestCluster({ count: 2, collections: ['docs'] });
  cluster.replicate();
  await using gateway = await startGateway({ nodes: cluster.servers, cluster: cluster.cluster });
  const vectors = '/v1/collections/docs/vectors';
  const answers = [
    await gateway.send('POST', vectors, { body: { vectors: [{ id: 'k', embedding: [1, 2, 3] }] } }),
    await gateway.send('DELETE', `${vectors}/k`),
  ];
  const tokens = answers.map(({ body }) => (body as { token: string }).token);
  await cluster.caughtUp();
  expect(await purge(cluster, 'k')).toEqual([1, 1]);
  const statuses = () =>
    Promise.all(
      tokens.flatMap((token) =>
        ['one', 'quorum'].map(async (level) => {
          const query = `timeoutMs=2000&consistency=${level}&token=${token}`;
          return (await gateway.send('GET', `${vectors}/k?${query}`)).status;
        }),
      ),
    );
  expect(await statuses()).toEqual([404, 404, 404, 404]);
  // Written on the node that did not write before, so that its version has not seen the earlier write.
  const [{ dot }] = decodeToken(tokens[1]).writes as [TokenWrite];
  await cluster.query(
    dot.origin === cluster.nodes[0]!.number ? 1 : 0,
    `insert into docs values ('k', '[1,2,3]')`,
  );
  await cluster.caughtUp();
  expect(await statuses()).toEqual([200, 200, 200, 200]);
  const later = encodeToken({
    collection: 'docs',
    writes: [{ id: 'k', dot: { ...dot, counter: dot.counter + 1000 } }],
    positions: [],
  });
  expect((await gateway.send('GET', `${vectors}/k?timeoutMs=300&token=${later}`)).status).toBe(504);
});

test('a counter is told once every transaction that drew one up to it has ended', async () => {
  await using cluster = await initTestCluster({ count: 1, collections: ['docs'] });
  const [asking, writing] = [await cluster.client(0), await cluster.client(0)];
  const before = await readCommittedCounter(asking, signal);
  await writing.query(`begin; insert into docs values ('k', '[1,2,3]')`);
  let reported: number | null = null;
  const asked = readCommittedCounter(asking, signal).then((counter) => (reported = counter));
  const isAsking = async () =>
    (
      await cluster.query(
        0,
        `select from pg_stat_activity where pid = $1 and query like '%virtualtransaction%'`,
        [(asking as unknown as { processID: number }).processID],
      )
    ).length > 0;
  await eventually('it looks for open transactions', isAsking);
  expect(reported).toBe(null);
  await writing.query('commit');
  expect(await asked).toBeGreaterThan(before);
});
