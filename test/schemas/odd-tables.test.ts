/**
 * Tables with unusual types, names and properties. Each test adds its tables, and the last tests copy, verify and
 * restore all of them. The tests share a cluster, and run in order.
 */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { archivedKeys, scheduleOn } from '../backup/scheduling.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, atOnce, outcome, startApplication } from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-odd-tables-'));
beforeAll(async () => {
  const env = {
    PGQUORUM_BACKUP_TARGET: folder,
    PGQUORUM_ARCHIVE_INTERVAL_MS: '500',
    PGQUORUM_FAILURE_TIMEOUT_MS: '60000',
  };
  cluster = await startApplication({ count: 2, spare: 1, env });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const { job, textsOf, equal, known } = checksOf(() => cluster);

/** Runs a migration on the first node, and waits until all nodes have run it. */
async function migrate(sql: string): Promise<void> {
  await asApp(cluster, 0, sql);
  await eventually('all nodes have the schema change', async () => {
    const lasts = await Promise.all(
      cluster.places.map((place) => textsOf(place, 'select max(number) from pgquorum.schema_change')),
    );
    return new Set(lasts.flat()).size === 1;
  });
}

const refusalOf = (sql: string): Promise<string> => outcome(asApp(cluster, 0, sql));

/** Sends a request, expects status 200, and returns the body. */
async function ok<T = unknown>(method: string, path: string, body?: object): Promise<T> {
  const answer = await cluster.gateway.send(method, path, { body });
  expect(answer).toMatchObject({ status: 200 });
  return answer.body as T;
}

/** What the last test writes between its backup and the moment that it restores, and what it then undoes. */
const later: { readonly archived: string; readonly undone: string }[] = [];

test('an empty tsquery arrives, also inside other types, and the other queries keep their structure', async () => {
  await migrate(`create domain wish as tsquery not null; create type ranked as (query tsquery, note text);
    create type spoken as (language regconfig, query tsquery);
    create table search (id int primary key, query tsquery, wish wish, many tsquery[], ranks ranked[], n int unique);
    create table phrase (id int primary key, spoken spoken)`);
  const insert = (first: number, last: number): string =>
    `insert into search select n, q, q, array[q, 'a', null], array[(q, ''), ('b', null)]::ranked[], n
       from generate_series(${first}, ${last}) n, plainto_tsquery('english', 'the') q;
     insert into phrase values (${first}, ('english', ''))`;
  await asApp(cluster, 0, insert(1, 1));
  await asApp(cluster, 0, insert(2, 40));
  await asApp(cluster, 0, `update search set query = 'a & (b & c)' where id = 2`);
  expect(await equal('search')).toHaveLength(40);
  expect(await equal('phrase')).toHaveLength(2);
  expect(await textsOf(1, `select id from search where query = 'a & (b & c)'`)).toEqual(['(2)']);

  await atOnce(cluster, 'update search set n = -1 where id = 1', 'update search set n = -2 where id = 1');
  await eventually('each node has the loser', async () => {
    const losers = await cluster.everywhere(
      `select loser_row ->> 'many' as many from pgquorum.conflict where collection = 'search'`,
    );
    expect(losers).toEqual(losers.map(() => [{ many: `{"",'a',NULL}` }]));
    return true;
  });
  await equal('search');
  later.push({ archived: insert(41, 42), undone: `update search set query = 'x'; delete from phrase` });
});

test('a table may have the name excluded', async () => {
  await migrate('create table excluded (id int primary key, embedding vector(2), n int)');
  await asApp(cluster, 0, 'insert into excluded values (1, null, 1), (2, null, 2)');
  await equal('excluded');
  await asApp(cluster, 1, 'update excluded set n = n + 10');
  expect(await equal('excluded')).toEqual(['(1,,11)', '(2,,12)']);
  await atOnce(cluster, 'update excluded set n = 3', 'update excluded set n = 4');
  await known('excluded');
  await ok('POST', '/v1/collections/excluded/vectors', { vectors: [{ id: '3', embedding: [1, 2] }] });
  expect(await equal('excluded')).toHaveLength(3);
  later.push({ archived: 'update excluded set n = 5', undone: 'delete from excluded where id = 1' });
});

test('rules act only on the node where the statement runs', async () => {
  await migrate(`create table account (id int primary key, balance int, is_closed boolean default false);
    create table audit (id serial primary key, what text);
    create rule opened as on insert to account do also insert into audit (what) values ('opened');
    create rule changed as on update to account do also insert into audit (what) values ('changed');
    create rule closed as on delete to account do instead update account set is_closed = true where id = old.id;
    create rule kept as on update to audit do instead nothing`);
  await asApp(cluster, 0, 'insert into account values (1, 10)');
  await equal('account');
  await asApp(cluster, 1, 'update account set balance = 20');
  await equal('account');
  await asApp(cluster, 0, 'delete from account');
  expect(await equal('account')).toEqual(['(1,20,t)']);
  expect(await equal('audit')).toHaveLength(3);
  for (const mode of ['always', 'replica'])
    expect(await refusalOf(`alter table account enable ${mode} rule opened`)).toMatch(
      /^PQ065 .*rule opened would act again/,
    );
  later.push({
    archived: 'insert into account values (2, 5)',
    undone: 'update account set balance = 0; insert into account values (3, 0); truncate audit',
  });
});

const longText = `(select string_agg(md5(n::text), '') from generate_series(1, 300) n)`;

test('a replica identity that has a generated column is refused, whichever comes first', async () => {
  const twice = 'twice int not null generated always as (2 * n)';
  const table = 'create table doubled (id int primary key, n int';
  for (const sql of [
    `${table}, ${twice} stored); alter table doubled replica identity full`,
    `${table}, ${twice} virtual); alter table doubled replica identity full`,
    `${table}); alter table doubled replica identity full; alter table doubled add ${twice} stored`,
    `${table}, ${twice} stored unique); alter table doubled replica identity using index doubled_twice_key`,
    `${table}, ${twice} stored) partition by hash (id);
     create table part partition of doubled for values with (modulus 1, remainder 0);
     alter table part replica identity full`,
  ])
    expect(await refusalOf(sql)).toMatch(/^PQ065 .*generated column twice.*REPLICA IDENTITY DEFAULT/);
  await migrate(`${table}, ${twice} stored, half int generated always as (n / 2) virtual)`);
  await asApp(cluster, 1, 'insert into doubled values (1, 1); update doubled set n = 2');
  expect(await equal('doubled')).toEqual(['(1,2,4,1)']);
});

test.each([
  ['whole', 'full'],
  ['coded', 'using index coded_code'],
])('table %s is replicated with the replica identity %s', async (name, identity) => {
  await migrate(`create table ${name} (id int primary key, code int not null, note text);
    create unique index ${name}_code on ${name} (code); alter table ${name} replica identity ${identity}`);
  await asApp(cluster, 0, `insert into ${name} values (1, 1, ${longText}), (2, 2, 'short')`);
  await equal(name);
  for (const change of ['code = code + 10', 'id = id + 10'])
    await asApp(cluster, 1, `update ${name} set ${change}`);
  await equal(name);
  expect(await textsOf(0, `select id, code, length(note) > 100 from ${name}`)).toEqual([
    '(11,11,t)',
    '(12,12,f)',
  ]);
  later.push({ archived: `update ${name} set code = code + 10`, undone: `delete from ${name}` });
});

test('the index of a replica identity cannot be dropped, because Postgres would refuse all updates', async () => {
  expect(await refusalOf('drop index coded_code')).toMatch(/^PQ065 .*REPLICA IDENTITY DEFAULT/);
  expect(await refusalOf('alter table coded drop code')).toMatch(/^PQ065 .*REPLICA IDENTITY DEFAULT/);
});

test('a column that is generated always as identity has the value of its origin', async () => {
  await migrate(`create table ticket (id text primary key, nr bigint generated always as identity unique, note text);
    create table reply (id int primary key, ticket text references ticket on delete cascade);
    create table stub (id int primary key, nr int generated always as identity, note text);
    create table bare (id int generated always as identity primary key); insert into bare default values;
    alter table bare add nr int generated always as identity`);
  for (const [name, a, b] of [
    ['ticket', `'a'`, `'b'`],
    ['stub', '1', '2'],
  ] as const) {
    await asApp(cluster, 0, `insert into ${name} (id, note) values (${a}, ${longText})`);
    if (name === 'ticket') await asApp(cluster, 0, `insert into reply values (1, 'a')`);
    await equal(name);
    // The WAL leaves out the long note of the first update.
    for (const change of ['nr = default', `note = 'short'`, `nr = default, note = 'other'`]) {
      await asApp(cluster, 1, `update ${name} set ${change}`);
      await equal(name);
    }
    const insert = `insert into ${name} (id) values (${b})`;
    await atOnce(cluster, insert, insert);
    expect(await equal(name)).toHaveLength(2);
  }
  expect(await equal('reply')).toEqual(['(1,a)']);
  expect(await equal('bare')).toHaveLength(1);
  later.push({
    archived: `update stub set nr = default; update ticket set nr = default where id = 'a'`,
    undone: `update stub set nr = default; update ticket set note = 'lost'`,
  });
});

async function everything(): Promise<Record<string, string[]>> {
  const collections = await cluster.query<{ name: string; relation: string }>(
    0,
    'select name, relation::text from pgquorum.collection',
  );
  const all: Record<string, string[]> = {};
  for (const { name, relation } of collections) all[name] = await equal(name, relation);
  return all;
}

test('a node that joins gets all rows, a resync changes nothing, and verification finds no difference', async () => {
  const before = await everything();
  const { name, url, zone } = cluster.nodes[2]!;
  await job('/v1/replication/replicas', { name, url, zone });
  cluster.places = [0, 1, 2];
  await job(`/v1/replication/replicas/${cluster.nodes[1]!.name}/sync`);
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});

test('a backup and its archive restore all rows', async () => {
  const backup = await scheduleOn(cluster);
  for (const { archived } of later) await asApp(cluster, 0, archived);
  const before = await everything();
  const time = new Date().toISOString();
  await archivedKeys(cluster, folder, backup);
  await cluster.insist('DELETE', '/v1/backups/schedule');
  for (const { undone } of later) await asApp(cluster, 1, undone);
  expect(await everything()).not.toEqual(before);
  await job('/v1/restores', { backup, to: { time }, allowIncomplete: true });
  await cluster.caughtUp();
  expect(await everything()).toEqual(before);
  expect((await cluster.everywhere('table pgquorum.dead_letter')).flat()).toEqual([]);
});
