/**
 * Replication of CRDT fields: SQL clients execute operations, which are replicated through the WAL, whatever happens to
 * the rows meanwhile.
 */
import { expect, test } from '@jest/globals';
import type { ConflictRules } from '#core/tables/conflict-rules.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';

const conflicts: ConflictRules = {
  strategy: 'crdt',
  crdt: { views: 'g-counter', stock: 'pn-counter', title: 'lww-register', tags: 'or-set' },
};

async function openCluster(count: number): Promise<Cluster> {
  const cluster = await startCluster({ count, started: 'nodes' });
  await cluster.create('docs', { conflicts });
  return cluster;
}

const settled = async (cluster: Cluster) => {
  for (let round = 0; round < 2; round += 1) await cluster.edges.applied();
};

const values = async (cluster: Cluster, place: number, key: string) =>
  (await cluster.query<{ crdt: unknown }>(place, `select pgquorum.crdt_get('docs', $1) as crdt`, [key]))[0]!
    .crdt;

const openRecords = (cluster: Cluster, place: number) =>
  cluster.query<{ id: string; key: string; kind: string; loser: string; row: Record<string, string> | null }>(
    place,
    `select id, key, kind, loser_origin || '.' || loser_counter as loser, loser_row as row
      from pgquorum.conflict where state = 'open' order by key, loser_origin, loser_counter`,
  );

const expectAlike = async (cluster: Cluster) => {
  const [first, ...others] = await cluster.states('docs');
  for (const other of others) expect(other).toEqual(first);
};

test('operations on three nodes at once add up, without a conflict', async () => {
  await using cluster = await openCluster(3);
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 3) i`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  for (const place of [0, 1, 2]) {
    await cluster.query(place, `select pgquorum.counter_add('docs', 'k1', 'views', $1)`, [place + 1]);
    await cluster.query(place, `select pgquorum.counter_add('docs', 'k1', 'stock', $1)`, [5 - 4 * place]);
    await cluster.query(place, `select pgquorum.set_add('docs', 'k1', 'tags', $1)`, [`t${place}`]);
    await cluster.query(place, `select pgquorum.set_add('docs', 'k1', 'tags', 'all')`);
    await cluster.query(place, `select pgquorum.register_set('docs', 'k1', 'title', to_jsonb($1::int))`, [
      place,
    ]);
  }
  // One node also writes the row itself. This does not conflict with the operations.
  await cluster.query(1, `update docs set metadata = '{"by":1}' where id = 'k1'`);
  cluster.edges.startAll();
  await settled(cluster);
  for (const place of [0, 1, 2]) {
    expect(await values(cluster, place, 'k1')).toEqual({
      views: 6,
      stock: 3,
      title: 2,
      tags: ['all', 't0', 't1', 't2'],
    });
    expect(await cluster.query(place, `select metadata from docs where id = 'k1'`)).toEqual([
      { metadata: { by: 1 } },
    ]);
    expect(await openRecords(cluster, place)).toEqual([]);
  }
  await expectAlike(cluster);
  await cluster.query(2, `select pgquorum.set_remove('docs', 'k1', 'tags', 'all')`);
  await settled(cluster);
  for (const place of [0, 1, 2])
    expect(await values(cluster, place, 'k1')).toMatchObject({ tags: ['t0', 't1', 't2'] });
  await expectAlike(cluster);
});

test('operations that a reader finds waiting are sent one by one, in the order of their commits', async () => {
  await using cluster = await openCluster(2);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]'), ('b', '[1,2,3]')`);
  const count = (key: string) => cluster.query(0, `select pgquorum.counter_add('docs', $1, 'views')`, [key]);
  for (let time = 0; time < 20; time += 1) for (const key of ['a', 'b']) await count(key);
  await using reading = await SlotReading.start(cluster);
  const readAll = async (): Promise<string[]> => {
    const [end] = await cluster.query<{ at: string }>(
      0,
      `select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as at`,
    );
    await cluster.query(0, 'update pgquorum.heartbeat set at = clock_timestamp()');
    await reading.until('all is read', ({ position }) => position >= BigInt(end!.at));
    return reading.writes.map(({ key }) => key[0]!);
  };
  const waiting = Array.from({ length: 21 }, () => ['a', 'b']).flat();
  expect(await readAll()).toEqual(waiting);
  await count('b');
  expect(await readAll()).toEqual([...waiting, 'b']);
  await reading.stop();
  cluster.edges.startAll();
  await settled(cluster);
  expect([await values(cluster, 1, 'a'), await values(cluster, 1, 'b')]).toMatchObject([
    { views: 20 },
    { views: 21 },
  ]);
  await expectAlike(cluster);
});

test('operations on a row that another node deleted leave a record, and count again once it is restored', async () => {
  await using cluster = await openCluster(3);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]', '{"n":1}'), ('b', '[1,2,3]', '{"n":1}')`);
  await cluster.query(0, `select pgquorum.counter_add('docs', 'a', 'views', 1)`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  await cluster.query(0, `select pgquorum.counter_add('docs', 'a', 'views', 10)`);
  await cluster.query(1, `delete from docs where id = 'a'`);
  // The row is deleted and inserted again. The operation belongs to the old incarnation of the row, so it does not
  // count.
  await cluster.query(0, `select pgquorum.counter_add('docs', 'b', 'views', 10)`);
  await cluster.query(2, `delete from docs where id = 'b'`);
  await cluster.query(2, `insert into docs values ('b', '[3,2,1]')`);
  cluster.edges.startAll();
  await settled(cluster);
  const records = await openRecords(cluster, 0);
  expect(records.map(({ key, kind }) => [key, kind])).toEqual([
    ['a', 'delete-update'],
    ['b', 'delete-update'],
  ]);
  expect(records[0]!.row).toEqual({ id: 'a', embedding: '[1,2,3]', metadata: '{"n": 1}' });
  for (const place of [1, 2]) expect(await openRecords(cluster, place)).toEqual(records);
  for (const place of [0, 1, 2]) {
    expect(await values(cluster, place, 'a')).toBeNull();
    expect(await values(cluster, place, 'b')).toMatchObject({ views: 0 });
  }
  await expectAlike(cluster);
  const client = await cluster.session(2);
  await client.query('begin');
  await client.query(`set local pgquorum.revive = 'on'`);
  await client.query(`insert into docs values ('a', '[1,2,3]', '{"n":1}')`);
  await client.query('commit');
  await settled(cluster);
  for (const place of [0, 1, 2]) {
    expect(await values(cluster, place, 'a')).toMatchObject({ views: 11 });
    expect((await openRecords(cluster, place)).map(({ key }) => key)).toEqual(['b']);
  }
  await expectAlike(cluster);
});

test('a plain update keeps the fields, in the transaction of an operation and beside it', async () => {
  await using cluster = await openCluster(2);
  cluster.edges.startAll();
  const client = await cluster.session(0);
  await client.query(`insert into docs values ('a', '[1,2,3]')`);
  await client.query('begin');
  await client.query(`select pgquorum.counter_add('docs', 'a', 'stock', 3)`);
  await client.query(`update docs set metadata = '{"n":1}' where id = 'a'`);
  await client.query(`select pgquorum.counter_add('docs', 'a', 'stock', -1)`);
  await client.query('commit');
  await client.query(`update docs set embedding = '[9,9,9]' where id = 'a'`);
  await settled(cluster);
  for (const place of [0, 1]) {
    expect(await values(cluster, place, 'a')).toMatchObject({ stock: 2 });
    expect(await cluster.query(place, `select embedding::text, metadata from docs`)).toEqual([
      { embedding: '[9,9,9]', metadata: { n: 1 } },
    ]);
  }
  await expectAlike(cluster);
});

test('many clients operate on all nodes, with writes, deletes and inserts between, and all nodes agree', async () => {
  await using cluster = await openCluster(3);
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(0, 9) i`);
  cluster.edges.startAll();
  await settled(cluster);
  let counted = 0;
  await Promise.all(
    [0, 1, 2].flatMap((place) =>
      [0, 1].map(async (worker) => {
        for (let at = 0; at < 60; at += 1) {
          const key = `k${(at * 7 + worker) % 10}`;
          if (key !== 'k9' && at % 13 === 5) {
            await cluster.query(place, `delete from docs where id = $1`, [key]);
            await cluster.query(place, `insert into docs values ($1, '[1,2,3]') on conflict do nothing`, [
              key,
            ]);
          } else if (at % 5 === 2)
            await cluster.query(
              place,
              `update docs set metadata = jsonb_build_object('at', $2::int) where id = $1`,
              [key, at],
            );
          else
            try {
              await cluster.query(place, `select pgquorum.counter_add('docs', $1, 'stock', 1)`, [key]);
              if (key === 'k9') counted += 1;
            } catch (cause) {
              if (!/no row|does not exist|not found/.test((cause as Error).message)) throw cause;
            }
        }
      }),
    ),
  );
  await settled(cluster);
  // The record of a lost operation has the row as it was when the node found the loss, and what that row had seen. Both
  // may differ between nodes (model/versioning/merge.ts).
  const [firstState, ...further] = (await cluster.states('docs')).map((lines) =>
    lines.filter((line) => !line.startsWith('conflict ')),
  );
  expect(firstState!.length).toBeGreaterThan(10);
  for (const another of further) expect(another).toEqual(firstState);
  const [first, ...others] = await Promise.all([0, 1, 2].map((place) => openRecords(cluster, place)));
  const named = (records: typeof first) => records!.map(({ key, loser }) => [key, loser]);
  for (const other of others) expect(named(other)).toEqual(named(first));
  for (const place of [0, 1, 2]) expect(await values(cluster, place, 'k9')).toMatchObject({ stock: counted });
  expect(counted).toBeGreaterThan(10);
});

test('an operation that a dropped repeat of a request had seen is superseded on all nodes in any order', async () => {
  await using cluster = await openCluster(3);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  cluster.edges.startAll();
  await settled(cluster);
  await cluster.edges.stop();
  const retry = async (place: number) => {
    const client = await cluster.session(place);
    await client.query(
      `begin; set local pgquorum.request = '0190b2a4-0000-7000-8000-00000000beef';
        update docs set metadata = '{"by":"request"}' where id = 'k'; commit`,
    );
  };
  const later = () => cluster.query(0, 'select pg_sleep(0.01)');
  // Two attempts of one request. The attempt on n2 has seen the increment. The attempt on n1 has the greater version,
  // and has not seen the increment.
  await cluster.query(1, `select pgquorum.counter_add('docs', 'k', 'views', 1)`);
  await retry(1);
  await later();
  await retry(0);
  await later();
  await cluster.query(2, `delete from docs where id = 'k'`);
  // n1 receives the attempt of n2 and discards it. Only then does n1 receive the delete that undoes the increment.
  cluster.edges.start(1, 0);
  await cluster.edges.applied();
  cluster.edges.start(2, 0);
  await cluster.edges.applied();
  await cluster.edges.stop();
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  for (const place of [0, 1, 2])
    expect((await openRecords(cluster, place)).map(({ kind, row }) => [kind, row?.metadata])).toEqual([
      ['delete-update', '{"by": "request"}'],
    ]);
});
