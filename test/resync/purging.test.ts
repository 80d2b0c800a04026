/** Purges tombstones on real nodes, and then delivers old changes again. */
import { expect, test } from '@jest/globals';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction } from '#core/replication/apply/transaction/transaction.pg.ts';
import type { ChangeLogReader } from '#core/changelog/port.ts';
import { isDataChange, type DataChange } from '#core/model/changes/change.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import {
  readCommittedCounter,
  deleteTombstones,
  raiseHorizon,
} from '#core/replication/purging/horizon.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Clock } from '#core/model/clocks/clock.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { decodeToken, encodeToken, type TokenWrite } from '#core/quorum/replica/token.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { openWal } from '../harness/edges.ts';

const signal = new AbortController().signal;

/** Records all changes that the edges deliver, so that they can be delivered again. */
function replicateAndKeep(cluster: Cluster): DataChange[] {
  const kept: DataChange[] = [];
  for (const origin of cluster.numbered)
    for (const target of cluster.numbered) {
      if (origin === target) continue;
      cluster.edges.start(cluster.numbered.indexOf(origin), cluster.numbered.indexOf(target), {
        openReader: (start): Promise<ChangeLogReader> => {
          const wal = openWal(origin, start);
          return Promise.resolve({
            origin: wal.origin,
            confirm: (position) => wal.confirm(position),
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

async function applyAgain(cluster: Cluster, place: number, changes: readonly DataChange[]) {
  const session = await ApplySession.open({
    node: cluster.numbered[place]!.address,
    application: 'late',
    originName: `pgquorum_${cluster.name}_late`,
  });
  try {
    return await applyTransaction(session, {
      kind: 'log',
      changes,
      progress: null,
      flushedLater: false,
      lockTimeoutMs: 5000,
    });
  } finally {
    await session.close();
  }
}

const shardOf = async (cluster: Cluster, key: string): Promise<ShardNumber> =>
  (
    await cluster.query<{ shard: ShardNumber }>(0, 'select (pgquorum.key_hash($1) % 8)::int as shard', [key])
  )[0]!.shard;

/** The counters up to which every node has written. */
async function written(cluster: Cluster): Promise<Clock> {
  const counters = await Promise.all(
    cluster.numbered.map(async (_, place) => readCommittedCounter(await cluster.session(place), signal)),
  );
  return Object.fromEntries(cluster.numbered.map((node, place) => [node.number, counters[place]!]));
}

/** Purges as described in horizon.pg.ts. Each node must have merged everything in the clock. */
async function purge(cluster: Cluster, key: string, upTo?: Clock): Promise<number[]> {
  const clients = await Promise.all(cluster.numbered.map((_, place) => cluster.session(place)));
  const { table } = (await readCollection(clients[0]!, 'docs'))!;
  const shard = await shardOf(cluster, key);
  const clock = upTo ?? (await written(cluster));
  for (const client of clients) await raiseHorizon(client, { table, shard }, clock);
  const deleted: number[] = [];
  for (const client of clients)
    deleted.push(await deleteTombstones(client, { table, shard, clock, limit: 100 }));
  return deleted;
}

const rows = (cluster: Cluster, place: number) =>
  cluster.query(place, 'select id, metadata from docs order by id');
const records = (cluster: Cluster, place: number) =>
  cluster.query<{ id: string; kind: string; state: string; metadata: string }>(
    place,
    `select id, kind, state, loser_row ->> 'metadata' as metadata from pgquorum.conflict order by loser_hlc`,
  );

test('a purged row that arrives again stays deleted, in a record on every node that can be restored', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const kept = replicateAndKeep(cluster);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]', '{"n":1}')`);
  await cluster.edges.caughtUp();
  await cluster.query(1, `update docs set metadata = '{"n":2}' where id = 'k'`);
  await cluster.edges.caughtUp();
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.edges.caughtUp();
  expect(await purge(cluster, 'k')).toEqual([1, 1]);
  const late = kept.splice(0).filter((change) => change.kind === 'write');
  expect(late.map((change) => change.version.deleted)).toEqual([false, false, true]);

  for (let again = 0; again < 2; again += 1) await applyAgain(cluster, 1, late);
  await cluster.edges.caughtUp();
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
  await cluster.edges.caughtUp();
  for (const place of [0, 1]) await applyAgain(cluster, place, late);
  await cluster.edges.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  expect(await rows(cluster, 0)).toEqual([{ id: 'k', metadata: { n: 3 } }]);

  await using gateway = await cluster.startGateway();
  const [, lost] = await records(cluster, 0);
  const restored = await gateway.send('POST', `/v1/conflicts/${lost!.id}/restore`);
  expect(restored).toMatchObject({ status: 200 });
  await cluster.edges.caughtUp();
  for (const place of [0, 1]) expect(await rows(cluster, place)).toEqual([{ id: 'k', metadata: { n: 2 } }]);
});

test('a purged row can be restored where its key is absent, and counts as a new write everywhere', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const kept = replicateAndKeep(cluster);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]', '{"n":1}')`);
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.edges.caughtUp();
  await purge(cluster, 'k');
  await applyAgain(cluster, 1, kept.splice(0));
  await cluster.edges.caughtUp();
  const [lost] = await records(cluster, 0);
  await using gateway = await cluster.startGateway();
  const restored = await gateway.send('POST', `/v1/conflicts/${lost!.id}/restore`);
  expect(restored).toMatchObject({ status: 200, body: { replaced: null } });
  await cluster.edges.caughtUp();
  for (const place of [0, 1]) {
    expect(await rows(cluster, place)).toEqual([{ id: 'k', metadata: { n: 1 } }]);
    expect(await records(cluster, place)).toMatchObject([{ kind: 'returned', state: 'restored' }]);
  }
});

test('a write of a node that has deleted a tombstone is no conflict where that still stands', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.query(0, `delete from docs where id = 'k'`);
  await cluster.edges.caughtUp();
  const clients = await Promise.all([0, 1].map((place) => cluster.session(place)));
  const { table } = (await readCollection(clients[0]!, 'docs'))!;
  const shard = await shardOf(cluster, 'k');
  const clock: Clock = { 1: await readCommittedCounter(clients[0]!, signal) };
  await expect(deleteTombstones(clients[0]!, { table, shard, clock, limit: 1 })).rejects.toMatchObject({
    code: 'invariant_broken',
  });
  for (const client of clients) await raiseHorizon(client, { table, shard }, clock);
  expect(await deleteTombstones(clients[0]!, { table, shard, clock, limit: 100 })).toBe(1);
  await cluster.query(0, `insert into docs values ('k', '[4,5,6]')`);
  await cluster.edges.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  for (const place of [0, 1]) expect(await records(cluster, place)).toEqual([]);
});

test('an insert does not undo a purged deletion, even if another node had brought the row back', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { conflicts: { strategy: 'crdt', crdt: { n: 'pn-counter' } } });
  cluster.edges.startAll();
  const both = `insert into docs values ('k', '[1,2,3]'), ('l', '[1,2,3]')`;
  // Written on the other node, because every write has seen all earlier counters of its own node.
  await cluster.query(1, both);
  for (const key of ['k', 'l'])
    await cluster.query(1, `select pgquorum.counter_add('docs', $1, 'n', 5)`, [key]);
  await cluster.query(1, 'delete from docs');
  await cluster.edges.applied();
  const deleted = await written(cluster);
  await cluster.edges.stop();
  // Restores the deleted rows in the same way as the API does.
  await (await cluster.session(1)).query(`begin; set local pgquorum.revive = 'on'; ${both}; commit`);
  for (const key of ['k', 'l']) expect(await purge(cluster, key, deleted)).toEqual([1, 0]);

  // Tests the fast path for a single key, and the path for several keys at once.
  await cluster.query(0, `insert into docs values ('k', '[4,5,6]')`);
  await cluster.query(0, `insert into docs values ('l', '[4,5,6]'), ('m', '[4,5,6]')`);
  for (const key of ['k', 'l'])
    await cluster.query(0, `select pgquorum.counter_add('docs', $1, 'n', 1)`, [key]);
  cluster.edges.startAll();
  await cluster.edges.applied();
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
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await using gateway = await cluster.startGateway({ PGQUORUM_CONSISTENCY_LEVEL: 'one' });
  const vectors = '/v1/collections/docs/vectors';
  const answers = [
    await gateway.send('POST', vectors, { body: { vectors: [{ id: 'k', embedding: [1, 2, 3] }] } }),
    await gateway.send('DELETE', `${vectors}/k`),
  ];
  const tokens = answers.map(({ body }) => (body as { token: string }).token);
  await cluster.edges.caughtUp();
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
    dot.origin === cluster.numbered[0]!.number ? 1 : 0,
    `insert into docs values ('k', '[1,2,3]')`,
  );
  await cluster.edges.caughtUp();
  expect(await statuses()).toEqual([200, 200, 200, 200]);
  const later = encodeToken({
    collection: 'docs',
    writes: [{ id: 'k', dot: { ...dot, counter: dot.counter + 1000 } }],
    positions: [],
  });
  expect((await gateway.send('GET', `${vectors}/k?timeoutMs=300&token=${later}`)).status).toBe(504);
});

test('a counter is told once every transaction that drew one up to it has ended', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  const asking = await cluster.session(0);
  const writing = await cluster.session(0);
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

test('a purged tombstone with a time in the future raises the time of no other key', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const kept = replicateAndKeep(cluster);
  const inYears = (years: number) => `pgquorum.now_hlc() + (${years} * 31536000000 << 16)`;
  await cluster.query(
    0,
    `select set_config('pgquorum.least_hlc', (${inYears(2)})::text, true);
     insert into docs (id) values ('ahead'); delete from docs`,
  );
  await cluster.edges.caughtUp();
  await purge(cluster, 'ahead');
  await applyAgain(cluster, 1, kept.splice(0));
  await cluster.query(1, `insert into docs (id) values ('ahead'), ('other')`);
  await cluster.edges.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  expect(
    await cluster.query(0, `select id, deleted from pgquorum.version_docs where hlc > ${inYears(1)}`),
  ).toEqual([{ id: 'ahead', deleted: false }]);
});
