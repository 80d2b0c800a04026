/**
 * Forced row-level security hides rows from the owner of the table, and pgquorum reads as the owner. Hidden rows must
 * never be treated as deleted.
 */
import { expect, test } from '@jest/globals';
import { listCollections } from '#core/tables/catalog.pg.ts';
import { eventually } from '#testing/wait.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const hide = (cluster: Cluster, place: number) =>
  cluster.query(place, 'alter table docs enable row level security, force row level security');

const rows = (cluster: Cluster, place: number) =>
  cluster.query<{ id: string; by: string | null }>(
    place,
    `select id, metadata ->> 'by' as by from docs order by id`,
  );

test('a write of a row that its owner can not see is refused, not told to the others as a deletion', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]'), ('b', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  await hide(cluster, 0);
  // A superuser can read and write all rows.
  for (const statement of [
    `update docs set metadata = '{"by":1}' where id = 'a'`,
    `update docs set metadata = '{"by":1}'`,
    `update docs set id = 'd' where id = 'a'`,
    `insert into docs values ('c', '[1,2,3]')`,
    `insert into docs values ('c', '[1,2,3]'), ('d', '[1,2,3]')`,
    `insert into docs values ('a', '[1,2,3]') on conflict (id) do update set metadata = '{"by":1}'`,
    'truncate docs',
  ])
    await expect(cluster.asSuper(0, statement)).rejects.toThrow(/row-level security hides rows/);
  await cluster.asSuper(0, `delete from docs where id = 'b'`);
  await cluster.query(0, 'create policy all_of_it on docs using (true) with check (true)');
  await cluster.asSuper(0, `update docs set id = 'e', metadata = '{"by":2}' where id = 'a'`);
  await cluster.edges.caughtUp();
  for (const place of [0, 1]) expect(await rows(cluster, place)).toEqual([{ id: 'e', by: '2' }]);
});

test('a row that apply can not see pauses its collection, and is not stamped as deleted', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  // Neither write has seen the other.
  await cluster.query(1, `update docs set metadata = '{"by":1}'`);
  await cluster.query(0, `update docs set metadata = '{"by":0}'`);
  await hide(cluster, 1);
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  expect(await cluster.query(1, 'select collection, code, reason from pgquorum.pause')).toEqual([
    { collection: 'docs', code: 'schema_drift', reason: expect.stringContaining('row-level security') },
  ]);
  expect(await cluster.query(1, 'select origin, deleted from pgquorum.version_docs')).toEqual([
    { origin: 2, deleted: false },
  ]);
  await cluster.query(1, 'alter table docs no force row level security');
  await eventually(
    'the collection goes on',
    async () => (await cluster.query(1, 'select from pgquorum.pause')).length === 0,
  );
  await cluster.edges.caughtUp();
  for (const place of [0, 1]) expect(await rows(cluster, place)).toEqual([{ id: 'a', by: '0' }]);
});

test('a schema that our role may not use any more keeps no other collection from being replicated', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  for (const place of [0, 1]) {
    await cluster.asSuper(place, 'create schema closed; grant usage, create on schema closed to pgquorum');
    await cluster.query(place, 'create table closed.notes (id text primary key, v vector(3))');
  }
  cluster.edges.startAll();
  await attachAll(cluster, 'notes', { table: 'closed.notes' });
  await cluster.edges.stop();
  await cluster.asSuper(0, 'revoke usage on schema closed from pgquorum');
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await eventually('the row is there', async () => (await rows(cluster, 1)).length === 1);
  const client = await cluster.session(0);
  expect((await listCollections(client)).map(({ table }) => table.collection).toSorted()).toEqual([
    'docs',
    'notes',
  ]);
});
