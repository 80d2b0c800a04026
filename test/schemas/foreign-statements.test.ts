/** Statements from third-party migrations that once failed, or silently changed data. The tests run in order. */
import { chmodSync, mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { readKeyText } from '#core/changelog/wal/values.ts';
import { keyPartProblem } from '#core/tables/row-address.ts';
import { comparableSql } from '#core/postgres/expressions.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { followAdvice, healthOf } from '../health/health-fixture.ts';
import {
  appUrl,
  asApp,
  atOnce,
  prepareForMigrations,
  quietly,
  schemasConverged,
  startApplication,
  withoutAsking,
} from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
const databaseOf = (at: number): string => new URL(cluster.nodes[at]!.url).pathname.slice(1);

/** The Postgres of the tests has no extension that a plain role may create, such as pg_trgm. So this adds one. */
async function offerExtension(): Promise<void> {
  const folder = join(cluster.folder, 'extension');
  mkdirSync(folder);
  chmodSync(cluster.folder, 0o755);
  writeFileSync(
    join(folder, 'greeting.control'),
    `default_version = '1'\ntrusted = true\nrelocatable = true\n`,
  );
  writeFileSync(join(folder, 'greeting--1.sql'), 'create function greeting() returns int return 1');
  for (const at of cluster.nodes.keys())
    await asSuper(
      at,
      `alter database ${databaseOf(at)} set extension_control_path = '$system:${cluster.folder}'`,
    );
}

beforeAll(async () => {
  cluster = await startApplication({
    count: 2,
    spare: 1,
    tuning: { transactionBytesMax: 256 * 1024 },
  });
});
afterAll(() => cluster[Symbol.asyncDispose]());

const { job, equal, textsOf, whileStopped, known } = checksOf(() => cluster);
const run = (sql: string) => asApp(cluster, 0, sql);
const asSuper = (at: number, sql: string) => query({ url: cluster.nodes[at]!.superUrl }, sql);
const draw = async (at: number, sequence: string): Promise<number> =>
  (await asApp<{ n: number }>(cluster, at, `select nextval('${sequence}')::float8 as n`))[0]!.n;
const drawAll = (sequence: string) => Promise.all(cluster.places.map((at) => draw(at, sequence)));

test('a filled table gets a new key in one statement, and each row exists once', async () => {
  await run(`create table payment (shop int, number int, cents int, primary key (shop, number));
    insert into payment select 1, g, 100 from generate_series(1, 10) g`);
  await schemasConverged(cluster);
  await quietly(cluster, () =>
    run(
      'alter table payment drop constraint payment_pkey, add id uuid primary key default gen_random_uuid()',
    ),
  );
  await asApp(cluster, 1, 'update payment set cents = 7 where number = 1');
  expect(await equal('payment')).toHaveLength(10);
  await schemasConverged(cluster);
  expect(await run('select sum(cents)::int from payment')).toEqual([{ sum: 907 }]);
});

test.each([
  ['task', 'in one transaction', (statements: string[]) => [statements.join(';')]],
  ['step', 'in several', (statements: string[]) => statements],
])('%s gets a key that the migration fills %s, and other tables refer to it', async (table, _, send) => {
  await run(`create table ${table} (dag text, n int, body text, primary key (dag, n));
    create table ${table}_note (id int primary key, dag text, n int, foreign key (dag, n) references ${table});
    insert into ${table} select 'a', g, case when g < 4 then (
      select string_agg(md5(g || '.' || i), '') from generate_series(1, 500) i) end from generate_series(1, 1500) g;
    insert into ${table}_note values (1, 'a', 2)`);
  await schemasConverged(cluster);
  await quietly(cluster, async () => {
    for (const sql of send([
      `alter table ${table} add id uuid`,
      `alter table ${table} drop constraint ${table}_pkey cascade`,
      `update ${table} set id = gen_random_uuid(); delete from ${table} where n = 1`,
      `alter table ${table} alter id set not null`,
      `alter table ${table} add primary key (id)`,
      `alter table ${table}_note add task uuid; update ${table}_note o set task = t.id from ${table} t where t.n = o.n`,
      `alter table ${table}_note add foreign key (task) references ${table}`,
      `alter table ${table} rename dag to graph`,
    ]))
      await run(sql);
  });
  await schemasConverged(cluster);
  expect(await equal(table)).toHaveLength(1499);
});

test('rows from before the change arrive under their old key, although the new one has no new column', async () => {
  await run('create table seat (line int, place int, hall int not null, primary key (line, place))');
  await schemasConverged(cluster);
  await quietly(cluster, () =>
    whileStopped(() =>
      run(`insert into seat values (1, 1, 1), (1, 2, 1);
        alter table seat drop constraint seat_pkey, add primary key (hall, line, place)`),
    ),
  );
  await asApp(cluster, 1, 'insert into seat values (1, 1, 2)');
  expect(await equal('seat')).toHaveLength(3);
  await cluster.healthy();
});

test('a table stays closed while it has no key, and keeps its rows if it gets none', async () => {
  let writing!: Promise<unknown>;
  await quietly(cluster, async () => {
    await run('alter table seat drop constraint seat_pkey');
    const sql = `select from pgquorum.collection where name = 'seat'`;
    await eventually('it is no collection', async () => (await cluster.query(1, sql)).length === 0);
    writing = asApp(cluster, 1, 'insert into seat values (9, 9, 9)').catch((cause: unknown) => cause);
    const waiting = `select from pg_stat_activity where datname = current_database() and wait_event = 'PgSleep'`;
    await eventually('the writer waits', async () => (await asSuper(1, waiting)).length > 0);
  });
  expect(await writing).toEqual([]);
  expect(
    [await textsOf(0, 'table seat'), await textsOf(1, 'table seat')].map(({ length }) => length),
  ).toEqual([3, 4]);
});

test('a table with rows on several nodes gets a key only if the user says which rows stay', async () => {
  const addKey = (table: string) => () =>
    run(`alter table ${table} add id uuid primary key default gen_random_uuid()`);
  await run('create table visit (page text)');
  await eventually('n2 has the table', () => asApp(cluster, 1, `insert into visit values ('b')`));
  await run(`insert into visit values ('a')`);
  await expect(quietly(cluster, addKey('seat'))).rejects.toMatchObject({
    code: 'PQ065',
    message: expect.stringContaining('the rows that it has on n2'),
    hint: expect.stringContaining('--merge only:n1'),
  });
  await expect(quietly(cluster, addKey('seat'), { merge: 'only:n2' })).rejects.toThrow(
    'must be all, or only:n1',
  );
  await quietly(cluster, addKey('seat'), { merge: 'only:n1' });
  const numbered = () => run('alter table visit add id serial primary key');
  await expect(quietly(cluster, numbered, { merge: 'all' })).rejects.toThrow('from the same start');
  await quietly(cluster, addKey('visit'), { merge: 'all' });
  await schemasConverged(cluster);
  expect([await equal('seat'), await equal('visit')].map(({ length }) => length)).toEqual([3, 2]);
});

test('a foreign key waits for the new key of its parent', async () => {
  const migration = `alter table seat drop constraint seat_pkey; create unique index on seat (id);
    alter table visit add seat uuid references seat (id)`;
  await expect(quietly(cluster, () => run(migration))).rejects.toMatchObject({
    hint: expect.stringContaining('Give public.seat a primary key first'),
  });
});

test('a key does not change while its losing rows would be lost with it', async () => {
  await run('create table vote (id int primary key, who text)');
  await schemasConverged(cluster);
  await atOnce(cluster, `insert into vote values (1, 'a')`, `insert into vote values (1, 'b')`);
  await expect(
    quietly(cluster, () => run('alter table vote drop constraint vote_pkey')),
  ).rejects.toMatchObject({
    code: 'PQ065',
    hint: expect.stringContaining('conflicts resolve'),
  });
});

test('"disable trigger user" stops the triggers of the application, and the rows are still replicated', async () => {
  await run(`create function refuse() returns trigger language plpgsql as 'begin raise division_by_zero; end';
    create trigger refuse before update on payment for each row execute function refuse()`);
  await run('alter table payment disable trigger user; update payment set cents = 1');
  await schemasConverged(cluster);
  await asApp(cluster, 1, 'update payment set cents = 2 where number = 1');
  await run('alter table payment enable trigger user');
  await schemasConverged(cluster);
  expect(await run('select sum(cents)::int from payment')).toEqual([{ sum: 11 }]);
  await expect(asApp(cluster, 1, 'update payment set cents = 3')).rejects.toMatchObject({ code: '22012' });
  await cluster.healthy();
});

test('setval reaches all nodes: under migrate before they open, and for a new sequence without it', async () => {
  await quietly(cluster, () => run(`create sequence invoice; select setval('invoice', 5002)`));
  // There are two valid results. If n1's replicator adjusts its sequence first, n2 continues above n1's new value.
  expect([
    [5021, 5022],
    [5021, 5042],
  ]).toContainEqual(await drawAll('invoice'));
  await quietly(cluster, () => run(`select setval('invoice', 90000001, false)`));
  expect(await drawAll('invoice')).toEqual([90000001, 90000022]);
  await quietly(cluster, () => run(`create sequence spent as int; select setval('spent', 2147483647)`));
  await expect(draw(1, 'spent')).rejects.toMatchObject({ code: '2200H' });
  await run('drop sequence spent; create sequence ticket');
  await run(`select setval('ticket', 701)`);
  const sql = `select where pg_sequence_last_value(to_regclass('ticket')) > 700`;
  await eventually('n2 has moved its sequence', async () => (await cluster.query(1, sql)).length > 0);
});

test('a sequence keeps an increment above one, and each node draws from ranges of its own', async () => {
  await run('create sequence note_seq start with 1 increment by 50');
  await schemasConverged(cluster);
  const increment = `select increment from information_schema.sequences where sequence_name = 'note_seq'`;
  expect((await cluster.everywhere(increment)).flat()).toEqual([{ increment: '50' }, { increment: '50' }]);
  expect(await drawAll('note_seq')).toEqual([1, 100_000_001]);
  await asApp(cluster, 1, `select setval('note_seq', 185000001)`);
  await eventually('n2 takes its next range', async () => (await draw(1, 'note_seq')) > 2_100_000_000);
  const end = `select from pg_sequence where seqrelid = 'note_seq'::regclass and seqmax < 100000000`;
  await eventually('the range of n1 has an end', async () => (await cluster.query(0, end)).length > 0);
  // Imitates Hibernate 6, which gives an entity its own sequence that starts above the keys of both nodes.
  await quietly(cluster, () =>
    run(`create sequence page_seq increment by 50; select setval('page_seq', 100000351)`),
  );
  expect(await drawAll('page_seq')).toEqual([2_000_000_001, 100_000_401]);
});

test('a sequence may be restarted or get another increment, and no number is drawn twice', async () => {
  await run(
    'create sequence tag_seq; create table label (id int generated by default as identity primary key)',
  );
  await schemasConverged(cluster);
  await asApp(cluster, 1, `select nextval('tag_seq') from generate_series(1, 5000)`);
  await expect(run(withoutAsking('alter sequence tag_seq increment by 50'))).rejects.toMatchObject({
    code: 'PQ064',
  });
  const increments = `select increment_by::int as step from pg_sequences where sequencename = 'tag_seq'`;
  await expect(run('alter table label alter id set increment by 1')).rejects.toMatchObject({ code: 'PQ065' });
  let highest = await draw(1, 'tag_seq');
  for (const [options, step, least] of [
    ['restart with 1', 20, 0],
    ['restart with 7000000', 20, 7_000_000],
    ['increment by 50', 50, 0],
    ['restart with 1000', 50, 0],
    ['increment by 1', 20, 0],
  ] as const) {
    await quietly(cluster, () => run(`alter sequence tag_seq ${options}`));
    expect((await cluster.everywhere(increments)).flat()).toEqual([{ step }, { step }]);
    const drawn = [...(await drawAll('tag_seq')), ...(await drawAll('tag_seq'))].toSorted((a, b) => a - b);
    // Hibernate also uses the numbers below the one that it has drawn.
    const apart = step === 50 ? 50 : 1;
    for (const number of drawn) {
      expect(number).toBeGreaterThanOrEqual(Math.max(least, highest + apart));
      highest = number;
    }
  }
  await quietly(cluster, () => run('alter table label alter id restart with 500000'));
  expect(await drawAll('label_id_seq')).toEqual([500_001, 500_002]);
  await expect(run('alter table label alter id set start with 1')).rejects.toMatchObject({
    hint: expect.stringContaining('increment 20, start 500001'),
  });
  await schemasConverged(cluster);
});

test('a restart never returns to numbers that any node has drawn, also during the migration', async () => {
  await run(`create table "Überweisung" (id bigserial primary key); create sequence reserved;
    create sequence small as int increment 50 start 110000000`);
  await expect(
    run(withoutAsking('alter sequence "Überweisung_id_seq" restart with 7')),
  ).rejects.toMatchObject({
    code: 'PQ064',
  });
  await quietly(cluster, async () => {
    await run('insert into "Überweisung" select from generate_series(1, 3000)');
    await run('alter sequence "Überweisung_id_seq" restart; alter sequence "Überweisung_id_seq" no maxvalue');
    await run('alter table "Überweisung" add code uuid default gen_random_uuid()');
    await run('alter sequence reserved start with 500000');
    await run('alter sequence reserved restart');
    await expect(run('alter sequence small increment by 100')).rejects.toThrow('too small');
  });
  const drawn = await drawAll('"Überweisung_id_seq"');
  expect(Math.min(...drawn)).toBeGreaterThan(60_000);
  expect(drawn.map((number) => number % 20)).toEqual([1, 2]);
  expect(Math.min(...(await drawAll('reserved')))).toBeGreaterThanOrEqual(500_000);
  await schemasConverged(cluster);
});

test('keys may be domains or addresses', async () => {
  await run(`create domain code as varchar(4) check (value <> ''); create domain short_code as code;
    create domain amount as int check (value > 0);
    create table host (address inet, code short_code, n amount, v vector(1), primary key (address, code, n));
    create table rack (id amount primary key, name text); insert into rack values (1, 'a'), (2, 'b');
    insert into host values ('10.0.0.1', 'a', 1), ('2001:DB8:0::1/64', 'b', 2)`);
  await schemasConverged(cluster);
  await asApp(
    cluster,
    1,
    `update host set n = n + 1; delete from rack where id = 1; update rack set name = 'c'`,
  );
  expect(await equal('rack')).toEqual(['(2,c)']);
  expect(await equal('host')).toEqual(['(10.0.0.1,a,2,)', '(2001:db8::1/64,b,3,)']);
  await known('host');
  const write = (...id: string[]) =>
    cluster.gateway.send('POST', '/v1/collections/host/vectors?consistency=all', {
      body: { vectors: [{ id: JSON.stringify(id), embedding: [1] }] },
    });
  expect(await write('10.0.0.1/32', 'a', '2')).toMatchObject({ status: 200 });
  expect((await write('10.0.0.1', 'a', '2')).body).toMatchObject({ code: 'invalid_key' });
  expect((await write('10.0.0.1/32', 'abcde', '2')).body).toMatchObject({ code: 'invalid_key' });
  expect(await equal('host')).toContain('(10.0.0.1,a,2,[1])');
});

test('an address has the text that Postgres gives it', async () => {
  const addresses = await cluster.query<{ bytes: string; text: string }>(
    0,
    `select encode(inet_send(a), 'hex') as bytes, a::text as text from (
      select string_agg(case when n >> w & 1 = 0 then '0' else word end, ':' order by w)::inet
      from generate_series(0, 255) n, generate_series(0, 7) w, unnest('{1,ffff,a0}'::text[]) word group by n, word
      union all select unnest('{0.0.0.0/0,255.1.20.3,10.1.2.3/8,::1/7}'::inet[])) all_addresses (a)`,
  );
  const isWrong = ({ bytes, text }: (typeof addresses)[number]): boolean =>
    readKeyText('inet', Buffer.from(bytes, 'hex')) !== text ||
    keyPartProblem({ name: 'a', type: 'inet' }, text) !== null;
  expect(addresses.filter(isWrong)).toEqual([]);
});

test('a definition is comparable with its copy from a dump, and not with another one', async () => {
  const checks = [
    `s in ('a', 'b')`,
    `s not in ('a', null)`,
    `s in ('a', 'c')`,
    'n between 1 and 2 and s is null',
  ];
  await using session = await cluster.session(0);
  await session.query(
    `create temp table t (s varchar(9), n int, ${checks.map((check) => `check (${check})`).join()})`,
  );
  const read = async (table: string) => {
    const pretty = 'pg_get_constraintdef(oid, true)';
    const { rows } = await session.query<{ dumped: string; ours: string; its: string }>(
      `select pg_get_constraintdef(oid) as dumped, ${comparableSql(pretty)} as ours,
        pgquorum.comparable(${pretty}) as its from pg_constraint where conrelid = '${table}'::regclass order by oid`,
    );
    expect(rows.map(({ its }) => its)).toEqual(rows.map(({ ours }) => ours));
    return rows;
  };
  const first = await read('t');
  await session.query(
    `create temp table u (s varchar(9), n int, ${first.map(({ dumped }) => dumped).join()})`,
  );
  const second = await read('u');
  expect(second.filter(({ dumped }, at) => dumped === first[at]!.dumped)).toEqual([]);
  expect(second.map(({ ours }) => ours)).toEqual(first.map(({ ours }) => ours));
  expect(new Set(first.map(({ ours }) => ours)).size).toBe(checks.length);
});

test('a schema and an extension arrive, although the role owns no database', async () => {
  await offerExtension();
  await run(`create schema jobs; create table jobs.job (id serial primary key); insert into jobs.job default values;
    create schema brief create table note (id int primary key); create schema bare`);
  await using tool = await cluster.session(appUrl(cluster, 0));
  await tool.query('create extension greeting; insert into brief.note values (greeting())');
  await schemasConverged(cluster);
  await asApp(cluster, 1, 'insert into jobs.job default values');
  expect(await equal('jobs_job', 'jobs.job')).toEqual(['(1)', '(2)']);
  expect(await equal('brief_note', 'brief.note')).toEqual(['(1)']);
  await quietly(cluster, () => run('drop schema brief cascade'));
  await eventually('the topology has followed', async () => {
    expect(await cluster.call('GET', '/v1/schema-changes')).toMatchObject({
      schemas: ['bare', 'jobs', 'public'],
    });
    return true;
  });
  await asSuper(1, 'create schema mine; create table mine.log (id int primary key)');
  expect((await healthOf(cluster.gateway)).localTables).toEqual([
    { table: 'mine.log', reason: 'not_attached', isDeclared: false, nodes: ['n2'] },
  ]);
});

test('a schema with checks, ranges and such keys is attached, and a failed attempt multiplies no step', async () => {
  await asSuper(0, 'create schema old authorization shop');
  await run(`create table old.run (id amount primary key, stage varchar(9) check (stage in ('active', 'deleted')),
      n int check (n between 1 and 5 and stage <> ''), number serial, body oid);
    create unique index on old.run (n) where stage in ('active', 'new');
    create sequence old.run_seq increment 50; select setval('old.run_seq', 7001);
    insert into old.run values (1, 'active', 1, default, lo_from_bytea(0, 'text'));
    alter sequence old.run_number_seq increment by 20 start with 21 restart`);
  const request = { schemas: ['old'], fix: true };
  const { refusals } = await cluster.client().collections.planSchemas(request);
  expect(refusals).toEqual([
    expect.objectContaining({ reason: expect.stringContaining('names large objects') }),
  ]);
  await run(/^alter table .*?\)/.exec(refusals[0]!.wayOut)![0]);
  await run('select lo_unlink(oid) from pg_largeobject_metadata');
  await job('/v1/attach', request);
  await run('alter table old.run add note text');
  await eventually('n2 has the column', () => asApp(cluster, 1, `update old.run set note = 'x'`));
  expect(await equal('old_run', 'old.run')).toEqual([String.raw`(1,active,1,1,"\\x74657874",x)`]);
  expect(await drawAll('old.run_seq')).toEqual([7051, 100_000_001]);
  const steps = `select increment_by::int as step from pg_sequences where sequencename = 'run_number_seq'`;
  expect((await cluster.everywhere(steps)).flat()).toEqual([{ step: 20 }, { step: 20 }]);
  expect((await cluster.client().collections.planSchemas(request)).notes.join()).not.toContain('differs');
  await cluster.healthy();
});

test('health reports large objects beside a column that names them', async () => {
  await using byHand = await cluster.session(0, { application_name: 'pgquorum by hand' });
  await byHand.query(`alter table vote add scan oid; select lo_from_bytea(0, 'a scan')`);
  await followAdvice(cluster.gateway, { code: 'large_objects', node: 'n1', collection: 'vote' }, () =>
    byHand.query('alter table vote drop scan'),
  );
});

test('a node that joins gets all of it, with numbers of its own', async () => {
  const { name, url, zone } = cluster.nodes[2]!;
  await prepareForMigrations(cluster.nodes[2]!);
  await asSuper(1, 'drop schema mine cascade');
  await job('/v1/replication/replicas', { name, url, zone });
  cluster.places = [0, 1, 2];
  await run('create table bare.thing (id int primary key); alter table old.run add more text');
  // Dumps cannot be compared here, because the text of check constraints differs. Health compares their meaning.
  await eventually('n3 has the column', () => asApp(cluster, 2, `update old.run set more = 'x'`));
  await asApp(cluster, 2, 'insert into bare.thing values (1)');
  expect(await equal('bare_thing', 'bare.thing')).toEqual(['(1)']);
  for (const table of ['task', 'payment', 'host']) await equal(table);
  expect(await drawAll('old.run_seq')).toEqual([7101, 100_000_051, 200_000_001]);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
  await cluster.healthy();
});
