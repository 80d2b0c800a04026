/**
 * If parked changes have outdated columns, the target replaces them by the current rows of their origin. These rows
 * then arrive out of commit order.
 */
import { expect, jest, test } from '@jest/globals';
import { NodeCopy } from '#core/replication/copy/copy.pg.ts';
import { eventually } from '#testing/wait.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster } from '../harness/cluster.ts';
import { deadLetters, ids, unpaused } from './set-aside.ts';
import { commitEach } from './whole.ts';

test('a row that was deleted after a change with an outdated column does not wait behind that change', async () => {
  await using cluster = await startCluster({ count: 2, originPrivileges: false, started: 'nodes' });
  await cluster.everywhere(`create table orders (id text primary key, total integer);
    create table lines (id text primary key, of text references orders)`);
  cluster.edges.startAll();
  for (const name of ['orders', 'lines']) await attachAll(cluster, name, { table: `public.${name}` });
  await cluster.query(
    0,
    `insert into orders values ('gone'), ('kept'); insert into lines values ('l', 'gone')`,
  );
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  // The target can delete the order only after the line, and the delete of the line is parked behind the update.
  await commitEach(
    cluster,
    'update orders set total = 2',
    'delete from lines',
    `delete from orders where id = 'gone'`,
  );
  await cluster.everywhere('alter table orders alter total type bigint');
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  expect(await cluster.query(1, 'select id, total::int from orders')).toEqual([{ id: 'kept', total: 2 }]);
  expect([await ids(cluster, 1, 'lines'), await deadLetters(cluster)]).toEqual([[], []]);
});

test('transactions with the same outdated column share one copy from their origin', async () => {
  await using cluster = await startCluster({ count: 2, originPrivileges: false, started: 'nodes' });
  await cluster.everywhere('create table orders (id text primary key, total integer)');
  cluster.edges.startAll();
  await attachAll(cluster, 'orders', { table: 'public.orders' });
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  // The first change has another outdated column type. After it is replaced, the 30 others are fetched together.
  await cluster.query(0, `insert into orders values ('first', 0)`);
  await cluster.query(0, 'alter table orders alter total type smallint');
  await commitEach(
    cluster,
    ...Array.from({ length: 30 }, (_, n) => `insert into orders values ('${n}', ${n})`),
  );
  // Keep the column types of the two nodes different until all changes are parked.
  await cluster.query(1, 'alter table orders alter total type bigint');
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  using copies = jest.spyOn(NodeCopy, 'open');
  await cluster.query(0, 'alter table orders alter total type bigint');
  const busySql = `select from pgquorum.parked union all select from pg_stat_activity where datname = current_database()
    and application_name like 'pgquorum parked%' and clock_timestamp() - state_change < interval '1 second'`;
  await eventually('the drain is idle', async () => (await cluster.query(1, busySql)).length === 0);
  expect(await ids(cluster, 1, 'orders')).toHaveLength(31);
  // Two copies are needed, one for each outdated column type. A copy may be repeated.
  expect(copies.mock.calls.length).toBeLessThan(5);
});
