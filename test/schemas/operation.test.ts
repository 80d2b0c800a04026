/**
 * What migration tools and operators send besides plain changes, and schema changes while nodes come and go. The tests
 * share a cluster, and run in order.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { appUrl, asApp, asksOn, healthSays, schemasConverged, startApplication } from './application.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startApplication({ count: 2, spare: 1 });
  await asApp(
    cluster,
    0,
    `${atEachStart.join(';')}; insert into item values (1, 5), (2, 5)`.replace('concurrently', ''),
  );
  await schemasConverged(cluster);
});
afterAll(() => cluster[Symbol.asyncDispose]());

const node = (at: number) => cluster.nodes[at]!;
const history = (): Promise<object[]> => cluster.query(0, 'select number from pgquorum.schema_change');

const atEachStart = [
  'select pg_advisory_xact_lock(1); create extension if not exists vector',
  'create table if not exists item (id int primary key, price int)',
  'alter table item add column if not exists note text',
  'alter table item drop column if exists gone, drop constraint if exists gone',
  'create index concurrently if not exists item_price on item (price)',
  'create unique index if not exists item_id on item (id, price)',
  `create or replace function cents(int) returns int language sql as 'select $1 * 100'`,
  `do $$ begin create type mood as enum ('a'); exception when duplicate_object then null; end $$`,
  `alter type mood add value if not exists 'a'`,
];

test('statements that change nothing run on any node, and are not recorded', async () => {
  const before = await history();
  for (const at of cluster.places)
    for (const sql of [
      ...atEachStart,
      'create unique index concurrently if not exists item_id on item (id, price)',
      'reindex table item',
      'reindex table concurrently item',
    ])
      await asApp(cluster, at, sql).catch(({ message }: Error) => expect({ at, sql, message }).toBeNull());
  expect(await history()).toEqual(before);
  expect(await asksOn(cluster, 1)).toBe(0);
  const changes = [
    `create or replace function cents(int) returns int language sql as 'select $1 * 10'`,
    'alter table item add column if not exists note text, add column if not exists more text',
    'create index concurrently if not exists item_more on item (note)',
    'alter table item alter price type int using price * 1',
  ];
  for (const sql of changes) await asApp(cluster, 1, sql);
  expect(await cluster.query(1, `select from pgquorum.schema_change where node = 'n2'`)).toHaveLength(
    changes.length,
  );
  // Until then, n1 may have an invalid index, and refuses to reindex its table.
  await schemasConverged(cluster);
  await asApp(
    cluster,
    0,
    `reindex table item; ${atEachStart[2]}; alter table item add size int; comment on table item is 'x'`,
  );
  await schemasConverged(cluster);
});

test('one transaction makes an enum, adds a value, and uses it', async () => {
  await asApp(
    cluster,
    0,
    `create type state as enum ('new'); alter type state add value 'paid';
    create table bill (id int primary key, state state default 'paid'); insert into bill values (1)`,
  );
  await schemasConverged(cluster);
});

test('health names what differs between the schemas of the nodes', async () => {
  await using operator = await cluster.session(node(1).url, { application_name: 'pgquorum by hand' });
  await operator.query(`drop index item_price; alter table item add constraint cheap check (price < 9);
    alter table item alter note set default 'x'`);
  const text = await healthSays(cluster, /schemas_differ/);
  expect(text).toContain('n2 lacks index public.item_price');
  expect(text).toContain('n1 lacks constraint cheap on public.item');
  expect(text).toContain('column public.item.note differs');
  await followAdvice(cluster.gateway, { code: 'schemas_differ' }, async ({ says }) => {
    says(/PGAPPNAME='pgquorum by hand'/);
    await operator.query(`create index item_price on item (price); alter table item drop constraint cheap;
    alter table item alter note drop default`);
  });
  await cluster.healthy();
});

test('a join waits for a schema change that runs, and later ones are refused until it has ended', async () => {
  await using tool = await cluster.session(appUrl(cluster, 0));
  await tool.query(`begin; alter table item add early int default 1; create view cheap as select id from item;
    create table early (id int primary key); insert into early values (1)`);
  const { name, url, zone } = node(2);
  const body = { name, url, zone };
  const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', body);
  const waitingSql = `select from pg_stat_activity where datname = current_database() and query like '%try_advisory%'
    and application_name = 'pgquorum joining'`;
  await eventually('the join waits', async () => (await cluster.query(0, waitingSql)).length > 0);
  await tool.query('commit');
  let views = 0;
  const refusal = await eventually('a change is refused', () =>
    tool.query(`create view v${(views += 1)} as select`).then(
      () => null,
      (cause: unknown) => cause,
    ),
  );
  expect(refusal).toMatchObject({ code: 'PQ063', message: expect.stringContaining('a node is joining') });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 1, 2];
  await tool.query('alter table item add late int');
  await schemasConverged(cluster);
  await cluster.healthy();
});

test('the schema node is lost with a change that only one other node has', async () => {
  await using reader = await cluster.session(appUrl(cluster, 2));
  await reader.query('begin; select from item');
  await asApp(cluster, 0, 'alter table item add last int; update item set last = price * 100');
  await eventually('node 1 has it', () => asApp(cluster, 1, 'select last from item'));
  const database = new URL(node(0).url).pathname.slice(1);
  const server = { url: node(0).superUrl.replace(`/${database}`, '/postgres') };
  await query(server, `alter database ${database} allow_connections false`);
  try {
    await query(server, 'select pg_terminate_backend(pid, 60000) from pg_stat_activity where datname = $1', [
      database,
    ]);
    await asApp(cluster, 1, 'insert into item (id, last) values (3, 1)');
    await reader.query('commit');
    const move = () => cluster.gateway.send('POST', '/v1/schema-changes', { body: { node: node(2).name } });
    expect((await move()).body).toMatchObject({ detail: expect.stringContaining('remove it as lost') });
    const { body } = await eventually('the removal begins', async () => {
      const answer = await cluster.gateway.send(
        'DELETE',
        '/v1/replication/replicas/n1?lost=true&despite=55000',
      );
      return answer.status === 202 && answer;
    });
    expect(await cluster.finished((body as { job: { id: string } }).job.id, longWait)).toMatchObject({
      state: 'done',
    });
    cluster.places = [1, 2];
    await asApp(cluster, 2, 'alter table item drop late');
    await schemasConverged(cluster);
    expect(await asApp(cluster, 2, 'select sum(last)::int from item')).toEqual([{ sum: 1001 }]);
    await cluster.healthy();
  } finally {
    await query(server, `alter database ${database} allow_connections true`);
  }
});
