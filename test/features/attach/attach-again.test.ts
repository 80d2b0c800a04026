/**
 * Attached tables that someone drops, renames or replaces. This must be noticed, and one call must attach them again.
 */
import { expect, test } from '@jest/globals';
import { detachCollection } from '#features/attach/table/detach.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf } from './attaching.ts';
import { runVerify } from '../../verify/run-verify.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';

test('a table that replaced an attached one is not mistaken for it; after a new attach it is replicated', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.everywhere('create table papers (id bigint primary key, title text)');
  cluster.edges.startAll();
  await attachAll(cluster, 'papers', { table: 'public.papers' });
  await cluster.query(0, `insert into papers values (1, 'one')`);
  await cluster.edges.caughtUp();
  await cluster.everywhere(
    `begin; create table renewed (like papers including all); insert into renewed select * from papers;
     alter table papers rename to earlier; alter table renewed rename to papers; commit`,
  );
  await cluster.query(0, `insert into papers values (2, 'two')`);
  // No node has the old table, so the collection starts again with the rows of the new tables.
  await expect(attach(cluster, 'papers', { table: 'public.papers' })).rejects.toMatchObject({
    code: 'rows_differ',
    extra: { rows: { shared: 1, differing: 0 } },
  });
  await attachAll(cluster, 'papers', { table: 'public.papers', merge: 'all' });
  for (const place of [0, 1])
    expect(
      await cluster.query(
        place,
        `select from pg_trigger where tgname like 'pgquorum%' and not tgisinternal and tgrelid = 'earlier'::regclass`,
      ),
    ).toEqual([]);
  await cluster.query(0, `insert into papers values (3, 'three')`);
  await cluster.edges.caughtUp();
  expect(await rowsOf(cluster, 1, 'papers')).toEqual(['(1,one)', '(2,two)', '(3,three)']);

  // One transaction updates a row and drops the table. The regtype column holds oids, which other nodes do not know, so
  // n2 misses the update.
  const kinds = 'create table kinds (id integer primary key, kind regtype)';
  await cluster.query(0, `${kinds}; insert into kinds values (1, 'text')`);
  await attachAll(cluster, 'kinds', { table: 'public.kinds' });
  await cluster.edges.caughtUp();
  await cluster.query(
    0,
    `begin; update kinds set kind = 'integer'; drop table kinds cascade; ${kinds}; commit`,
  );
  await eventually('n2 misses a change', async () => {
    const paused = await cluster.query(1, `select from pgquorum.pause where collection = 'kinds' and missed`);
    return paused.length > 0;
  });
  await attachAll(cluster, 'kinds', { table: 'public.kinds', merge: 'only:n2' });
  await cluster.edges.caughtUp();
  for (const place of [0, 1]) {
    expect(await cluster.query(place, 'select from pgquorum.dead_letter')).toEqual([]);
    expect(await rowsOf(cluster, place, 'kinds')).toEqual(['(1,text)']);
  }

  // A collection without its table can be detached.
  await cluster.everywhere('drop table papers');
  await detachCollection({ nodes: cluster.numbered.map((node) => node.address), name: 'papers' });
});

test('a collection whose table was dropped by hand can be dropped, and made again', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.everywhere('drop table docs');
  await dropCollection({ nodes: cluster.numbered.map((node) => node.address), name: 'docs' });
  await cluster.create('docs');
  expect(await rowsOf(cluster, 0, 'docs')).toEqual([]);
});

test('a table that is dropped on a node before the rows have versions gets them with the next attach', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(0, 'create table early (id integer primary key); insert into early values (1), (2)');
  await attach(cluster, 'early', { table: 'public.early' });
  await cluster.query(1, 'drop table early');
  await attachAll(cluster, 'early', { table: 'public.early' });
  expect(await rowsOf(cluster, 1, 'early')).toEqual(['(1)', '(2)']);
});

/** Drops the table on n1 and creates it again with these rows. The other nodes keep theirs. */
async function replaceOnFirst(cluster: Cluster, rows: string): Promise<void> {
  // The new table has one of pgquorum's triggers, as after `pg_restore --clean`. That does not make it the old table.
  await cluster.query(
    0,
    `begin; drop table redo cascade; create table redo (id integer primary key, word text, v vector(3));
      insert into redo values ${rows};
     create trigger pgquorum_insert after insert on redo referencing new table as new_rows for each statement
     execute function pgquorum.bump_insert_redo(); commit`,
  );
}

const redoRows = (cluster: Cluster): Promise<string[][]> =>
  Promise.all([0, 1, 2].map((place) => rowsOf(cluster, place, 'redo')));

test('one call attaches a table that was dropped and created again, and says whose rows to keep', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  cluster.edges.startAll();
  const table = 'public.redo';
  await cluster.query(0, 'create table redo (id integer primary key, word text, v vector(3))');
  await cluster.query(0, `insert into redo select i, 'old', '[1,2,3]' from generate_series(1, 6) i`);
  await attachAll(cluster, 'redo', { table });
  await cluster.query(1, 'delete from redo where id = 6');
  await cluster.edges.caughtUp();
  const old = [1, 2, 3, 4, 5].map((id) => `(${id},old,"[1,2,3]")`);
  expect(await redoRows(cluster)).toEqual([old, old, old]);

  // First case: keep only the rows of the other nodes.
  await replaceOnFirst(cluster, `(1, 'new', null), (100, 'new', null)`);
  expect(await cluster.query(0, 'select collection, change from pgquorum.changed_table')).toEqual([
    { collection: 'redo', change: 'replaced' },
  ]);
  await expect(attach(cluster, 'redo', { table })).rejects.toMatchObject({
    code: 'rows_differ',
    extra: {
      rows: {
        nodes: [
          { node: 'n2', rows: 5, onlyHere: 4, wins: 1 },
          { node: 'n1', rows: 2, onlyHere: 1, wins: 0 },
        ],
      },
    },
  });
  // n1 parks the changes of other nodes. A row that is missing in the new table must not count as deleted.
  await cluster.query(1, `update redo set word = 'later' where id = 2`);
  await eventually('n1 has paused the collection', async () => {
    const paused = await cluster.query(0, `select from pgquorum.pause where collection = 'redo'`);
    return paused.length > 0;
  });
  await attachAll(cluster, 'redo', { table, merge: 'only:n2' });
  expect(await cluster.query(0, 'select from pgquorum.changed_table')).toEqual([]);
  await cluster.edges.caughtUp();
  const later = old.map((row) => row.replace('(2,old', '(2,later'));
  expect(await redoRows(cluster)).toEqual([later, later, later]);

  // Second case: keep all rows. An equal row creates no conflict. A row whose key was deleted before exists again. A
  // row that differs loses, and is kept in a conflict record.
  await replaceOnFirst(
    cluster,
    `(1, 'new', null), (3, 'old', '[1,2,3]'), (6, 'new', null), (100, 'new', null)`,
  );
  const [greatest] = await cluster.query<{ hlc: string }>(
    0,
    'select max(hlc)::text as hlc from pgquorum.version_redo',
  );
  const { result } = await attachAll(cluster, 'redo', { table, merge: 'all' });
  expect(result).toMatchObject({ same: 1, stamped: 3, conflicts: 1 });
  // The version of the new row covers everything that this node wrote before, so it is greater.
  expect(
    await cluster.query(0, 'select hlc > $1::bigint as greater from pgquorum.version_redo where id = 100', [
      greatest!.hlc,
    ]),
  ).toEqual([{ greater: true }]);
  await cluster.edges.caughtUp();
  const all = [...later, '(6,new,)', '(100,new,)'].toSorted();
  expect(await redoRows(cluster)).toEqual([all, all, all]);
  expect(
    await cluster.query(
      2,
      `select key, loser_row ->> 'word' as word from pgquorum.conflict where state = 'open'`,
    ),
  ).toEqual([{ key: '1', word: 'new' }]);

  // Third case: keep only the rows of the new table, as for a fresh start. Earlier losers are kept, and never win
  // against a new row.
  await cluster.query(
    0,
    `drop table redo; create table redo (id integer primary key, word text, v vector(3));
      insert into redo values (1, 'fresh')`,
  );
  await attachAll(cluster, 'redo', { table, merge: 'only:n1' });
  expect(
    await cluster.query(2, `select key, state, loser_row ->> 'word' as word from pgquorum.conflict`),
  ).toEqual([{ key: '1', state: 'superseded', word: 'new' }]);
  await runVerify(cluster, { collection: 'redo', repair: 'merge' });
  expect(await redoRows(cluster)).toEqual([['(1,fresh,)'], ['(1,fresh,)'], ['(1,fresh,)']]);
  await cluster.query(0, 'truncate redo');
  await cluster.edges.caughtUp();
  for (const place of [0, 1, 2])
    await cluster.query(place, `insert into redo values (${place}, 'again', null)`);
  await cluster.edges.caughtUp();
  const again = [0, 1, 2].map((id) => `(${id},again,)`);
  expect(await redoRows(cluster)).toEqual([again, again, again]);

  // If the table is missing on a node, attach creates and fills it, and needs no `merge` option.
  await cluster.query(0, 'drop table redo');
  expect((await attachAll(cluster, 'redo', { table })).outcome.created).toEqual(['n1']);
  expect(await redoRows(cluster)).toEqual([again, again, again]);
  for (const place of [0, 1, 2])
    expect(await cluster.query(place, 'select from pgquorum.dead_letter')).toEqual([]);
});
