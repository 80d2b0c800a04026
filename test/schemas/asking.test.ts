/** Statements that fetch the role and close the other nodes. The tests share a cluster, and run in order. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import {
  appUrl,
  asApp,
  asksOn,
  outcome,
  quietly,
  rowsConverged,
  schemasConverged,
  startApplication,
} from './application.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startApplication();
  await run(
    0,
    `create table item (id int primary key, "Name" text, price int not null default 1, a int, b int, c int);
    create table parted (id int primary key) partition by list (id); create table rest partition of parted default;
    create index item_a on item (a); create table log (id serial primary key); insert into item (id) values (1)`,
  );
  await rowsConverged(cluster);
});
afterAll(() => cluster[Symbol.asyncDispose]());

const run = (place: number, sql: string) => asApp(cluster, place, sql);
const session = (place: number) => cluster.session(appUrl(cluster, place));
const isClosed = async (place: number): Promise<boolean> =>
  (await cluster.query(place, `select where pg_sequence_last_value('pgquorum.closed') > 0`)).length > 0;
const allOpen = () =>
  eventually(
    'all nodes are open',
    async () => (await cluster.everywhere('table pgquorum.quiesce')).flat().length === 0,
  );
const obstacleOn = (place: number, text: string) =>
  eventually(
    `the replicator says "${text}"`,
    async () =>
      (await cluster.query(place, `select from pgquorum_ddl.answer where obstacle ~ '${text}'`)).length > 0,
  );

async function whileDown(place: number, work: () => Promise<void>): Promise<void> {
  const url = new URL(cluster.nodes[place]!.superUrl);
  const allow = (value: boolean) =>
    query(
      { url: new URL('/postgres', url).href },
      `alter database ${url.pathname.slice(1)} allow_connections ${value}`,
    );
  await allow(false);
  try {
    await work();
  } finally {
    await allow(true);
  }
}

test('the text of a statement says what to ask for before it takes its locks', async () => {
  const expected = {
    'create table if not exists item (id int)': null,
    'create temp table t (id int); create index on t (id); drop table t': null,
    'create table other.t (id int); drop table log': null, // log is a temporary table here
    'drop table if exists gone; drop schema if exists gone; create schema if not exists public': null,
    'create index if not exists item_a on item (a)': null,
    'alter table item add column if not exists "Name" text, drop if exists gone, alter price set not null':
      null,
    "select '; drop table item', $f$; drop table item; $1 $f$ /* ; drop table item */ -- ; drop table item":
      null,
    '-- it\'s new\nCREATE TABLE "public"."Doc"(id int)': 'role',
    'create index on item using btree(b)': 'role',
    'create schema more': 'role',
    'create trigger t after update of a on item execute function f()': 'role',
    'alter index item_a rename to other': 'role',
    'alter sequence log_id_seq restart': 'role',
    'create table part partition of unknown default': 'role',
    'drop table item': 'role',
    'alter table unknown drop x': 'role',
    'alter table item add column serial numeric(9, 2) not null default 0, alter a set default 1': 'role',
    'alter table item add d int; alter table item add constraint f foreign key (d) references item (id)':
      'role',
    'create unique index concurrently on item (a)': 'role',
    'alter table item add d int;\nALTER TABLE "item" DROP COLUMN "Name"': 'permit',
    'alter table only public.item add d int, alter column a set data type text': 'permit',
    'alter table item rename to thing': 'permit',
    "select e'\\''; alter table item drop a; select '\\'": 'permit',
    'create table part partition of parted for values in (1)': 'permit',
    'alter table parted attach partition part for values in (1)': 'permit',
    'alter table item add at timestamptz default now()': 'permit',
    'alter table item add check (a > 0)': 'permit',
    'alter table item drop constraint item_pkey': 'permit',
    'create unique index on item ("Name")': 'permit',
    'insert into copy select * from item; drop table item': 'permit',
  };
  await using administrator = await cluster.session(cluster.nodes[0]!.superUrl);
  await administrator.query('begin; create temp table log ()');
  const { rows } = await administrator.query<{ found: object }>(
    'select json_object_agg(s, pgquorum_ddl.foresee(s)) as found from unnest($1::text[]) s',
    [Object.keys(expected)],
  );
  expect(rows[0]!.found).toEqual(expected);
});

test('nodes that create one table at once end as sessions of one Postgres do', async () => {
  const everywhere = (sql: string) => Promise.all(cluster.places.map((place) => outcome(run(place, sql))));
  const exists = '42P07 relation "once" already exists';
  expect((await everywhere('create table once (id int primary key)')).toSorted()).toEqual([
    exists,
    exists,
    'done',
  ]);
  expect(
    await everywhere(
      'create table if not exists shared (id serial primary key); insert into shared default values',
    ),
  ).toEqual(['done', 'done', 'done']);
  await rowsConverged(cluster);
  expect(await run(0, 'table shared')).toHaveLength(3);
});

test('a change sees the writes of the other nodes, and closes them until its transaction ends', async () => {
  await using writer = await session(2);
  await using tool = await session(1);
  await writer.query('begin; insert into item (id, price) values (2, 5)');
  const altered = tool.query('begin; alter table item alter price type bigint using price * 100');
  await obstacleOn(1, 'a transaction on node n3 has written');
  expect(await isClosed(0)).toBe(false);
  await writer.query('commit');
  await altered;
  expect(await Promise.all(cluster.places.map(isClosed))).toEqual([true, false, true]);
  const logged = run(0, 'insert into log default values');
  await tool.query('commit');
  await logged;
  await rowsConverged(cluster);
  expect(await run(2, 'select price::int from item order by id')).toEqual([{ price: 100 }, { price: 500 }]);
  await allOpen();
});

test('a change that cannot close a node in time names it, and changes nothing', async () => {
  await using writer = await session(2);
  await writer.query('begin; insert into log default values');
  let timeoutMs = 500;
  const impatiently = (sql: string): string =>
    `set pgquorum.schema_wait_ms = ''; set lock_timeout = ${(timeoutMs *= 2)}; ${sql}`;
  // On a slow machine, the time may run out before the replicator knows the reason.
  await eventually('the error names the node', async () =>
    /^55P03 .* in time: a transaction on node n3/.test(
      await outcome(run(1, impatiently('alter table item drop a'))),
    ),
  );
  await run(1, 'select a from item');
  await allOpen();
});

test('a transaction whose locks block the drain must retry, and then closes the nodes before it locks', async () => {
  await using tool = await session(1);
  await tool.query('begin; alter table item add d int');
  await run(0, 'insert into item (id, a) values (3, 7)');
  const rest = 'update item set d = a; alter table item drop a; commit';
  expect(await outcome(tool.query(rest))).toMatch(/^40001 .* waits for a lock of this transaction/);
  await tool.query('rollback; begin; alter table item add d int');
  expect(await isClosed(0)).toBe(true);
  await tool.query(rest);
  await rowsConverged(cluster);
  expect(await run(2, 'select d from item where id = 3')).toEqual([{ d: 7 }]);
  await allOpen();
});

test('a change that waits for the other nodes does not hold up another change of its table', async () => {
  await using writer = await session(2);
  await writer.query('begin; insert into log default values');
  const dropped = outcome(run(1, 'alter table item drop c'));
  await obstacleOn(1, 'a transaction on node n3 has written');
  const added = await outcome(run(1, `set lock_timeout = '20s'; alter table item add h int`));
  await writer.query('commit');
  expect([added, await dropped]).toEqual(['done', 'done']);
  await allOpen();
});

test('a transaction does not drop values that have arrived after it copied them', async () => {
  await using writer = await session(2);
  await using tool = await session(1);
  await writer.query('begin; insert into item (id, d) values (4, 8)');
  const moved = outcome(tool.query('begin; update item set b = d; alter table item drop d'));
  await obstacleOn(1, 'a transaction on node n3 has written');
  await writer.query('commit');
  expect(await moved).toMatch(/^40001/);
  await tool.query('rollback');
  await rowsConverged(cluster);
  await allOpen();
});

test('a transaction that has closed the other nodes does not wait for a lock without limit', async () => {
  await using tool = await session(1);
  const limit = async () => (await tool.query<object>('show lock_timeout')).rows;
  await tool.query('begin; alter table item drop b');
  expect(await limit()).toEqual([{ lock_timeout: '2min' }]);
  await tool.query('rollback');
  expect(await limit()).toEqual([{ lock_timeout: '0' }]);
  await allOpen();
});

test('a wrong limit is named, and 0 means no limit', async () => {
  const within = (limit: string) =>
    outcome(run(1, `set pgquorum.schema_wait_ms = '${limit}'; alter table item alter "Name" type varchar`));
  expect(await within('5s')).toMatch(/^22023 .*pgquorum.schema_wait_ms/);
  expect(await within('0')).toBe('done');
  await allOpen();
});

test('a table that loses its key must get another before the commit', async () => {
  const dropKey = 'alter table shared drop constraint shared_pkey';
  expect(await outcome(run(1, dropKey))).toMatch(/^PQ064 .* without a primary key/);
  await run(
    1,
    `set constraints all immediate; ${dropKey}; alter table shared add k uuid primary key default gen_random_uuid()`,
  );
  await rowsConverged(cluster);
  expect(await run(0, 'select k from shared')).toHaveLength(3);
  await allOpen();
});

test('dropping closes nobody, and a late write does not reach a new table of that name', async () => {
  await using writer = await session(2);
  await writer.query('begin; insert into once values (1)');
  const asks = await asksOn(cluster, 1);
  await run(
    1,
    `insert into log default values; drop table once;
    create table once (id int primary key); insert into once values (2)`,
  );
  expect(await asksOn(cluster, 1)).toBe(asks);
  await writer.query('commit');
  await cluster.caughtUp();
  await rowsConverged(cluster);
  expect(await run(2, 'table once')).toEqual([{ id: 2 }]);
});

test('a snapshot from before a move must retry, on the new schema node and on the old one', async () => {
  await using old = await session(1);
  await old.query('begin isolation level repeatable read; select');
  const sql = 'set transaction isolation level repeatable read; create view seen as select';
  expect(await outcome(run(0, sql))).toMatch(/^40001 .* snapshot/);
  await run(0, sql);
  expect(await outcome(old.query('create view unseen as select'))).toMatch(/^40001/);
});

test('the old schema node does not take the role back from a node that is catching up', async () => {
  await run(0, 'create table turn (id int primary key)');
  await rowsConverged(cluster);
  await using reader = await session(1);
  await reader.query('begin; table turn');
  await run(0, 'alter table turn add a int');
  const fetching = outcome(run(1, 'create sequence asked_first'));
  const hasRoleSql = 'select from pgquorum_ddl.replicated_schema where is_here';
  await eventually('n1 has lost the role', async () => (await cluster.query(0, hasRoleSql)).length === 0);
  const returning = outcome(run(0, 'create sequence asked_second'));
  await obstacleOn(0, 'another node is fetching');
  await reader.query('commit');
  expect([await fetching, await returning]).toEqual(['done', 'done']);
  await rowsConverged(cluster);
});

test('a transaction that blocks an earlier schema change cannot fetch the role', async () => {
  await using reader = await session(2);
  await reader.query('begin; select from item');
  await run(0, 'alter table item add e int');
  expect(await outcome(reader.query('create view blocked as select'))).toMatch(/^40001/);
  await reader.query('rollback; create view blocked as select e from item');
});

test('a node that was restored to a time when it had the role does not trust it', async () => {
  await rowsConverged(cluster);
  await cluster.query(
    0,
    `update pgquorum_ddl.answer set incarnation = 'before the restore';
    update pgquorum_ddl.replicated_schema set is_here = true`,
  );
  await run(0, 'create view restored as select');
  expect(await cluster.call('GET', '/v1/schema-changes')).toMatchObject({ node: 'n1' });
});

test('the error names a node that goes down during the wait', async () => {
  await using writer = await session(2);
  await using administrator = await cluster.session(cluster.nodes[2]!.superUrl);
  await writer.query('begin; insert into log default values');
  const dropped = outcome(run(0, 'alter table item drop b'));
  await obstacleOn(0, 'a transaction on node n3 has written');
  await whileDown(2, async () => {
    await administrator.query(`select pg_terminate_backend(pid) from pg_stat_activity
      where datname = current_database() and application_name like 'pgquorum schema changes%'`);
    expect(await dropped).toMatch(/^55P03 .* node n3 is down/);
  });
});

test('while a node is down, adding and dropping tables work, unless it is the schema node', async () => {
  await whileDown(2, async () => {
    await run(1, 'alter table item add f int; drop table once');
    expect(await outcome(run(1, 'alter table item drop b'))).toMatch(/^55P03 .* node n3 is down/);
    await quietly(cluster, () => run(0, 'alter table item drop b'), { node: 'n1', without: ['n3'] });
  });
  await whileDown(0, async () => {
    expect(await outcome(run(1, 'alter table item add g int'))).toMatch(/^55P03 .* schema node n1 is down/);
    await run(1, 'alter table item add if not exists f int');
  });
  await schemasConverged(cluster);
  await cluster.healthy();
});
