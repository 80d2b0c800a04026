/**
 * Tables with unusual types, names and properties. Each test adds its tables, and the last tests copy, verify and
 * restore all of them. The tests share a cluster, and run in order.
 */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { keyHash } from '#core/model/placement/key-hash.ts';
import { quoteName, quoteText } from '#core/postgres/identifier.ts';
import { eventually } from '#testing/wait.ts';
import { archivedKeys, scheduleOn } from '../features/backup/scheduling.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, atOnce, outcome, startApplication } from './application.ts';
import { edgeValues } from './edge-values.ts';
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

/** The last test makes these writes between its backup and the moment that it restores, and then undoes them. */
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

test('an enum can be a key, or a part of one', async () => {
  await migrate(`create type "Role" as enum ('writer', 'admin', 'it''s "odd"');
    create schema real_estate; create type real_estate.kind as enum ('house', 'flat');
    create table role (name "Role" primary key, embedding vector(2), note text);
    create table member (id int, role "Role", kind real_estate.kind, note text, primary key (id, role, kind))`);
  await asApp(
    cluster,
    0,
    `insert into role select r, null, ${longText} from unnest(enum_range(null::"Role")) r;
     insert into member select n, r, 'flat' from generate_series(1, 20) n, unnest(enum_range(null::"Role")) r`,
  );
  await equal('member');
  await asApp(cluster, 1, `update role set embedding = '[1,1]'; delete from member where id > 2`);
  await equal('role');
  await atOnce(cluster, `update member set note = 'a'`, `update member set note = 'b'`);
  expect(await equal('member')).toHaveLength(6);

  await migrate(`alter type "Role" add value 'guest' before 'admin'`);
  await known('role');
  const vectors = '/v1/collections/role/vectors';
  await ok('POST', `${vectors}?consistency=all`, { vectors: [{ id: 'guest', embedding: [1, 0] }] });
  expect(await ok('GET', `${vectors}/guest`)).toMatchObject({ id: 'guest' });
  expect(await ok('POST', '/v1/collections/role/search', { embedding: [1, 0], k: 1 })).toMatchObject({
    matches: [{ id: 'guest' }],
  });
  const { items } = await ok<{ items: { id: string }[] }>('POST', `${vectors}/list`, {});
  expect(items.map(({ id }) => id)).toEqual(['writer', 'guest', 'admin', `it's "odd"`]);
  expect(await cluster.gateway.send('GET', `${vectors}/nobody`)).toMatchObject({ status: 400 });
  later.push({
    archived: `update role set embedding = '[2,2]'; insert into member values (9, 'guest', 'house')`,
    undone: `delete from role; update member set note = 'lost'`,
  });
});

test('the enum of a key can be renamed, get other labels, be replaced and be dropped', async () => {
  await migrate(`create type size as enum ('s', 'm', 'l'); create table shirt (size size primary key, n int, note text);
    insert into shirt values ('s', 0, ''), ('m', 0, ${longText})`);
  for (const sql of [
    `alter type size rename value 's' to 'small'`,
    'alter type size rename to fit',
    `create type fit_new as enum ('m', 'small'); alter table shirt alter size type fit_new using size::text::fit_new;
     alter type fit rename to fit_old; alter type fit_new rename to fit; drop type fit_old`,
  ]) {
    await migrate(`update shirt set n = n + 1; ${sql}; update shirt set n = n + 1`);
    await equal('shirt');
    await asApp(cluster, 1, 'update shirt set n = n + 1');
    await equal('shirt');
    const shards = await cluster.query<{ key: string; shard: number }>(
      1,
      'select size::text as key, shard from pgquorum.version_shirt',
    );
    expect(shards).toEqual(shards.map(({ key }) => ({ key, shard: keyHash(key) % 4 })));
  }
  expect(await textsOf(0, 'select size, n from shirt')).toEqual(['(m,9)', '(small,9)']);
  expect(await refusalOf('drop type fit cascade')).toMatch(/^PQ064 .*without a primary key/);
  await migrate('delete from shirt; drop type fit cascade');
  expect((await cluster.everywhere(`select from pgquorum.collection where name = 'shirt'`)).flat()).toEqual(
    [],
  );
});

test('a domain over an enum is refused as a key, because Postgres cannot compare its values', async () => {
  expect(await refusalOf('create domain job as "Role"; create table staff (job job primary key)')).toMatch(
    /^PQ065 .*use the enum itself/,
  );
});

test('tables with an enum key and an identity column are attached', async () => {
  for (const node of [0, 1, 2])
    await cluster.query(
      node,
      `create schema own; create type own.day as enum ('mon', 'tue', 'wed');
       create type own.odd as enum (${node === 0 ? `'a', 'b'` : `'b', 'a'`});
       create table own.odd_keys (id own.odd primary key);
       create table own.shift (day own.day primary key, nr int generated always as identity, note text)`,
    );
  await cluster.query(2, 'alter sequence own.shift_nr_seq restart 200');
  await cluster.query(1, 'alter sequence own.shift_nr_seq restart 100');
  await cluster.query(0, `insert into own.shift (day) values ('mon'), ('tue')`);
  await cluster.query(1, `insert into own.shift (day) values ('tue'), ('wed')`);
  await job('/v1/collections/shift/attach', { table: 'own.shift', merge: 'all', allow: { sequences: true } });
  await cluster.query(1, 'update own.shift set nr = default');
  expect(await equal('shift', 'own.shift')).toHaveLength(3);
  const refused = await cluster.call('POST', '/v1/collections/odd_keys/attach', { table: 'own.odd_keys' });
  expect(JSON.stringify(refused)).toMatch(/attach_refused.*other labels/);
});

/** The built-in types of which a column can be, without arrays. Without libxml, Postgres has no values of `xml`. */
async function builtInTypes(): Promise<string[]> {
  const types = await cluster.query<{ name: string }>(
    0,
    `select t.typname as name from pg_type t where t.typnamespace = 'pg_catalog'::regnamespace
       and t.typtype not in ('p', 'c') and not exists (select from pg_type e where e.typarray = t.oid) order by 1`,
  );
  const lacksXml = (await refusalOf(`select xml '<a/>'`)).startsWith('0A000');
  return types.map(({ name }) => name).filter((name) => name !== 'xml' || !lacksXml);
}

test('each built-in type without edge values is refused, also inside other types', async () => {
  const accepted: string[] = [];
  for (const name of (await builtInTypes()).filter((name) => !(name in edgeValues)))
    for (const type of name === 'oid' ? [name] : [name, 'wrapped[]']) {
      const answer = await refusalOf(
        `create type wrapped as (value ${name}); create table unfit (id int primary key, value ${type}); select 1 / 0`,
      );
      if (!/^PQ065 .*column value has a type.*: use \w+/.test(answer))
        accepted.push(`${name} in ${type}: ${answer}`);
    }
  expect(accepted).toEqual([]);
  expect(
    await refusalOf(
      'create type span as range (subtype = tsquery); create table unfit (id int primary key, s span)',
    ),
  ).toMatch(/^PQ065 .*column s has a type/);
});

test('such a type cannot get into a column through its composite type', async () => {
  await migrate(`create table address (id int primary key);
    create table letter (id int primary key, rank ranked, address address)`);
  for (const sql of [
    'alter type ranked add attribute rights aclitem',
    'alter table address add rights aclitem[]',
  ])
    expect(await refusalOf(sql)).toMatch(/^PQ065 .*has a type/);
});

test('the edge values of all other built-in types arrive, also in arrays, domains and composites', async () => {
  const names = (await builtInTypes()).filter((name) => name in edgeValues);
  // Tables with names of database objects or with a tsquery take other paths, so they must not hide the usual one.
  const tables = Map.groupBy(names, (name) => /^(reg|tsquery)/.exec(name)?.[0] ?? 'usual');
  await migrate('create table marker (id int primary key)');
  for (const [kind, types] of tables) {
    const typeOf = (name: string): string => `pg_catalog.${quoteName(name)}`;
    const columns = (suffix: string) => types.map((name) => `"${name}" ${typeOf(name)}${suffix}`).join(', ');
    await migrate(`create table plain_${kind} (id int primary key, n int, ${columns('')});
      create type all_${kind} as (${columns('')}); create domain some_${kind} as all_${kind};
      create table nested_${kind} (id int primary key, n int, ${columns('[]')}, whole some_${kind}[])`);
    const count = Math.max(...types.map((name) => edgeValues[name]!.length));
    const rowOf = (id: number, wrap: (value: string, type: string) => string): string =>
      types
        .map((name) =>
          wrap(
            `${quoteText(edgeValues[name]![id % edgeValues[name]!.length]!)}::${typeOf(name)}`,
            typeOf(name),
          ),
        )
        .join(', ');
    const insert = (id: number): string => {
      const values = rowOf(id, (value) => value);
      const arrays = rowOf(id, (value, type) =>
        id === 0 ? `'{}'::${type}[]` : `array_fill(${value}, '{2,1}', '{-3,7}')`,
      );
      return `insert into plain_${kind} values (${id}, 0, ${values});
        insert into nested_${kind} values (${id}, 0, ${arrays}, array[row(${values})::some_${kind}, null])`;
    };
    const inserts = (first: number, length: number): string =>
      Array.from({ length }, (_, at) => insert(first + at)).join(';');
    const both = (sql: string): string =>
      ['plain', 'nested'].map((form) => sql.replace('%', `${form}_${kind}`)).join(';');
    // A small transaction is applied by an insert, a large one by `copy`.
    await asApp(cluster, 0, inserts(0, count));
    await asApp(cluster, 0, inserts(count, 20));
    for (const form of ['plain', 'nested']) expect(await equal(`${form}_${kind}`)).toHaveLength(count + 20);
    await atOnce(cluster, both('update % set n = 1'), both('update % set n = 2'));
    for (const form of ['plain', 'nested']) await equal(`${form}_${kind}`);
    later.push({ archived: both('update % set n = 3'), undone: both('delete from %') });
  }
});

test('a check of a domain is refused as not valid if rows violate it, because no node could receive them', async () => {
  await migrate(`create domain amount as int; create table stock (id int primary key, amounts amount[]);
    insert into stock values (1, '{-1}')`);
  expect(await refusalOf('alter domain amount add check (value > 0) not valid')).toMatch(/^PQ065 .*stock/);
  await migrate('alter domain amount add check (value > -5) not valid');
});

/** Aliases, variables and column names in our statements, keywords, and characters that need care. */
const hostileNames = [
  ...'excluded new old t v u k r n c o g s found tg_op new_rows old_rows gone given steps part0 updated'.split(
    ' ',
  ),
  ...'k0 c0 ord place step key value text row select user table default null C id_ before count'.split(' '),
  ...'a b|A.b|%s %I|100%|--|/*|a;b|?|:a|日本語'.split('|'),
  'ü'.repeat(31),
  'x'.repeat(63),
];
/** Replicated schema changes refuse these for tables, schemas and keys. */
const quotingNames = [`it's`, 'a"b', '$1', '$body$', '$$', 'a\\b', 'a\nb', `$&$'`];

const collectionOf = async (table: string): Promise<string> =>
  (
    await cluster.query<{ name: string }>(
      0,
      'select name from pgquorum.collection where relation = $1::regclass',
      [table],
    )
  )[0]!.name;

interface TextTable {
  /** Quoted. */
  readonly table: string;
  /** All have the type text. The first is in the key. */
  readonly columns: readonly string[];
}

const createSql = ({ table, columns }: TextTable, keyLength: number): string =>
  `create table ${table} (${columns.map((name) => `${quoteName(name)} text`).join()},
     primary key (${columns.slice(0, keyLength).map(quoteName).join()}))`;

/** Writes the tables in every way, and waits after each step until the nodes agree. */
async function exercise(tables: readonly TextTable[]): Promise<void> {
  const each = (sqlOf: (table: string, first: string, last: string, values: string) => string): string =>
    tables
      .map(({ table, columns }) =>
        sqlOf(table, quoteName(columns[0]!), quoteName(columns.at(-1)!), columns.map(() => 'i').join()),
      )
      .join(';');
  const insert = (from: number, to: number): string =>
    each(
      (table, _, __, values) =>
        `insert into ${table} select ${values} from generate_series(${from}, ${to}) i`,
    );
  const set = (value: string, key: string): string =>
    each((table, first, last) => `update ${table} set ${last} = ${value} where ${first} = '${key}'`);
  const agree = async (): Promise<void> => {
    for (const { table } of tables) await equal(await collectionOf(table), table);
  };
  await asApp(cluster, 0, insert(1, 1));
  await asApp(cluster, 0, insert(2, 20));
  await asApp(cluster, 0, set(`'changed'`, '3'));
  await asApp(
    cluster,
    0,
    each((table, first) => `delete from ${table} where ${first} = '2'`),
  );
  await agree();
  await atOnce(cluster, set(`'a'`, '4'), set(`'b'`, '4'));
  await agree();
  later.push({
    archived: `${insert(21, 21)}; ${set(`'c'`, '5')}`,
    undone: each((table) => `truncate ${table}`),
  });
}

test('tables, schemas, types and columns may have the names that our statements use', async () => {
  const keyLength = 6;
  const tables: TextTable[] = [];
  for (let at = 0; at < hostileNames.length; at += keyLength) {
    const names = [...hostileNames.slice(at), ...hostileNames.slice(0, at)];
    const table = `${quoteName(names[1]!)}.${quoteName(names[2]!)}`;
    tables.push({ table, columns: [...names, ...quotingNames, '__request', '__key_0', '__me'] });
    await migrate(`create schema ${quoteName(names[1]!)}; ${createSql(tables.at(-1)!, keyLength)}`);
  }
  await exercise(tables);
  const type = quoteName(`a "%s' $1`);
  await migrate(`create type ${type} as enum ('a'); create type "interval" as enum ('month');
    create table plan (id int primary key, a ${type}, b ${type}[], c public."interval");
    insert into plan values (1, 'a', '{a}', 'month')`);
  expect(await equal('plan')).toEqual(['(1,a,{a},month)']);
  for (const name of quotingNames.map(quoteName))
    for (const sql of [
      `create table ${name} (id int primary key)`,
      `create table odd (${name} int primary key)`,
    ])
      expect(await refusalOf(sql)).toMatch(/^PQ065 .*unusual name/s);
});

test('a table may have only its key, or nearly as many columns as Postgres allows', async () => {
  const narrow = { table: 'narrow', columns: ['id'] };
  // The replay of an archive needs two more.
  const broad = { table: 'broad', columns: Array.from({ length: 1598 }, (_, at) => `c${at}`) };
  await migrate(`${createSql(narrow, 1)}; ${createSql(broad, 1)}`);
  await exercise([narrow, broad]);
});

test('an attached table may also have names with quotes', async () => {
  const tables = quotingNames.map((name) => ({ table: `own.${quoteName(name)}`, columns: [name, 'note'] }));
  for (const node of [0, 1, 2])
    await cluster.query(
      node,
      `${tables.map((table) => createSql(table, 1)).join(';')};
       grant usage on schema own to shop; grant all on all tables in schema own to shop`,
    );
  const unfit = tables.find(({ table }) => table.includes('$body$'))!;
  const refused = await cluster.call('POST', '/v1/collections/unfit/attach', { table: unfit.table });
  expect(JSON.stringify(refused)).toMatch(/attach_refused.*would end the text/);
  const fit = tables.filter((table) => table !== unfit);
  for (const [at, { table }] of fit.entries()) await job(`/v1/collections/quoted_${at}/attach`, { table });
  await exercise(fit);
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
  await job('/v1/replication/replicas', { name, url, zone, allow: { sequences: true } });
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
