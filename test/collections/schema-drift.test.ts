/**
 * A column that differs between nodes pauses the changes of that collection on the nodes that cannot apply them. The
 * difference is reported, the changes are kept, and they are applied automatically when the columns are the same again.
 * Other collections continue.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { cases } from './schema-drift/cases.ts';
import { startDrifting, settles } from './schema-drift/drifting.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startDrifting('wal');
});

afterAll(() => cluster[Symbol.asyncDispose]());

const collectionOf = (name: string): string =>
  name.replaceAll(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);

test.each(Object.keys(cases))('a column that is %s', async (name) => {
  await cluster.create(collectionOf(name));
  await cases[name]!(cluster, collectionOf(name));
});

test('changes from before an alter that arrive after it are replaced by the current rows of their origin', async () => {
  await cluster.create('late');
  await cluster.everywhere('alter table late add n integer, add gone text');
  await cluster.query(0, `insert into late (id, n, gone) values ('a', 1, 'x'), ('b', 2, 'y'), ('c', 3, 'z')`);
  await settles(cluster, 'late');
  await cluster.replicator.stop();
  await cluster.query(0, `update late set n = n + 10, gone = 'w'`);
  await cluster.query(0, `delete from late where id = 'c'`);
  await cluster.everywhere('alter table late alter n type text using n::text, drop gone');
  await cluster.query(0, `insert into late (id, n) values ('d', 'new')`);
  await cluster.replicator.start();
  expect(await settles(cluster, 'late')).toMatchObject([
    { id: 'a', n: '11' },
    { id: 'b', n: '12' },
    { id: 'd', n: 'new' },
  ]);
});

test('a change with a column that was dropped everywhere is applied without it, even if the row is gone', async () => {
  await cluster.create('forgotten');
  await cluster.query(0, 'alter table forgotten add gone text');
  await cluster.query(0, `insert into forgotten (id, gone) values ('a', 'x')`);
  await eventually('n2 waits for the column', async () => {
    const parked = await cluster.query(1, `select from pgquorum.parked where collection = 'forgotten'`);
    return parked.length > 0;
  });
  // Simulates that the table was replaced on n1 by an empty one without the column.
  await cluster.query(
    0,
    `begin; set local pgquorum.apply = 'on'; delete from forgotten; delete from pgquorum.version_forgotten;
      alter table forgotten drop gone; commit`,
  );
  await eventually(
    'n2 has the row',
    async () => (await cluster.query(1, 'select from forgotten')).length === 1,
  );
});

test('many new rows are not read with the columns that their table had before it was altered', async () => {
  await cluster.create('rewritten');
  await cluster.everywhere('alter table rewritten add score integer');
  await cluster.query(0, `insert into rewritten (id, score) values ('first', 1)`);
  await settles(cluster, 'rewritten');
  const user = await cluster.session(1);
  await user.query('begin; lock table rewritten in access exclusive mode');
  await cluster.query(
    0,
    `insert into rewritten (id, score) select 'k' || i, i from generate_series(1, 50) i`,
  );
  const alter = 'alter table rewritten alter score type real';
  await cluster.query(0, alter);
  await user.query(`${alter}; commit`);
  await user.end();
  const rows = await settles(cluster, 'rewritten');
  expect(rows).toHaveLength(51);
  expect(rows).toContainEqual(expect.objectContaining({ id: 'k50', score: 50 }));
});

test('through Kafka it is the same', async () => {
  await using kafka = await startDrifting('kafka');
  for (const name of ['added', 'retyped']) {
    await kafka.create(collectionOf(name));
    await cases[name]!(kafka, collectionOf(name));
  }
});
