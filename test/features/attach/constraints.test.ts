/**
 * Constraints between the rows of an attached table, and between them and other tables: unique constraints, foreign
 * keys and their actions, and users' triggers.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { countedRowByRow } from '../../apply/whole.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf } from './attaching.ts';

async function expectSame(cluster: Cluster, table: string): Promise<void> {
  await eventually(`${table} is the same on both nodes`, async () => {
    const [first, second] = await Promise.all([0, 1].map((place) => rowsOf(cluster, place, table)));
    return JSON.stringify(first) === JSON.stringify(second);
  });
}

test('each node keeps an allowed unique constraint: a row that violates it becomes a dead letter', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.query(
    0,
    `create table users (tenant integer, id uuid, email text, gone boolean not null default false,
      primary key (tenant, id))`,
  );
  await cluster.query(0, 'create unique index one_email on users (tenant, lower(email)) where not gone');
  cluster.edges.startAll();
  await attachAll(cluster, 'users', { table: 'public.users', allow: { uniqueConstraints: true } });
  await cluster.edges.stop();
  const ours = '00000000-0000-0000-0000-00000000000a';
  const theirs = '00000000-0000-0000-0000-00000000000b';
  await cluster.query(
    0,
    `insert into users values (1, '${ours}', 'A@b.c', false), (2, '${ours}', 'x', false),
      (1, gen_random_uuid(), 'y', false)`,
  );
  await cluster.query(
    1,
    `insert into users values (1, '${theirs}', 'a@B.c', false), (2, '${theirs}', 'X', true)`,
  );
  // Normally a row waits a while for the row with the same unique value to change. Here it is a dead letter at once.
  cluster.edges.startAll({ otherWithinMs: 0 });
  await cluster.edges.caughtUp();
  for (const [place, here, came] of [
    [0, ours, theirs],
    [1, theirs, ours],
  ] as const) {
    const [letter] = await eventually('the dead letter', async () => {
      const found = await cluster.query<{ key: string; message: string }>(
        place,
        'select key, message from pgquorum.dead_letter',
      );
      return found.length > 0 && found;
    });
    const key = (id: string): string => JSON.stringify(['1', id]);
    expect(letter!.key).toBe(key(came));
    expect(letter!.message).toContain(
      `"one_email": the row with key ${JSON.stringify(key(here))} exists here, and conflicts with the replicated ` +
        `row with key ${JSON.stringify(key(came))}`,
    );
    // The other rows of the same transaction were parked too, and are tried again.
    await eventually(
      'the others are there',
      async () => (await rowsOf(cluster, place, 'users')).length === 4,
    );
  }
});

test('rows with a foreign key wait for their parents and are never dropped', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.everywhere(
    `create table parents (id bigint primary key);
      create table children (id bigint primary key, parent bigint not null references parents)`,
  );
  await cluster.query(0, 'insert into parents select i from generate_series(1, 50) i');
  await cluster.query(0, 'insert into children select i, i from generate_series(1, 50) i');
  cluster.edges.startAll();
  // The child table is attached first, so its rows have no parents on the other node yet.
  const { warnings } = await attach(cluster, 'children', { table: 'public.children' });
  expect(warnings).toEqual([
    expect.stringMatching(
      /"children_parent_fkey" refers to "public"\."parents", which is not replicated: attach that table too.*is parked/,
    ),
  ]);
  await cluster.query(0, 'update children set id = id + 100');
  await cluster.edges.caughtUp();
  expect(await rowsOf(cluster, 1, 'children')).toEqual([]);
  // The deletes of the old keys are parked too, for some seconds. So count only the new keys.
  expect(await cluster.query(1, 'select from pgquorum.parked where key::int > 100')).toHaveLength(50);
  await attachAll(cluster, 'parents', { table: 'public.parents' });
  await expectSame(cluster, 'children');
  await attachAll(cluster, 'children', { table: 'public.children' });
  expect(await rowsOf(cluster, 1, 'children')).toHaveLength(50);
  expect(await cluster.query(1, 'select from pgquorum.dead_letter')).toEqual([]);
  // Deletes of parents wait for the rows that refer to them (test/apply/user-triggers.test.ts).
  await cluster.everywhere(
    'create table cascading (id bigint primary key, parent bigint references parents on delete cascade)',
  );
  await expect(attach(cluster, 'cascading', { table: 'public.cascading' })).resolves.toMatchObject({
    warnings: [
      expect.stringMatching(/the deletion of a parent is parked until its effects on the referring rows/),
    ],
  });
});

test('a transaction whose rows refer to each other arrives whole, although foreign keys act', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.everywhere(`
    create table orders (id integer primary key, head integer, "$1" integer unique);
    create table lines (id integer primary key, of integer not null references orders on delete cascade, tags text[]);
    alter table orders add constraint head foreign key (head) references lines`);
  cluster.edges.startAll();
  for (const name of ['orders', 'lines'])
    await attachAll(cluster, name, { table: `public.${name}`, allow: { uniqueConstraints: true } });
  const rowByRow = countedRowByRow();
  const arrives = async (transaction: string): Promise<void> => {
    await cluster.query(0, transaction);
    await cluster.edges.caughtUp();
    expect(await cluster.query(1, 'select collection, key from pgquorum.parked')).toEqual([]);
    for (const table of ['orders', 'lines'])
      expect(await rowsOf(cluster, 1, table)).toEqual(await rowsOf(cluster, 0, table));
  };
  const newOrder = (id: number): string => `insert into orders values (${id}, null, ${id});
    insert into lines values (${id}, ${id}, '{new}'); update orders set head = ${id} where id = ${id}`;
  await arrives(newOrder(1));
  await arrives(
    `insert into lines values (10, 1); update orders set head = 10; delete from lines where id = 1`,
  );
  // The new order takes the unique value of the deleted order, whose line is deleted by the cascade.
  await arrives(`delete from orders; ${newOrder(2)}; update orders set "$1" = 1`);
  // If the table has a user's trigger, the applier checks even deferred foreign keys after each statement.
  await cluster.everywhere(`
    alter table orders alter constraint head deferrable initially deferred;
    alter table lines alter constraint lines_of_fkey deferrable initially deferred;
    create function nothing() returns trigger language plpgsql as 'begin return null; end';
    create trigger nothing after insert or update on orders for each row execute function nothing()`);
  await arrives(newOrder(3));
  expect(rowByRow()).not.toHaveProperty('constraint');
});

test('if the role may disable them, triggers and actions of users do not run again for replicated rows', async () => {
  await using cluster = await startCluster({ count: 2, originPrivileges: true, started: 'nodes' });
  await cluster.everywhere(`
    create table folders (id bigint primary key);
    create table files (id bigint primary key, folder bigint references folders on delete cascade, n integer default 0);
    create function counting() returns trigger language plpgsql as 'begin new.n := new.n + 1; return new; end';
    create trigger counting before insert or update on files for each row execute function counting()`);
  await cluster.query(0, 'insert into folders select i from generate_series(1, 5) i');
  await cluster.query(0, 'insert into files select i, i from generate_series(1, 5) i');
  cluster.edges.startAll();
  for (const name of ['folders', 'files']) await attachAll(cluster, name, { table: `public.${name}` });
  await cluster.query(0, 'update files set folder = 2 where id < 4');
  await cluster.edges.caughtUp();
  await cluster.query(1, 'delete from folders where id = 2');
  await expectSame(cluster, 'folders');
  await expectSame(cluster, 'files');
  expect(await cluster.query(1, 'select id::int, n from files order by id')).toEqual([
    { id: 4, n: 1 },
    { id: 5, n: 1 },
  ]);
});
