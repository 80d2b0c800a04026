/**
 * A statement of the tables' owner is replicated, refused before it commits, or reported as local. These statements
 * once stopped replication, left the nodes different in silence, or were refused although applications need them.
 */
import { chmodSync, mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';
import {
  appUrl,
  asApp,
  healthSays,
  migrationRole,
  outcome,
  startApplication,
  withoutAsking,
} from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
beforeAll(async () => {
  // The nodes have their own servers, because a test changes pgquorum's role.
  cluster = await startApplication({ count: 2, servers: true });
  await offerExtension();
});
afterAll(() => cluster[Symbol.asyncDispose]());

const { equal, textsOf, whileStopped } = checksOf(() => cluster);
const databaseOf = (at: number): string => new URL(cluster.nodes[at]!.url).pathname.slice(1);

/** The Postgres of the tests lacks hstore. Like its script, this one installs an old version, and then updates it. */
async function offerExtension(): Promise<void> {
  const folder = join(cluster.folder, 'extension');
  mkdirSync(folder);
  chmodSync(cluster.folder, 0o755);
  writeFileSync(join(folder, 'pairs.control'), `default_version = '2'\ntrusted = true\nrelocatable = true\n`);
  writeFileSync(join(folder, 'pairs--1.sql'), 'create function pair() returns int return 1');
  writeFileSync(
    join(folder, 'pairs--1--2.sql'),
    `alter extension pairs drop function pair; drop function pair; create function pair() returns int return 2;
      grant execute on function pair to public`,
  );
  for (const at of cluster.places)
    await cluster.asSuper(
      at,
      `alter database ${databaseOf(at)} set extension_control_path = '$system:${cluster.folder}'`,
    );
}

/** Runs each text in one new session, and returns the warnings. */
async function run(...texts: string[]): Promise<string[]> {
  await using session = await cluster.session(appUrl(cluster, 0));
  const warnings: string[] = [];
  session.on('notice', ({ severity, message }) => severity === 'WARNING' && warnings.push(message!));
  for (const text of texts) await session.query(text);
  return warnings;
}

/** Waits until the other node has repeated all schema changes. Fails at once if it cannot. */
async function repeated(): Promise<void> {
  const sql = `select (select max(number) from pgquorum.schema_change) as last,
    (select min(problem) from pgquorum.source where problem ~ 'has failed') as problem`;
  const { problem } = await eventually('the other node has repeated the statements', async () => {
    const [here, there] = (await cluster.everywhere<{ last: string; problem: string | null }>(sql)).flat();
    return (there!.problem !== null || there!.last === here!.last) && there!;
  });
  expect(problem).toBeNull();
}

/** Expects the same answer from both nodes, and returns it. */
async function agreed(select: string): Promise<string[]> {
  await repeated();
  const here = await textsOf(0, select);
  expect(await textsOf(1, select)).toEqual(here);
  return here;
}

/** The statement is rolled back also if it is accepted. */
const refusalOf = (sql: string): Promise<Partial<pg.DatabaseError>> =>
  run(`begin; ${sql}; rollback`).then(
    () => ({ message: 'accepted' }),
    (error: pg.DatabaseError) => error,
  );

test('a cast is replicated, and so are its comment and its removal', async () => {
  const casts = `select obj_description(oid, 'pg_cast') from pg_cast where casttarget = 'mood'::regtype`;
  await run(
    `create type mood as enum ('ok'); create cast (varchar as mood) with inout as implicit`,
    `comment on cast (varchar as mood) is 'JDBC'`,
    `create type pg_temp.whim as enum ('a'); create cast (pg_temp.whim as mood) with inout`,
    'drop type pg_temp.whim cascade',
  );
  expect(await agreed(casts)).toEqual(['(JDBC)']);
  await run('drop cast (varchar as mood)');
  expect(await agreed(casts)).toEqual([]);
});

test('a statement about an object without a schema says that it stays on its node', async () => {
  expect(await run('create publication feed', 'drop publication feed')).toEqual([
    'CREATE PUBLICATION is not replicated, and has changed only this node',
    'DROP PUBLICATION is not replicated, and has changed only this node',
  ]);
});

test('health reports what Postgres hides from event triggers: large objects, and settings of the role', async () => {
  await run(`select lo_from_bytea(0, 'a scan')`);
  await followAdvice(cluster.gateway, { code: 'large_objects', node: 'n1' }, ({ says }) => {
    says(/lo_unlink/);
    return run('select lo_unlink(oid) from pg_largeobject_metadata');
  });
  const setting = `alter role ${migrationRole} set timezone = 'Asia/Tokyo'`;
  await run(`${setting}; alter role ${migrationRole} set work_mem = '9MB'`);
  expect(await healthSays(cluster, /schemas_differ/)).toContain('differ: n2 lacks setting timezone"');
  await followAdvice(cluster.gateway, { code: 'schemas_differ' }, ({ says }) => {
    says(/run the same alter database … set or alter role … set on every node/);
    return asApp(cluster, 1, setting);
  });
});

test('health reports the index that CLUSTER remembers on one node', async () => {
  await run('create table sorted (id int primary key)', 'cluster sorted using sorted_pkey');
  await followAdvice(cluster.gateway, { code: 'schemas_differ' }, ({ says }) => {
    says(/run alter table … set without cluster, cluster on/);
    return run('alter table sorted set without cluster, cluster on sorted_pkey');
  });
});

test('the other node repeats consecutive transactions in one session', async () => {
  // Each node runs the query of a materialized view by itself.
  const creating = (name: string) => `create materialized view ${name} as select pg_backend_pid()`;
  await whileStopped(() => run(creating('pid_a'), creating('pid_b'), creating('pid_c')));
  await repeated();
  const values = await textsOf(1, 'table pid_a union all table pid_b union all table pid_c');
  expect(values).toEqual([values[0], values[0], values[0]]);
  await run('drop materialized view pid_a, pid_b, pid_c');
});

test('an unlogged table is replicated with its rows when it becomes logged', async () => {
  await run(
    'create unlogged table bulk (id int primary key); insert into bulk values (1)',
    'alter table bulk set logged',
    'insert into bulk values (2)',
  );
  await repeated();
  expect(await equal('bulk')).toEqual(['(1)', '(2)']);
});

test.each(['pgquorum-demo', 'pgquorum demo'])(
  'the application name %s does not switch replication off for the role of pgquorum',
  async (name) => {
    await using session = await cluster.session(0, { application_name: name });
    await session.query(`set role ${migrationRole}; create view "${name}" as select 1 as n`);
    expect(await agreed(`select to_regclass('"${name}"') is not null`)).toEqual(['(t)']);
  },
);

test('a statement that reads settings of its session takes them along, and no others', async () => {
  await run(
    `create table note (id int primary key); insert into note values (1);
      create function region() returns text language plpgsql stable as
        $$ begin return current_setting('app.region'); end $$;
      create domain place as text default region()`,
    `set app.tenant = '7'; set app.region = 'eu'; set app.most = '9'; set app.secret = 'hidden'`,
    `alter table note add tenant int not null default current_setting('app.tenant')::int`,
    'alter table note add home place',
    `alter table note alter tenant type bigint using least(tenant, current_setting('app.most')::int)`,
    `alter table note alter home set default current_setting('app.secret')`,
  );
  await repeated();
  expect(await equal('note')).toEqual(['(1,7,eu)']);
  expect(await agreed(`select from pgquorum.schema_change where settings::text ~ 'hidden'`)).toEqual([]);
});

test('a materialized view has no rows on a node whose own rows do not allow its statement', async () => {
  const filled = `select matviewname, ispopulated from pg_matviews where schemaname = 'public'`;
  await run(
    'create materialized view daily as select 1 as n with no data; refresh materialized view daily',
    'create materialized view monthly as select sum(n) from daily with data -- of all days',
    'create materialized view twice as select 0 as n from bulk',
    'delete from bulk where id = 2; refresh materialized view twice',
    'create unique index on twice (n)',
    'create materialized view sound as table bulk',
  );
  await repeated();
  expect(await textsOf(1, filled)).toEqual(['(daily,f)', '(monthly,f)', '(sound,t)', '(twice,f)']);
});

test('a function may name a temporary table in its body', async () => {
  await run(`create temp table scratch (id int);
    create function staged() returns bigint language sql as 'select count(*) from scratch'`);
  expect(await agreed(`select prosrc from pg_proc where proname = 'staged'`)).toHaveLength(1);
});

test('a table that a query has made is on all nodes, and gets its rows there with its key', async () => {
  const warnings = await run(
    `create temp table raw as select g as id, g::text::varchar(5) collate "C" as "a b" from generate_series(1, 3) g`,
    'create table cooked with (fillfactor = 80) as table raw',
    'select id as n into unlogged side from raw',
    `prepare one as select 1 as n; create table prepared as execute one; create table if not exists side as select`,
    `do $$ declare n int := 5; begin create table nested as select n; end $$`,
  );
  expect(warnings).toHaveLength(4);
  expect(
    await agreed(`select relname, relpersistence, reloptions, pgquorum.table_fingerprint(oid) from pg_class
      where relname in ('cooked', 'side', 'prepared', 'nested')`),
  ).toHaveLength(4);
  expect(await textsOf(1, 'table cooked')).toEqual([]);
  await run(
    'alter table cooked add primary key (id)',
    'create table fresh as table cooked; alter table fresh add primary key (id)',
  );
  await repeated();
  for (const table of ['cooked', 'fresh']) expect(await equal(table)).toEqual(['(1,1)', '(2,2)', '(3,3)']);
  const copying = withoutAsking('create table kept as table fresh; drop table fresh');
  expect(await outcome(run(copying))).toMatch(/^PQ064 .* it drops public.fresh/);
});

test('a table that EXPLAIN ANALYZE has made on one node can be dropped', async () => {
  await run('explain analyze create table unseen as select 1', 'drop table unseen, prepared');
  expect(await agreed(`select to_regclass('prepared')`)).toEqual(['()']);
});

test('an extension is replicated although its script drops objects', async () => {
  await run('create extension pairs; create view paired as select pair()');
  expect(await agreed('select pair()')).toEqual(['(2)']);
});

test('partitions leave a table that refers to itself, and return', async () => {
  await run(`create table tree (id int primary key, parent int references tree) partition by range (id);
    create table tree_1 partition of tree for values from (0) to (10);
    create table tree_2 partition of tree for values from (10) to (20);
    create table tree_3 (id int primary key, parent int) partition by range (id);
    create table tree_3a partition of tree_3 for values from (20) to (30);
    create table tree_3b partition of tree_3 for values from (30) to (40)`);
  const attach3 = 'alter table tree attach partition tree_3 for values from (20) to (40)';
  await run(attach3, 'insert into tree values (1, null), (11, 1), (21, 1), (31, 1)');
  for (const sql of [
    'alter table tree detach partition tree_2',
    'alter table tree attach partition tree_2 for values from (10) to (20)',
    'alter table tree detach partition tree_3',
    attach3,
    'alter table tree_3 detach partition tree_3b',
    'alter table tree_3 attach partition tree_3b for values from (30) to (40)',
  ]) {
    await run(sql);
    await repeated();
  }
  expect(await equal('tree')).toHaveLength(4);
});

test('a table that is attached and detached at once is a collection again', async () => {
  const attach = 'alter table tree attach partition twig for values from (40) to (50)';
  await run('create table twig (like tree including all); insert into twig values (41, 1)');
  await run(`${attach}; alter table tree detach partition twig`, 'insert into twig values (42, 1)');
  await repeated();
  expect(await equal('twig')).toEqual(['(41,1)', '(42,1)']);
});

test('MERGE may not move a row to another partition, however it is sent, and may do all else', async () => {
  const merge = (set: string) => `merge into public.tree t using (values (1), (2)) s (id) on t.id = s.id
    when matched then update set ${set} when not matched then insert (id, parent) values (s.id, 1)`;
  await run('insert into tree values (5, 1)', merge('parent = coalesce(t.id, 1)'));
  const moving = merge('parent = 1, "id" = t.id + 10 * (t.id - 1)');
  for (const sql of [
    moving,
    merge('(parent, id) = (1, t.id + 10 * (t.id - 1))'),
    `do $$ begin ${moving}; end $$`,
    'select pg_temp.moves()',
    'execute moving',
  ]) {
    const prepare = `prepare moving as ${moving};
      create function pg_temp.moves() returns void language sql as $$ ${moving} $$`;
    expect(await outcome(run(prepare, sql))).toMatch(
      /^0A000 MERGE cannot assign the partition column id of the replicated table public.tree/,
    );
  }
  await run('update tree set id = 15 where id = 5');
  expect(await equal('tree')).toEqual(['(1,1)', '(11,1)', '(15,1)', '(2,1)', '(21,1)', '(31,1)']);
});

test('an index that a failed build has left on one node cannot become part of a partitioned index', async () => {
  await run(`create table ratio (a int, b int) partition by range (a); create table ratio_1 partition of ratio default;
    insert into ratio values (1, 0)`);
  expect(await outcome(run('create index concurrently broken on ratio_1 ((a / b))'))).toMatch(/^22012/);
  for (const sql of [
    'create index on ratio ((a / b))',
    'create index whole on only ratio ((a / b)); alter index whole attach partition broken',
  ])
    expect(await outcome(run(sql))).toMatch(/^PQ065 .* only this node has the invalid index public.broken/);
  await run('drop table ratio');
  await repeated();
});

test('an index keeps a condition that is always true, also if it is built concurrently', async () => {
  await run('create table always (id int primary key, n int); insert into always values (1, 1)');
  await run('create unique index concurrently always_n on always (n) where 1 = 1');
  await repeated();
  await eventually(
    'the index is built',
    async () => (await textsOf(1, 'select 1 from pgquorum.index_build')).length === 0,
  );
  expect(await agreed(`select pg_get_indexdef('always_n'::regclass)`)).toEqual([
    expect.stringContaining('WHERE'),
  ]);
});

test('a new column has the same values everywhere, also if its default only claims to be immutable', async () => {
  await run(
    `create function lucky(n float8 default random()) returns float8 immutable return n;
      create table drawn (id int primary key); insert into drawn values (1)`,
    'alter table drawn add n float8 default lucky()',
  );
  await repeated();
  expect(await equal('drawn')).toHaveLength(1);
});

test('a local table may lose its last column', async () => {
  await run('create table bare (n int); insert into bare values (1)', 'alter table bare drop n');
  expect(await agreed(`select pgquorum.table_fingerprint('bare')`)).toHaveLength(1);
});

test('a statement may not check a local table that another node has filled, but may change it otherwise', async () => {
  await run(`create table memo (word text, unused int); insert into memo values ('1')`);
  await repeated();
  await asApp(cluster, 1, `insert into memo values (null), ('a'), ('a')`);
  for (const sql of [
    'alter table memo alter word set not null',
    `alter table memo add check (word <> 'a')`,
    'alter table memo alter word type int using word::int',
    'create unique index on memo (word)',
  ])
    expect(await refusalOf(sql)).toMatchObject({
      message: expect.stringContaining('local table public.memo, and might fail for those on n2'),
      hint: expect.stringContaining('pgquorum attach public.memo --fix'),
    });
  await run(`alter table memo drop unused, add n int not null default 0, add check (word <> 'a') not valid`);
  expect(await agreed(`select pgquorum.table_fingerprint('memo')`)).toHaveLength(1);
  await run('drop table memo');
});

test('the old rows of another node do not come back unasked when an empty table becomes replicated', async () => {
  await asApp(
    cluster,
    1,
    `create table job (id int not null); insert into job values (1);
      create table all_jobs (id int primary key) partition by list (id)`,
  );
  for (const sql of [
    'alter table job add primary key (id)',
    'alter table all_jobs attach partition job default',
  ])
    await eventually('n1 has the tables, and refuses', async () => {
      expect(await refusalOf(sql)).toMatchObject({
        code: 'PQ065',
        message: expect.stringContaining('on n2'),
      });
      return true;
    });
  await run('drop table job, all_jobs');
});

test('a schema change does not wait for a prepared transaction that has another one', async () => {
  await run(`begin; create table undecided (id int primary key); prepare transaction 'open'`);
  expect(await refusalOf('create table next (id int primary key)')).toMatchObject({
    code: '55P03',
    hint: expect.stringContaining('pg_prepared_xacts'),
  });
  await run(`commit prepared 'open'`, 'insert into undecided values (1)');
  await repeated();
  expect(await equal('undecided')).toEqual(['(1)']);
});

test('the API can change a collection as soon as its table is created', async () => {
  await run('create table newest (id int primary key)');
  await cluster
    .client()
    .collections.change('newest', { conflicts: { strategy: 'vector-clock' } }, { retries: 0 });
  expect(await cluster.client().collections.get('newest')).toMatchObject({
    definition: { conflicts: { strategy: 'vector-clock' } },
  });
});

test('a constraint that is not immutable gets a warning', async () => {
  const sql = `create table offer (id int primary key check (id > 0),
    until date constraint open check (until > current_date))`;
  expect(await run(sql)).toEqual([
    expect.stringContaining('constraint open of public.offer is not immutable'),
  ]);
});

test('rows keep their versions if a trigger changes the schema in the middle of their statement', async () => {
  await run(
    `create table client (name text primary key);
      create function welcome() returns trigger language plpgsql as
        $$ begin execute format('create view %I as select 1', new.name); return null; end $$;
      create trigger welcome after insert on client for each row execute function welcome()`,
    `insert into client values ('acme'), ('apex')`,
  );
  await agreed('table acme union all table apex');
  expect(await equal('client')).toHaveLength(2);
  expect(await textsOf(0, 'select name from pgquorum.collection where unversioned_at is not null')).toEqual(
    [],
  );
});

test('a foreign key to a local table is accepted where the other nodes need not check rows', async () => {
  await run(
    `create table country (code text not null unique); insert into country values ('de');
      create table city (id int primary key, code text references country (code), other text)`,
    `insert into city values (1, 'de', 'de')`,
    'alter table city add constraint later foreign key (other) references country (code) not valid',
  );
  await repeated();
  expect(await equal('city')).toEqual(['(1,de,de)']);
});

test.each([
  ['create schema other; alter table bulk set schema other', /moves the replicated table public.bulk/],
  ['create table old_bulk () inherits (bulk)', /inherit from the replicated table public.bulk/],
  ['create temp table old_bulk () inherits (bulk)', /inherit from the replicated table/],
  [
    'create table old_bulk (id int not null); alter table old_bulk inherit bulk',
    /inherit from the replicated/,
  ],
  ['alter table city add foreign key (other) references country (code)', /rows of public.country/],
  ['alter table city validate constraint later', /rows of public.country/],
  ['alter table country alter code type varchar(9)', /rows of public.country/],
  [`create table visit (id int primary key, at timestamptz default 'now')`, /another value for 'now'/],
  [`alter table bulk add at time default 'NOW()'`, /another value for 'now'/],
  [`create view due as select date 'tomorrow'`, /another value for 'tomorrow'/],
  [`create domain recent as date check (value > 'yesterday')`, /another value for 'yesterday'/],
  [
    `create table log (day date) partition by range (day);
      create table log_1 partition of log for values from (current_date) to (maxvalue)`,
    /bound of a partition/,
  ],
  ['create temp sequence s; alter table bulk add n int default nextval($$s$$)', /temporary sequence/],
  ['create temp table t (); create function f(t) returns int return 1', /temporary type/],
  [
    'create temp table t (n int); create rule r as on update to country do also delete from t',
    /temporary table/,
  ],
  ['create temp table t (a int, b int); create statistics s on a, b from t', /temporary table/],
  ['create temp table t (n int); create function f(t.n%type) returns int return 1', /temporary object t/],
  ['create temp table t (); grant select on bulk, t to public', /temporary object t/],
  [
    `create function pg_temp.f() returns trigger language plpgsql as 'begin return null; end';
      create trigger g after insert on bulk execute function pg_temp.f()`,
    /temporary function/,
  ],
  [`alter table bulk add check (id = current_setting('app.id')::int) not valid`, /reads the session/],
  [
    `create function me() returns text stable return current_user;
      create table mine (id text primary key check (id = me()))`,
    /reads the session/,
  ],
  [
    `create trigger same before update on bulk for each row execute function suppress_redundant_updates_trigger();
      alter table bulk enable always trigger same`,
    /trigger same would run again/,
  ],
  [`create function f() returns int set work_mem from current return 1`, /own value of work_mem/],
  [
    `create function f() returns int language sql as 'insert into public.drawn values (7) returning id';
      create materialized view writing as select f()`,
    /writes to a replicated table/,
  ],
  [
    `create function f() returns int language sql as 'update public.drawn set n = n + 1 returning id';
      alter table city add serial_number int default f()`,
    /writes to a replicated table/,
  ],
  [
    'alter table drawn add check (id < 0) not valid; alter table drawn add r float8 default random()',
    /must send all rows of public.drawn again/,
  ],
  ['alter table bulk enable row level security, force row level security', /row-level security.*bypassrls/],
])('a refusal is short, and says what to write instead: %s', async (sql, reason) => {
  const { code, message, hint, where } = await refusalOf(sql);
  expect({ code, message, hint }).toEqual({
    code: 'PQ065',
    message: expect.stringMatching(reason),
    hint: expect.stringMatching(/\w/),
  });
  expect(where).not.toContain('\n');
});

test('the word "now" is fine where Postgres does not turn it into a time', async () => {
  await run(`create table plan (id int primary key, due text default 'now', at date default 'now'::text::date);
    insert into plan values (1, 'today', 'today');
    create table log (day date) partition by range (day);
    create table log_1 partition of log for values from (to_date('2020', 'YYYY')) to (date '2020-01-01' + 7)`);
  await repeated();
  expect(await equal('plan')).toHaveLength(1);
});

test('row-level security may be forced on the owner if the role of pgquorum bypasses it', async () => {
  const role = new URL(cluster.nodes[0]!.url).username;
  for (const at of cluster.places) await cluster.asSuper(at, `alter role ${role} bypassrls`);
  await run(
    `create table secret (id int primary key, tenant text, n int);
      alter table secret enable row level security, force row level security;
      create policy own on secret using (tenant = current_setting('app.tenant', true))`,
    `set app.tenant = 'a'; insert into secret values (1, 'a', 0), (2, 'a', 0)`,
    `set app.tenant = 'b'; insert into secret values (3, 'b', 0); update secret set n = 1`,
    `set app.tenant = 'a'; delete from secret where id > 1`,
    'alter table secret add at uuid default gen_random_uuid()',
  );
  await repeated();
  expect(await equal('secret', 'secret')).toEqual([
    expect.stringMatching(/^\(1,a,0,/),
    expect.stringMatching(/^\(3,b,1,/),
  ]);
  expect(await asApp(cluster, 1, 'table secret')).toEqual([]);
  await run('drop table secret');
  await repeated();
});
