/**
 * The transactions of an origin become visible whole and in their order. The xmin of a row shows which
 * transaction of the target wrote it.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { deadLetters, expectAlike, ids, parked, pauses, unpaused } from './set-aside.ts';
import { commitEach, countedRowByRow, holding, insert, marked, sizes } from './whole.ts';

test('a batch is cut only between transactions, unless one is above the size limit', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const counted = countedRowByRow();
  await commitEach(
    cluster,
    insert('a', 4),
    insert('b', 4),
    insert('c', 4),
    insert('d', 25),
    insert('e', 100),
  );
  cluster.edges.start(0, 1, { lanes: 1, batchSize: 10, wholeBytesMax: 10_000, syncIntervalMs: 60_000 });
  await eventually('all rows have arrived', async () => (await ids(cluster, 1, 'docs')).length === 137);
  expect(await sizes(cluster)).toEqual([8, 4, 25, ...Array.from({ length: 10 }, () => 10)]);
  expect(counted()).toEqual({ size: 100 });
});

test('a transaction is parked whole, later ones wait behind it if they share a key, and all others pass', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const counted = countedRowByRow();
  cluster.edges.start(0, 1);
  await cluster.query(0, insert('k', 5));
  await cluster.edges.caughtUp();
  const user = await holding(cluster, `select from docs where id = 'k1' for update`);
  const mark = (keys: string) => `update docs set metadata = '{"marked": true}' where id in (${keys})`;
  await commitEach(cluster, mark(`'k1', 'k2'`), mark(`'k2', 'k3'`));
  await cluster.edges.caughtUp();
  // After a restart, the edge must find out which transactions are already parked.
  await cluster.edges.stop();
  cluster.edges.start(0, 1);
  await commitEach(cluster, mark(`'k3', 'k4'`), mark(`'k5'`));
  await cluster.edges.caughtUp();
  expect(await marked(cluster)).toEqual(['k5']);
  expect(await parked(cluster)).toBe(6);
  await user.query('commit');
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
  expect(counted()).toEqual({});
});

test('a paused collection holds the whole of its transactions, and pauses no other collection', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'drifting'], started: 'nodes' });
  cluster.edges.start(0, 1);
  await cluster.query(0, 'alter table drifting add lang text');
  await commitEach(cluster, `${insert('a', 1)}; ${insert('a', 1, 'drifting')}`);
  await cluster.edges.caughtUp();
  await commitEach(cluster, `${insert('b', 1)}; ${insert('b', 1, 'drifting')}`, insert('c', 1));
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toMatchObject([{ collection: 'drifting' }]);
  expect(await ids(cluster, 1, 'docs')).toEqual(['c1']);
  await cluster.query(1, 'alter table drifting add lang text');
  await unpaused(cluster);
  expect(await ids(cluster, 1, 'docs')).toEqual(['a1', 'b1', 'c1']);
});

test('a transaction that a constraint refuses is tried together with those behind it', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const counted = countedRowByRow();
  await cluster.everywhere('alter table docs add slug text unique');
  await cluster.query(1, `insert into docs (id, slug) values ('theirs', 'x')`);
  cluster.edges.start(0, 1, { otherWithinMs: 36_000_000 });
  await cluster.query(0, `insert into docs (id, slug) values ('ours', 'x'), ('with it', null)`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'docs')).toEqual(['theirs']);
  await cluster.query(0, `update docs set slug = 'y' where id = 'ours'`);
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  expect(await sizes(cluster)).toEqual([2, 1]);
  expect(counted()).toEqual({});
});

test('a refused row of a parked transaction becomes a dead letter, and the rest is applied', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const counted = countedRowByRow();
  await cluster.query(1, `alter table docs add check (id <> 'p2')`);
  cluster.edges.start(0, 1);
  await cluster.query(0, insert('k', 1));
  await cluster.edges.caughtUp();
  const user = await holding(cluster, `select from docs for update`);
  await commitEach(cluster, `update docs set metadata = '{}'`, `delete from docs; ${insert('p', 3)}`);
  await cluster.edges.caughtUp();
  await user.query('commit');
  await unpaused(cluster);
  expect(await ids(cluster, 1, 'docs')).toEqual(['p1', 'p3']);
  expect(await deadLetters(cluster)).toMatchObject([{ key: 'p2' }]);
  expect(counted()).toEqual({ refused: 4 });
});
