/** Checks what nodes have after they received each other's writes. */
import { expect, test } from '@jest/globals';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const conflicts = (cluster: Cluster, place: number) =>
  cluster.query<{
    key: string;
    kind: string;
    state: string;
    loser: string;
    row: Record<string, string> | null;
  }>(
    place,
    `select key, kind, state, loser_origin || '.' || loser_counter as loser, loser_row as row
      from pgquorum.conflict order by key, loser_origin, loser_counter`,
  );

const expectAlike = async (cluster: Cluster, collection = 'docs') => {
  const [first, ...others] = await cluster.states(collection);
  for (const other of others) expect(other).toEqual(first);
  return first!;
};

/**
 * Waits until no more changes are on their way. Two passes are needed, because an edge may publish something when it
 * applies a change.
 */
const settled = async (cluster: Cluster) => {
  for (let round = 0; round < 2; round += 1) await cluster.edges.caughtUp();
};

test('concurrent writes on three nodes have one winner everywhere, and every node records each loser', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs select 'k' || i, '[0,0,0]' from generate_series(1, 4) i`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  for (const place of [0, 1, 2])
    await cluster.query(place, `update docs set metadata = '{"by":${place + 1}}' where id = 'k1'`); // two updates
  for (const place of [0, 1, 2])
    await cluster.query(place, `insert into docs values ('new', '[1,1,1]', '{"by":${place + 1}}')`); // two inserts
  await cluster.query(0, `update docs set metadata = '{"by":1}' where id = 'k2'`);
  await cluster.query(1, `delete from docs where id = 'k2'`); // the delete is later
  await cluster.query(1, `delete from docs where id = 'k3'`);
  await cluster.query(0, 'select pg_sleep(0.01)'); // within the same millisecond, the greater node number would win
  await cluster.query(0, `update docs set metadata = '{"by":1}' where id = 'k3'`); // the update is later
  for (const place of [0, 1]) await cluster.query(place, `delete from docs where id = 'k4'`);
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  expect(await cluster.query(2, `select id, metadata ->> 'by' as by from docs order by id`)).toEqual([
    { id: 'k1', by: '3' },
    { id: 'k3', by: '1' },
    { id: 'new', by: '3' },
  ]);
  const [first, ...others] = await Promise.all([0, 1, 2].map((place) => conflicts(cluster, place)));
  const open = first!.filter((record) => record.state === 'open');
  expect(open.map(({ key, kind, row }) => [key, kind, row?.metadata ?? null])).toEqual([
    ['k1', 'update-update', '{"by": 1}'],
    ['k1', 'update-update', '{"by": 2}'],
    ['k2', 'delete-update', '{"by": 1}'],
    ['k3', 'update-delete', null],
    ['k4', 'delete-delete', null],
    ['new', 'insert-insert', '{"by": 1}'],
    ['new', 'insert-insert', '{"by": 2}'],
  ]);
  expect(open[0]!.row).toEqual({ id: 'k1', embedding: '[0,0,0]', metadata: '{"by": 1}' });
  for (const other of others) expect(other.filter((record) => record.state === 'open')).toEqual(open);
  // A write that has seen the winner supersedes the losers on all nodes.
  await cluster.query(1, `update docs set metadata = '{"by":"resolver"}' where id = 'k1'`);
  await settled(cluster);
  for (const place of [0, 1, 2])
    expect(
      (await conflicts(cluster, place)).filter((record) => record.key === 'k1').map((record) => record.state),
    ).toEqual(['superseded', 'superseded']);
  await expectAlike(cluster);
});

test('equal times are decided by the number of the node, alike on both', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  for (const place of [0, 1]) {
    await cluster.query(
      place,
      `begin; insert into docs values ('k', '[1,2,3]', '{"by":${place + 1}}');
        update pgquorum.version_docs set hlc = 117000000000000000; commit`,
    );
  }
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  expect(await cluster.query(0, `select metadata ->> 'by' as by from docs`)).toEqual([{ by: '2' }]);
});

test('with one writer, whatever it does, there is never a conflict record', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll({ lanes: 3, batchSize: 20 });
  for (let n = 0; n < 160; n += 1) {
    const key = `k${(n * 11) % 17}`;
    if (n % 7 === 3) await cluster.query(0, 'delete from docs where id = $1', [key]);
    else if (n % 31 === 5)
      await cluster
        .query(
          0,
          `update docs set id = id || 'm'
        where id = $1`,
          [key],
        )
        .catch(() => undefined); // the new key may already exist
    else if (n % 97 === 50) await cluster.query(0, 'truncate docs');
    else
      await cluster.query(
        0,
        `insert into docs values ($1, '[1,2,3]', $2) on conflict (id) do update set metadata = excluded.metadata`,
        [key, JSON.stringify({ n })],
      );
    if (n === 80) {
      await cluster.edges.stop();
      cluster.edges.startAll({ lanes: 2 });
    }
  }
  await settled(cluster);
  await expectAlike(cluster);
  for (const place of [0, 1, 2]) expect(await conflicts(cluster, place)).toEqual([]);
});

test('a single writer that moves from node to node leaves none either', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  for (let n = 0; n < 12; n += 1) {
    await cluster.query(
      n % 2,
      `insert into docs values ('k', '[1,2,3]', $1) on conflict (id) do update set metadata = excluded.metadata`,
      [JSON.stringify({ n })],
    );
    await cluster.edges.caughtUp();
  }
  const lines = await expectAlike(cluster);
  expect(lines).toHaveLength(2);
  for (const place of [0, 1]) expect(await conflicts(cluster, place)).toEqual([]);
});

test('requests are remembered on every replica, and a repeat on another node is no conflict', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const request = '0190b2a4-0000-8000-8000-00000000abcd';
  for (const place of [0, 1]) {
    const client = await cluster.session(place);
    await client.query(
      `set pgquorum.request = '${request}'; insert into docs values ('k', '[1,2,3]', '{"n":1}')`,
    );
  }
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  for (const place of [0, 1]) {
    expect(await conflicts(cluster, place)).toEqual([]);
    expect(
      await cluster.query(place, `select origin from pgquorum.request where request = $1 order by origin`, [
        request,
      ]),
    ).toEqual([{ origin: 1 }, { origin: 2 }]);
  }

  // The first try of a patch has the value of an earlier write, which the second try lacks.
  await cluster.edges.stop();
  await cluster.query(0, `update docs set embedding = '[4,5,6]'`);
  for (const place of [0, 1]) {
    const client = await cluster.session(place);
    await client.query(
      `set pgquorum.request = '${request.replace('abcd', 'abce')}'; update docs set metadata = '{"n":2}';
       select pg_sleep(0.01)`,
    );
  }
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  for (const place of [0, 1])
    expect((await conflicts(cluster, place)).filter(({ kind }) => kind === 'replaced')).toMatchObject([
      { state: 'superseded', row: { embedding: '[4,5,6]' } },
    ]);
});
