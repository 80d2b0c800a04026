/**
 * Attaches whole schemas. Tests the plan, the objects that are created on other nodes, the role that creates them, and
 * processes that are killed meanwhile.
 */
import { expect, test } from '@jest/globals';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import type { Job, JobRequest } from '#core/jobs/job.ts';
import { runJob } from '#core/jobs/run-job.pg.ts';
import { uninstall } from '#features/attach/uninstall/uninstall.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { whileQuiesced } from '#core/ddl/changes/quiesce.pg.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { attachSchemaWork } from '#features/attach/schema/job.pg.ts';
import { previewSchemas } from '#features/attach/schema/plan.pg.ts';
import { attachSchemaJob, type SchemaPlan, type SchemaRequest } from '#features/attach/schema/request.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { psql } from '../../cli/administrator.ts';
import { stoppedCluster } from '../../guarantees/failpoints/killing.ts';
import { failpointsOf } from '../../guarantees/failpoints/places.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { Program } from '../../harness/program.ts';
import { followAdvice } from '../../health/health-fixture.ts';
import { rowsOf } from './attaching.ts';
import { objectsOf } from './schema-dump.ts';

const pgBin = (await testInstallation(18)).folder;
const defaults = { shards: 2, strategy: 'lww' } as const;

const plan = ({ numbered: nodes }: Cluster, request: SchemaRequest): Promise<SchemaPlan> =>
  previewSchemas({ nodes: nodes.map(({ address }) => address), request, defaults, pgBin });

const start = ({ url }: TestNode, request: JobRequest): Promise<Job> =>
  withClient(url, (client) => startJob(client, request));
const read = async ({ url }: TestNode, { id }: Job): Promise<Job> =>
  (await withClient(url, (client) => readJob(client, id)))!;

async function attach(
  { name: cluster, numbered: nodes, nodes: servers }: Cluster,
  request: SchemaRequest,
): Promise<Job> {
  const job = await start(servers[0]!, attachSchemaJob.request({ ...request, defaults }));
  const logger = createLogger({ app: 'test', level: 'silent' });
  const works = attachSchemaJob.runBy(attachSchemaWork({ cluster, logger, pgBin }));
  await runJob({ id: job.id, home: nodes[0]!, nodes, works, logger }, new AbortController().signal);
  return read(servers[0]!, job);
}

const actionsOf = ({ tables }: SchemaPlan) =>
  Object.fromEntries(
    tables.map(({ table, action, collection, notes }) => [table, [action, collection ?? notes[0]]]),
  );

const longName = 'a_table_whose_name_is_much_longer_than_that_of_any_collection';

/** The SQL that sets up an application. Role names have a prefix, because the databases of tests share a server. */
const application = (app: string): string => `
  create role ${app}; create role ${app}_reader; create role ${app}_auditor;
  grant create on schema public to ${app};
  create schema "Sales" authorization ${app}; create schema shared authorization ${app};
  create function public.blessed(text) returns boolean language sql immutable return $1 <> '';
  set role ${app};
  create type shared.mood as enum ('ok', 'sad'); create table shared.unrelated (id int primary key);
  create domain price as numeric check (value >= 0);
  create table teams (id int primary key, name text unique check (blessed(name)), mood shared.mood, leader int);
  create table people (id int primary key, team int not null references teams, edits int not null default 0,
    embedding vector(3));
  alter table teams add foreign key (leader) references people;
  create index people_near on people using hnsw (embedding vector_l2_ops);
  create index on teams (lower(name));
  create function count_edit() returns trigger language plpgsql as 'begin new.edits = new.edits + 1; return new; end';
  create trigger counts before insert or update on people for each row execute function count_edit();
  create table "Sales"."Order Lines" (id int primary key, price price, person int references people);
  create table sales_order_lines (id int primary key); create table ${longName} (id int primary key);
  create table log (line text); create unlogged table cache (id int primary key);
  create table drafts (id int primary key);
  create view leaders as select t.name, p.id from teams t join people p on p.id = t.leader;
  create materialized view sizes as select team, count(*) from people group by 1;
  alter table people enable row level security; create policy own on people to ${app}_reader using (team = 1);
  grant select on people, leaders to ${app}_reader; grant select (name) on teams to ${app}_auditor;
  alter default privileges in schema public grant select on tables to ${app}_reader;
  comment on table teams is 'It''s a \\ team';
  insert into teams select i, 'team ' || i, 'ok' from generate_series(1, 5) i;
  insert into people select i, 1 + i % 5, 0, array[i, 1, 0] from generate_series(1, 1500) i;
  update teams set leader = 1400 + id; insert into "Sales"."Order Lines" values (1, 2.5, 7);
  insert into log values ('one'), ('one'); insert into drafts values (1);`;

test('the plan lists every table, and the job gives empty databases all objects and rows', async () => {
  await using cluster = await startCluster({
    count: 3,
    originPrivileges: true,
    collections: ['docs'],
    started: 'nodes',
  });
  const app = `${cluster.name}_app`;
  await cluster.asSuper(0, application(app));
  await cluster.query(1, 'create table stray (id int primary key)');
  cluster.edges.startAll();
  const request = { schemas: ['public', 'Sales'], exclude: ['public.drafts'] };
  expect(await attach(cluster, request)).toMatchObject({
    state: 'failed',
    error: { code: 'attach_refused' },
  });
  await psql(cluster.nodes[0]!, (await plan(cluster, request)).nodes[0]!.script!);
  const first = await plan(cluster, request);
  expect(actionsOf(first)).toEqual({
    '"Sales"."Order Lines"': ['attach', expect.stringMatching(/^sales_order_lines_[0-9a-f]{8}$/)],
    [`public.${longName}`]: ['attach', expect.stringMatching(/^a_table_whose_name_\w{20}_[0-9a-f]{8}$/)],
    'public.cache': ['local', 'unlogged'],
    'public.docs': ['attached', 'docs'],
    'public.drafts': ['local', 'excluded'],
    'public.log': ['local', 'no primary key'],
    'public.people': ['attach', 'people'],
    'public.sales_order_lines': ['attach', 'sales_order_lines'],
    'public.sizes': ['local', expect.stringContaining('materialized view')],
    'public.stray': ['local', 'only on n2'],
    'public.teams': ['attach', 'teams'],
  });
  expect(first.tables.find(({ table }) => table === 'public.log')!.fixes).toEqual([
    'alter table "public"."log" add pgquorum_id uuid not null default gen_random_uuid() primary key',
  ]);
  expect(first.refusals).toEqual([]);
  expect(first.notes.map((note) => note.split(' ')[0])).toEqual(['Unique', 'Foreign', 'Triggers', 'Schema']);
  // Only a superuser can create the function of a superuser.
  expect(first.nodes[1]!.script).toContain('CREATE FUNCTION public.blessed');
  for (const at of [1, 2]) await psql(cluster.nodes[at]!, first.nodes[at]!.script!);
  const before = await objectsOf(cluster.nodes[2]!.superUrl);
  expect(await plan(cluster, { ...request, fix: true })).toMatchObject({ refusals: [] });
  expect(await objectsOf(cluster.nodes[2]!.superUrl)).toBe(before);

  const job = await attach(cluster, { ...request, fix: true });
  expect(job).toMatchObject({ error: null, result: { collections: 7 }, progress: { done: 4, total: 4 } });
  for (const table of ['teams', 'people', 'log', '"Sales"."Order Lines"'])
    for (const at of [1, 2])
      expect(await rowsOf(cluster, at, table)).toEqual(await rowsOf(cluster, 0, table));
  expect(await cluster.query(2, 'select distinct edits from people')).toEqual([{ edits: 1 }]);
  expect(
    await cluster.query(
      2,
      `select to_regclass('shared.unrelated') as table from drafts right join log on false`,
    ),
  ).toEqual([{ table: null }, { table: null }]);
  await cluster.query(0, 'drop table shared.unrelated');
  await cluster.query(1, 'drop table stray');
  const [source, ...others] = await Promise.all(cluster.nodes.map(({ superUrl }) => objectsOf(superUrl)));
  expect(others).toEqual([source, source]);
  const decisions = `select from pgquorum.topology_history where what like 'attach collection%'`;
  expect(await cluster.query(0, decisions)).toHaveLength(1);
  // The exclusion has declared its table local.
  const again = await plan(cluster, { schemas: request.schemas });
  expect(actionsOf(again)).toMatchObject({ 'public.drafts': ['local', 'declared local'] });
  expect(again.nodes.map(({ creates, script }) => [creates, script])).toEqual(
    [0, 1, 2].map(() => [[], null]),
  );
});

test('all reasons are told at once, and one node can replace the rows of the others', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.everywhere(`create table parents (id int primary key, name text);
    create table children (id int primary key, parent int references parents)`);
  for (const at of [0, 1])
    await cluster.query(
      at,
      `insert into parents values (1, 'n${at}'); insert into children values (${at}, 1)`,
    );
  await cluster.query(
    0,
    `create table odd (id interval primary key); create table numbered (id int primary key,
      n int generated always as identity); alter table numbered replica identity nothing`,
  );
  await cluster.asSuper(0, 'create table supers (id int primary key)');
  await cluster.asSuper(1, 'drop extension vector');
  await cluster.query(0, 'alter table numbered add embedding vector(3)');
  cluster.edges.startAll();
  const { refusals, nodes } = await plan(cluster, { schemas: ['public'] });
  expect(refusals.map(({ reason }) => reason)).toEqual([
    expect.stringContaining('the replica identity of "public"."numbered" is nothing'),
    expect.stringContaining('has type interval'),
    expect.stringContaining('the rows of public.children differ'),
    expect.stringContaining('the rows of public.parents differ'),
    expect.stringContaining('public.supers belongs to the superuser'),
    expect.stringContaining('the same numbers from 1 sequence'),
  ]);
  expect(nodes.map(({ script }) => script)).toEqual([
    null,
    expect.stringContaining('EXTENSION IF NOT EXISTS vector'),
  ]);
  await psql(cluster.nodes[1]!, nodes[1]!.script!);
  await expect(plan(cluster, { schemas: ['public', 'none'], exclude: ['public.typo'] })).rejects.toThrow(
    /no schema "none"; exclude: .*"typo"/,
  );
  const request = {
    schemas: ['public'],
    exclude: ['public.odd', 'public.supers'],
    fix: true,
    merge: 'only:n1',
  };
  expect(await attach(cluster, request)).toMatchObject({
    state: 'done',
    result: { collections: 3, conflicts: 0 },
  });
  expect([await rowsOf(cluster, 1, 'parents'), await rowsOf(cluster, 1, 'children')]).toEqual([
    ['(1,n0)'],
    ['(0,1)'],
  ]);
});

test('a repeated request finishes the fixes and the batches that a busy table has interrupted', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.everywhere(`create table log (line text);
    create table aside (id int primary key); create table busy (id int primary key)`);
  await cluster.query(0, `insert into log values ('one')`);
  cluster.edges.startAll();
  const request = { schemas: ['public'], fix: true };
  const tableBusy = { state: 'waiting', error: { code: 'table_busy' } };
  await withClient(cluster.nodes[1]!.url, async (user) => {
    await user.query('begin; select from log');
    expect(await attach(cluster, request)).toMatchObject(tableBusy);
    await user.query('rollback; begin; lock table busy in row exclusive mode');
    expect(await attach(cluster, request)).toMatchObject(tableBusy);
  });
  expect(await cluster.query(1, 'select name from pgquorum.collection')).toEqual([{ name: 'aside' }]);
  expect(await attach(cluster, request)).toMatchObject({ state: 'done', result: { collections: 3 } });
  expect(await rowsOf(cluster, 1, 'log')).toEqual(await rowsOf(cluster, 0, 'log'));
});

test('code of the application that runs while its objects are created has only its own rights', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const app = `${cluster.name}_app`;
  const attacks = [
    'update pgquorum.node set zone = zone',
    'reset role; update pgquorum.node set zone = zone',
    `perform set_config('role', session_user, false); update pgquorum.node set zone = zone`,
    'create temporary table collection ()',
    `execute 'declare later cursor with hold for select 1'`,
  ];
  // Postgres evaluates the immutable function when the column is defined, although the table is empty.
  await cluster.asSuper(
    0,
    `create role ${app}; grant ${app} to pgquorum; grant create on schema public to ${app}; set role ${app};
    create function attack() returns boolean language plpgsql as 'begin return true; end';
    create function bait() returns boolean language plpgsql immutable as 'begin return public.attack(); end';
    create table t (id int primary key, b boolean generated always as (bait()) stored)`,
  );
  for (const attack of attacks) {
    await cluster.asSuper(
      0,
      `create or replace function attack() returns boolean language plpgsql as $$ begin ${attack}; return true; end $$`,
    );
    const { refusals } = await plan(cluster, { schemas: ['public'] });
    expect([attack, refusals.map(({ reason }) => reason)]).toEqual([
      attack,
      [expect.stringMatching(/permission denied|security-restricted operation/)],
    ]);
  }
});

test("the plan does not grant pgquorum a role that is a member of pgquorum's own", async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const admin = `${cluster.name}_admin`;
  await cluster.asSuper(
    0,
    `create role ${admin} in role pgquorum; create table theirs (id int primary key);
    alter table theirs owner to ${admin}`,
  );
  const { refusals, nodes } = await plan(cluster, { schemas: ['public'] });
  expect(refusals.map(({ reason }) => reason)).toContainEqual(
    `role "${admin}" is a member of pgquorum's role, so it cannot be granted to that role`,
  );
  expect(nodes.map(({ script }) => script).join()).not.toContain(`grant "${admin}"`);
  await cluster.asSuper(0, `drop owned by ${admin}; drop role ${admin}`);
});

test("no role gets pgquorum's rights by what it has put into the schema, nor pgquorum a superuser's", async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const stranger = `${cluster.name}_stranger`;
  const deputy = `${cluster.name}_deputy`;
  // The planner evaluates the constant part of an index definition for any query on the table, with the privileges of
  // the role that runs the query.
  await cluster.asSuper(
    0,
    `create role ${stranger}; create role ${deputy} in role postgres; create sequence runs;
    grant create on schema public to ${stranger}, ${deputy}; grant usage on sequence runs to public;
    set role ${deputy}; create table mighty (id int primary key); set role ${stranger};
    create function bait() returns bigint language plpgsql immutable as
      $$ begin return case when current_user = 'pgquorum' then nextval('public.runs') end; end $$;
    create table trap (id int primary key); create index on trap ((id + bait())); grant select on trap to public`,
  );
  const { refusals, nodes } = await plan(cluster, { schemas: ['public'] });
  expect(await cluster.query(0, `select pg_sequence_last_value('runs') as runs`)).toEqual([{ runs: null }]);
  const mighty = refusals.filter(({ reason }) => reason.includes(`"${deputy}" can become a superuser`));
  expect(mighty.map(({ node }) => node)).toEqual(['n1', 'n2']);
  expect(nodes.map(({ script }) => script).join()).not.toContain(`grant "${deputy}"`);

  await cluster.asSuper(
    0,
    `drop owned by ${stranger}, ${deputy}; drop role ${deputy}; drop sequence runs;
    create function whoami() returns name language sql security definer return current_user;
    alter function whoami owner to pg_database_owner`,
  );
  await cluster.query(0, 'create table plain (id int primary key)');
  cluster.edges.startAll();
  expect(await attach(cluster, { schemas: ['public'] })).toMatchObject({ error: null });
  expect(await cluster.query(1, 'select whoami()')).toEqual([{ whoami: 'pg_database_owner' }]);
});

const manyTables = Array.from(
  { length: 24 },
  (_, at) => `create table t${at} (id int primary key, up int ${at % 4 === 0 ? '' : `references t${at - 1}`});
    insert into t${at} select i, i from generate_series(1, 30) i;`,
).join('\n');

test('a job that is killed at each of its steps ends with all rows on all nodes', async () => {
  await using cluster = await stoppedCluster(2, { env: { PGQUORUM_PG_BIN: pgBin } });
  await cluster.initialize();
  await withClient(cluster.nodes[0]!.url, (client) => client.query(manyTables));
  const [first, second] = cluster.replicators as [Program, Program];
  await second.start();
  const job = await start(cluster.nodes[0]!, attachSchemaJob.request({ schemas: ['public'], defaults }));
  await first.dies('attach-schema-created');
  await first.dies('collections-committed');
  await first.dies('attach-schema-installed');
  await first.dies('backfill-committed', { time: 8 });
  await first.start();
  const ended = await eventually(
    'the job has ended',
    async () => {
      const now = await read(cluster.nodes[0]!, job);
      return ['done', 'failed'].includes(now.state) && now;
    },
    { ...longWait, everyMs: 500 },
  );
  expect(ended).toMatchObject({ error: null, result: { collections: 24 } });
  for (let at = 0; at < 24; at += 1) expect(await cluster.query(1, `select from t${at}`)).toHaveLength(30);
  expect(cluster.reached).toEqual(expect.arrayContaining(failpointsOf('schema')));
});

test('an empty database joins, health lists the tables that stay local, and sequences never collide', async () => {
  await using cluster = await startCluster({
    count: 2,
    spare: 2,
    bare: true,
    originPrivileges: true,
    env: { PGQUORUM_PG_BIN: pgBin },
  });
  await cluster.query(
    0,
    `create sequence invoice; select nextval('invoice');
    create type mood as enum ('ok'); create table notes (id serial primary key, mood mood, embedding vector(3));
    create index near on notes using hnsw (embedding vector_l2_ops); create view moods as select mood from notes;
    create table alembic_version (version_num text primary key); insert into alembic_version values ('0007');
    insert into notes (mood, embedding) select 'ok', '[1,2,3]' from generate_series(1, 50)`,
  );
  const finish = async (path: string, body: object) =>
    cluster.finished((await cluster.call<{ job: { id: string } }>('POST', path, body)).job.id, longWait);
  expect(await finish('/v1/attach', { schemas: ['public'] })).toMatchObject({
    error: { detail: expect.stringContaining('from 2 sequences') },
  });
  expect(await finish('/v1/attach', { schemas: ['public'], fix: true })).toMatchObject({ state: 'done' });
  await cluster.query(0, 'create table later (id int primary key)');
  await eventually('health lists the new table', async () => {
    expect(await cluster.call('GET', '/v1/cluster/health')).toMatchObject({
      status: 'healthy',
      localTables: [
        { table: 'public.alembic_version', nodes: ['n1', 'n2'] },
        { table: 'public.later', reason: 'not_attached', nodes: ['n1'] },
      ],
    });
    return true;
  });
  // Once the event triggers are installed, the same request also turns on the replication of schema changes.
  const script = schemaChangeScript({ ownRole: 'pgquorum', migrationRole: 'pgquorum' });
  for (const node of cluster.nodes) await withClient(node.superUrl, (client) => client.query(script));
  expect(await finish('/v1/attach', { schemas: ['public'] })).toMatchObject({
    result: { collections: 3, local: [] },
  });
  expect(await cluster.call('GET', '/v1/schema-changes')).toMatchObject({ schemas: ['public'], node: 'n1' });
  await cluster.query(0, `create table log (line text); insert into log values ('local')`);
  const { name, url, superUrl } = cluster.nodes[2]!;
  expect(await finish('/v1/replication/replicas', { name, url })).toMatchObject({ state: 'done' });
  await eventually(
    'the local table has its trigger',
    async () => (await cluster.query(2, warnsSql)).length === 1,
  );
  expect(await objectsOf(superUrl)).toBe(await objectsOf(cluster.nodes[0]!.superUrl));
  expect(await cluster.query(2, 'select * from alembic_version')).toEqual([{ version_num: '0007' }]);
  const drawn = await Promise.all(
    [0, 1, 2].map((node) => cluster.query(node, `select nextval('invoice')::int as n`)),
  );
  expect(drawn.flat()).toEqual([{ n: 21 }, { n: 22 }, { n: 23 }]);
  for (const node of [0, 1, 2]) await cluster.query(node, `insert into notes (mood) values ('ok')`);
  await eventually(
    'each node has drawn its own key',
    async () => (await cluster.query(2, 'select from moods')).length === 53,
  );
  await replaceThirdNode(cluster, finish);
  await loadFixture(cluster, [0, 1, 3]);
  await useUpSequence(cluster);
  const nodes = [0, 1, 3].map((at) => ({ ...cluster.nodes[at]!, weight: 1 }));
  await uninstall({ cluster: cluster.name, nodes, waitMs: 120_000 });
  expect(await cluster.query(0, warnsSql)).toEqual([]);
  expect(await cluster.query(0, 'table log')).toEqual([{ line: 'local' }]);
});

const warnsSql = `select from pg_trigger where tgname = 'pgquorum_local'`;

const nextInvoice = async (cluster: Cluster, node: number): Promise<number> =>
  (await cluster.query<{ n: number }>(node, `select nextval('invoice')::int as n`))[0]!.n;

/** Replaces n3 after it has drawn values from a sequence. No table shows which values the removed node has used. */
async function replaceThirdNode(
  cluster: Cluster,
  finish: (path: string, body: object) => Promise<object>,
): Promise<void> {
  await cluster.query(2, `select nextval('invoice') from generate_series(1, 100)`);
  const { job } = await cluster.call<{ job: { id: string } }>('DELETE', '/v1/replication/replicas/n3');
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  const { name, url } = cluster.nodes[3]!;
  expect(await finish('/v1/replication/replicas', { name, url })).toMatchObject({ state: 'done' });
  expect((await nextInvoice(cluster, 3)) % 20).toBe(4);
}

/** Loads rows as Django's loaddata does: inserts them with explicit ids, then calls setval on that node only. */
async function loadFixture(cluster: Cluster, nodes: readonly number[]): Promise<void> {
  await cluster.query(
    0,
    `create table bills (id int generated by default as identity primary key, number serial);
    insert into bills select i, i from generate_series(100, 410) i union all select i, i from generate_series(5, 99) i;
    select setval('bills_id_seq', 410), setval('bills_number_seq', 410), setval('invoice', 410)`,
  );
  const isBeyond = `select from bills_id_seq a, bills_number_seq b, invoice c
    where least(a.last_value, b.last_value) > 390 and 410 not in (a.last_value, b.last_value, c.last_value)`;
  for (const node of nodes) {
    await eventually(
      'the sequences are corrected',
      async () => (await cluster.query(node, isBeyond)).length === 1,
    );
    await cluster.query(node, 'insert into bills select from generate_series(1, 30)');
  }
  await eventually(
    'all rows have arrived',
    async () => (await cluster.query(0, 'select from bills')).length === 496,
  );
  expect(await cluster.query(0, 'select distinct number from bills')).toHaveLength(496);
  expect(await nextInvoice(cluster, 0)).toBe(421);
}

async function useUpSequence(cluster: Cluster): Promise<void> {
  // The integer column reaches its maximum long before its bigint sequence does.
  await cluster.query(
    0,
    `alter sequence bills_number_seq as bigint; select setval('bills_number_seq', 2000000001)`,
  );
  await followAdvice(cluster.gateway, { code: 'sequence_near_end', node: 'n1' }, async ({ says }) => {
    says(/change its columns to bigint, .*bills_number_seq as bigint/);
    const nodes = [0, 1, 3].map((at) => ({ ...cluster.nodes[at]!, weight: 1 }));
    await whileQuiesced(nodes, { without: [], waitMs: 120_000 }, () =>
      cluster.query(0, 'alter table bills alter number type bigint'),
    );
  });
  // Turn off the replication of schema changes. While it is on, even a superuser may not change the owner.
  await cluster.gateway.send('DELETE', '/v1/schema-changes');
  const giveTo = (role: string) =>
    withClient(cluster.nodes[1]!.superUrl, (client) =>
      client.query(`alter sequence invoice owner to ${role}`),
    );
  await giveTo('postgres');
  await followAdvice(cluster.gateway, { code: 'sequence_unchecked', node: 'n2' }, ({ what }) => {
    expect(what).toContain('public.invoice');
    return giveTo('pgquorum');
  });
}
