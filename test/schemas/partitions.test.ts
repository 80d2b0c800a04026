/** Partitioned tables. The tests share a cluster, and run in order. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import {
  asApp,
  healthSays,
  quietly,
  schemasConverged,
  startApplication,
  withoutAsking,
} from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-partitions-'));
beforeAll(async () => {
  cluster = await startApplication({ count: 2, spare: 1, env: { PGQUORUM_BACKUP_TARGET: folder } });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const { job, textsOf, equal, whileStopped, known } = checksOf(() => cluster);

/** Returns the SQL for a partitioned table with two levels, a default partition, and 60 rows. */
const payments = (
  name: string,
): string => `create table ${name} (id int, at timestamptz, amount numeric, note text,
    embedding vector(2), primary key (at, id)) partition by range (at);
  create index on ${name} using hnsw (embedding vector_l2_ops);
  create table ${name}_1 partition of ${name} for values from ('2021-01-01Z') to ('2022-01-01Z');
  create table ${name}_2 partition of ${name} for values from ('2022-01-01Z') to ('2023-01-01Z') partition by hash (id);
  create table ${name}_2a partition of ${name}_2 for values with (modulus 2, remainder 0);
  create table ${name}_2b partition of ${name}_2 for values with (modulus 2, remainder 1);
  create table ${name}_rest partition of ${name} default;
  insert into ${name} select n, make_timestamptz(2020 + n % 3, 6, 1, 0, 0, 0, 'UTC'), n from generate_series(1, 60) n`;
const year = (at: number): string => `for values from ('${at}-01-01Z') to ('${at + 1}-01-01Z')`;
const count = async (collection: string, table?: string): Promise<number> =>
  (await equal(collection, table)).length;

test('writes through a partitioned table and to its partitions arrive, and rows move between them', async () => {
  await asApp(cluster, 0, payments('pay'));
  await schemasConverged(cluster);
  await asApp(
    cluster,
    1,
    `insert into pay_2 values (61, '2022-02-02'); update pay_1 set amount = 0; delete from pay_2a where id = 2;
    update pay set note = (select string_agg(md5(n::text), '') from generate_series(1, 400) n) where id = 1`,
  );
  expect(await count('pay')).toBe(60);
  await asApp(cluster, 1, `update pay set at = at + interval '1 year' where id in (1, 3)`);
  await equal('pay');
  expect(await textsOf(0, 'select id, tableoid::regclass, length(note) from pay where id in (1, 3)')).toEqual(
    ['(1,pay_2a,12800)', '(3,pay_1,)'],
  );
  await asApp(cluster, 1, 'truncate pay_2');
  expect(await count('pay')).toBe(39);
});

test('a row that two nodes move is in both places, and so is one whose update wins against a move', async () => {
  await whileStopped(async () => {
    await asApp(cluster, 0, `update pay set at = '2021-03-01Z' where id in (6, 12)`);
    await asApp(cluster, 1, `update pay set at = '2022-03-01Z' where id = 6`);
    await asApp(cluster, 1, 'update pay set amount = -id where id in (12, 15)');
    await asApp(cluster, 0, `update pay set at = '2021-03-01Z' where id = 15`);
  });
  expect(await count('pay')).toBe(41);
  expect(await textsOf(0, 'select id, tableoid::regclass, amount from pay where id in (6, 12, 15)')).toEqual([
    '(12,pay_1,12)',
    '(12,pay_rest,-12)',
    '(15,pay_1,15)',
    '(6,pay_1,6)',
    '(6,pay_2b,6)',
  ]);
  const lost = `select from pgquorum.conflict where state = 'open' and loser_row ->> 'amount' = '-15'`;
  for (const node of cluster.places)
    await eventually(
      'the update that has lost is kept',
      async () => (await textsOf(node, lost)).length === 1,
    );
  await asApp(cluster, 0, 'delete from pay_1 where id in (12, 15)');
});

test('the API searches all partitions, and does not lease them', async () => {
  await asApp(cluster, 0, `update pay set embedding = array[id, 1] where id in (4, 9)`);
  await equal('pay');
  await known('pay');
  const { gateway } = cluster;
  const found = await gateway.send('POST', '/v1/collections/pay/search', { body: { embedding: [1, 0] } });
  expect(found.body).toMatchObject({
    matches: [{ id: '["2021-06-01 00:00:00+00","4"]' }, { id: '["2020-06-01 00:00:00+00","9"]' }],
  });
  expect(
    (await gateway.send('PATCH', '/v1/collections/pay', { body: { writes: 'leased' } })).body,
  ).toMatchObject({
    code: 'not_supported',
    detail: expect.stringContaining('a partitioned table cannot be leased'),
  });
});

test('a row from before a new column of a partitioned table gets what the old rows got', async () => {
  await whileStopped(async () => {
    await asApp(cluster, 1, 'update pay set amount = 99 where id = 9');
    await asApp(
      cluster,
      0,
      'alter table pay add size int default 3; alter table pay alter size drop default',
    );
  });
  await schemasConverged(cluster);
  expect(await textsOf(0, 'select amount, size from pay where id = 9')).toEqual(['(99,3)']);
});

test.each([
  ['drop table pay_1', 'PQ064'],
  ['alter table pay detach partition pay_1', 'PQ064'],
  [`create table pay_3 partition of pay ${year(2023)}`, 'PQ064'],
  ['alter table pay_1 add check (id > 0)', 'PQ064'],
  ['alter table pay_2 detach partition pay_2a concurrently', 'PQ065'],
  ['alter table pay_1 disable trigger pgquorum_insert', 'PQ065'],
  ['alter table pay_1 replica identity nothing', 'PQ065'],
])('"%s" is refused with %s', async (statement, code) => {
  await expect(asApp(cluster, 0, withoutAsking(statement))).rejects.toMatchObject({ code });
});

test('partitions come and go with their rows, by statements on the schema node', async () => {
  await quietly(cluster, async () => {
    await asApp(cluster, 0, 'drop table pay_rest; alter table pay add extra int');
    await asApp(cluster, 0, 'alter table pay detach partition pay_1');
  });
  expect([await count('pay'), await count('pay_1')]).toEqual([1, 21]);
  await asApp(cluster, 1, 'update pay_1 set extra = 7');
  await asApp(
    cluster,
    0,
    `create table pay_3 partition of pay ${year(2023)}; insert into pay_3 values (1, '2023-02-02');
    create table pay_4 (extra int, note text, embedding vector(2), amount numeric, at timestamptz not null,
      size int, id int not null);
    insert into pay_4 (id, at) values (1, '2024-02-02'), (2, '2024-02-02');
    alter table pay attach partition pay_4 ${year(2024)}`,
  );
  await quietly(cluster, () => asApp(cluster, 0, `alter table pay attach partition pay_1 ${year(2021)}`));
  await schemasConverged(cluster);
  expect(await count('pay')).toBe(25);
  await asApp(
    cluster,
    1,
    `update pay_4 set extra = 1; delete from pay_3; delete from pay_1 where id = 6 and extra = 7`,
  );
  expect(await count('pay')).toBe(23);
  expect(await textsOf(0, 'select sum(extra) from pay')).toEqual(['(142)']);
  expect(await textsOf(1, `select from pgquorum.collection where name = 'pay_1'`)).toEqual([]);
  await cluster.healthy();
});

test('a node that is behind follows a table that is built, attached, renamed and dropped as tools do it', async () => {
  await quietly(cluster, () =>
    whileStopped(() =>
      asApp(
        cluster,
        0,
        // The statements come first in the order that pg_dump uses, and then in the order that pg_partman uses.
        `create table visit (id int not null, at timestamptz not null) partition by range (at);
        create table visit_1 (id int not null, at timestamptz not null);
        alter table only visit attach partition visit_1 ${year(2021)};
        insert into visit_1 values (1, '2021-02-02');
        alter table only visit add primary key (id, at); alter table only visit_1 add primary key (id, at);
        alter index visit_pkey attach partition visit_1_pkey`,
      ).then(async () => {
        for (const sql of [
          `create table visit_2 (like visit including all); insert into visit_2 values (2, '2022-02-02');
          alter table visit attach partition visit_2 ${year(2022)}`,
          `create table visit_3 partition of visit ${year(2023)}; insert into visit values (3, '2023-02-02')`,
          'alter table visit detach partition visit_2',
          `insert into visit_2 values (4, '2022-02-02')`,
          `alter table visit attach partition visit_2 ${year(2022)}`,
          'alter table visit rename to stay; alter table visit_2 rename to stay_2',
          'drop table visit_3',
        ])
          await asApp(cluster, 0, sql);
      }),
    ),
  );
  await schemasConverged(cluster);
  await asApp(cluster, 1, `insert into stay_2 values (5, '2022-02-02')`);
  expect((await equal('visit', 'stay')).map((row) => row[1])).toEqual(['1', '2', '4', '5']);
});

test('a read-only collection keeps its partitions', async () => {
  await known('visit');
  await cluster.insist('PATCH', '/v1/collections/visit', { readOnly: true });
  await quietly(cluster, () =>
    expect(asApp(cluster, 0, 'drop table stay_2')).rejects.toMatchObject({ code: 'PQ015' }),
  );
  await cluster.insist('PATCH', '/v1/collections/visit', { readOnly: false });
});

test('partitioned tables are attached with their rows, alone and with their schema', async () => {
  for (const node of [0, 1, 2]) await cluster.query(node, 'create schema one');
  await cluster.query(0, payments('one.pay'));
  await job('/v1/collections/one_pay/attach', { table: 'one.pay' });
  expect(await count('one_pay', 'one.pay')).toBe(60);
  for (const node of [0, 1, 2]) await cluster.query(node, 'create schema sale authorization shop');
  await asApp(
    cluster,
    0,
    `${payments('sale.pay')}; create table sale.payer (id int primary key);
    insert into sale.payer select generate_series(1, 60); create index on sale.pay_1 (id);
    alter table sale.pay_1 add foreign key (id) references sale.payer;
    create table sale.log (at date) partition by range (at); create table sale.log_rest partition of sale.log default`,
  );
  await job('/v1/attach', { schemas: ['sale'], fix: true });
  await asApp(cluster, 1, 'delete from sale.pay_2b; insert into sale.log_rest values (current_date)');
  expect([await count('sale_pay', 'sale.pay'), await count('sale_log', 'sale.log')]).toEqual([
    (await textsOf(1, 'select from sale.pay')).length,
    1,
  ]);
  await asApp(
    cluster,
    0,
    `create table sale.pay_2c (like sale.pay); insert into sale.pay_2c values (61, '2023-02-02')`,
  );
  await quietly(cluster, () =>
    asApp(
      cluster,
      0,
      `drop table sale.pay_2; alter table sale.pay attach partition sale.pay_2c ${year(2023)}`,
    ),
  );
  expect(await count('sale_pay', 'sale.pay')).toBe(41);
});

test('where schema changes are not replicated, the versions follow what is done by hand on one node', async () => {
  const onEach = (sql: string) => Promise.all(cluster.places.map((node) => cluster.query(node, sql)));
  await whileStopped(async () => {
    await onEach('create table one.pay_3 (like one.pay)');
    await cluster.query(1, `insert into one.pay_3 values (1, '2023-02-02'), (2, '2023-02-02')`);
    await onEach(`alter table one.pay attach partition one.pay_3 ${year(2023)}`);
    await cluster.query(0, 'alter table one.pay detach partition one.pay_1');
    await healthSays(cluster, /some writes to partition one.pay_3 are not replicated/);
  });
  expect(await count('one_pay', 'one.pay')).toBe(42);
  await cluster.query(1, 'drop table one.pay_1');
  await cluster.query(0, 'truncate one.pay_1; delete from one.pay_3 where id = 1');
  expect(await count('one_pay', 'one.pay')).toBe(41);
  expect(await textsOf(0, `select from pg_trigger where tgrelid = 'one.pay_1'::regclass`)).toEqual([]);
  await cluster.query(0, 'drop table one.pay_1');
});

test('a row waits for its partition, unless that is dropped everywhere', async () => {
  const create = (node: number, at: number) =>
    cluster.query(node, `create table one.pay_${at} partition of one.pay ${year(at)}`);
  const pauses = (wanted: number) =>
    eventually(
      `there are ${wanted} pauses`,
      async () => (await textsOf(0, 'select from pgquorum.pause')).length === wanted,
    );
  // Drops the partition on one node after the other. Otherwise both nodes may delete its rows, and the resulting
  // conflicts would make the detach below fail.
  for (const node of cluster.places) {
    await cluster.query(node, 'drop table one.pay_rest');
    expect(await count('one_pay', 'one.pay')).toBe(21);
  }
  await create(1, 2024);
  await cluster.query(1, `insert into one.pay values (1, '2024-02-02')`);
  await pauses(1);
  await create(0, 2024);
  expect(await count('one_pay', 'one.pay')).toBe(22);
  await pauses(0);
  for (const node of cluster.places)
    await eventually(
      'the partition is noted',
      async () =>
        (
          await textsOf(
            node,
            'select from pgquorum.collection where partitions <> pgquorum.partitions_of(relation)',
          )
        ).length === 0,
    );
  await cluster.query(0, 'drop table one.pay_2024');
  expect(await count('one_pay', 'one.pay')).toBe(21);
  await cluster.query(1, `insert into one.pay values (2, '2024-02-02')`);
  await pauses(1);
  await cluster.query(1, 'drop table one.pay_2024');
  await pauses(0);
  expect(await count('one_pay', 'one.pay')).toBe(21);
});

test('a way out: the rows of a partition that came and went unnoticed do not pause a peer for good', async () => {
  await whileStopped(async () => {
    await cluster.query(1, `create table one.brief partition of one.pay ${year(2025)}`);
    await cluster.query(1, `insert into one.pay values (1, '2025-02-02'), (3, '2023-02-02')`);
    await cluster.query(1, 'drop table one.brief');
  });
  expect(await count('one_pay', 'one.pay')).toBe(22);
  await cluster.query(1, `delete from one.pay_3 where id = 3`);
  expect(await count('one_pay', 'one.pay')).toBe(21);
  await cluster.healthy();
});

test('no silent gap: a publication that names partitions instead of their table is corrected', async () => {
  await whileStopped(async () => {
    await cluster.query(1, 'alter publication pgquorum set (publish_via_partition_root = false)');
    await cluster.query(1, 'update one.pay set amount = 77');
  });
  await equal('one_pay', 'one.pay');
  expect(await textsOf(0, 'select distinct amount from one.pay')).toEqual(['(77)']);
  expect(await textsOf(1, 'select pubviaroot from pg_publication')).toEqual(['(t)', '(t)']);
  await cluster.healthy();
});

test('siblings stay open when their partition is dropped', async () => {
  await cluster.insist('PATCH', '/v1/collections/visit', { conflicts: { strategy: 'vector-clock' } });
  await whileStopped(async () => {
    await asApp(cluster, 0, 'delete from stay where id = 1');
    await asApp(cluster, 1, 'update stay set id = 1 where id = 1');
  });
  const open = `select from pgquorum.conflict where collection = 'visit' and state = 'open'`;
  await eventually('there is a sibling', async () => (await textsOf(0, open)).length === 1);
  await quietly(cluster, () => asApp(cluster, 0, 'drop table visit_1'));
  expect(await count('visit', 'stay')).toBe(3);
  expect(await textsOf(0, open)).toHaveLength(1);
});

test('pgquorum does not run a trigger that another role has put on a partition', async () => {
  await cluster.query(0, 'grant usage, create on schema one to shop; grant trigger on one.pay_3 to shop');
  await asApp(
    cluster,
    0,
    `create function one.mine() returns trigger language plpgsql as 'begin return new; end';
    create trigger mine before update on one.pay_3 for each row execute function one.mine()`,
  );
  await expect(cluster.query(0, 'update one.pay set amount = 1')).rejects.toMatchObject({ code: 'PQ030' });
  await asApp(cluster, 0, 'drop function one.mine cascade');
  await cluster.query(0, 'revoke all on one.pay_3 from shop; revoke all on schema one from shop');
});

test.each([
  `truncated_rows('pay'::regclass, 'id') t (id int)`,
  `place_partition_triggers('pay'::regclass)`,
  'delete_vanished(null, true)',
  'write_appeared(null)',
  'follow_partitions(null)',
  'place_moved_triggers()',
  'repartition(null, null)',
])('the application cannot call %s', async (call) => {
  await expect(asApp(cluster, 0, `select from pgquorum.${call}`)).rejects.toThrow(
    'permission denied for function',
  );
});

const tables = { pay: 'pay', one_pay: 'one.pay', sale_pay: 'sale.pay' };
const everything = () => Promise.all(Object.entries(tables).map(([name, table]) => equal(name, table)));

test('a node that joins gets all rows, and verification finds no difference', async () => {
  const before = await everything();
  const { name, url, zone } = cluster.nodes[2]!;
  const path = '/v1/replication/replicas';
  const refused = await cluster.call<{ job: { id: string } }>('POST', path, { name, url, zone });
  // The error contains the statements that create the tables which were attached individually.
  const { error } = await cluster.finished(refused.job.id);
  for (const [statements] of error!.detail.matchAll(/CREATE TABLE one\..*?(?=; and n3 |$)/gs))
    await cluster.query(2, statements);
  await job(path, { name, url, zone });
  cluster.places = [0, 1, 2];
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});

test('a restore brings the rows back', async () => {
  const before = await everything();
  const { id } = await job('/v1/backups');
  await cluster.query(
    1,
    Object.values(tables)
      .map((table) => `delete from ${table}`)
      .join('; '),
  );
  expect((await everything()).flat()).toEqual([]);
  await job('/v1/restores', { backup: id, collections: Object.keys(tables) });
  await eventually(
    'the rows are back',
    async () => (await everything()).flat().length === before.flat().length,
  );
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});

test('a restore makes a partitioned table that is gone, or a plain copy of it', async () => {
  const before = await equal('one_pay', 'one.pay');
  const indexes = `select indexrelid::regclass, indisvalid from pg_index
    where indrelid in (select relid from pg_partition_tree('one.pay'))`;
  const indexesBefore = await textsOf(0, indexes);
  const { id } = await job('/v1/backups');
  expect(await cluster.gateway.send('POST', '/v1/collections/one_pay/detach')).toMatchObject({
    status: 204,
  });
  for (const node of cluster.places) {
    await eventually(
      'it is detached',
      async () =>
        (await textsOf(node, `select from pgquorum.collection where name = 'one_pay'`)).length === 0,
    );
    const ours = `select from pg_trigger where tgrelid = any (pgquorum.tree_of('one.pay'::regclass))`;
    await eventually('its triggers are gone', async () => (await textsOf(node, ours)).length === 0);
    await cluster.query(node, 'drop table one.pay');
  }
  const replicated = await equal('pay');
  await quietly(cluster, () => asApp(cluster, 0, 'drop table pay'));
  await schemasConverged(cluster);
  await cluster.healthy();
  await job('/v1/restores', { backup: id, collections: ['one_pay', 'pay'] });
  expect(await equal('pay')).toEqual(replicated);
  await quietly(cluster, () => asApp(cluster, 0, 'drop table pay_4'));
  await asApp(cluster, 2, 'delete from pay_2');
  await schemasConverged(cluster);
  expect(await count('pay')).toBe(replicated.length - 3);
  expect(await equal('one_pay', 'one.pay')).toEqual(before);
  expect(await textsOf(2, indexes)).toEqual(indexesBefore);
  await cluster.query(2, 'delete from one.pay_3');
  expect(await count('one_pay', 'one.pay')).toBe(before.length - 1);
  await job('/v1/restores', { backup: id, collections: ['one_pay'], as: 'copied' });
  expect(await equal('copied', 'one.copied')).toEqual(before);
});
