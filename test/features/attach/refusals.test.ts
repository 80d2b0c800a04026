/**
 * If a table cannot be attached, the response has all reasons at once and how to solve them, and nothing is left
 * behind. Detach leaves a table as it was before.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { attachCollection, previewAttach } from '#features/attach/table/attach.pg.ts';
import { parseAttach } from '#core/ddl/existing/attach-request.ts';
import { detachCollection } from '#features/attach/table/detach.pg.ts';
import { correctSequences } from '#core/ddl/tables/correct-sequences.pg.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf, runAttachJob, startAttachJob } from './attaching.ts';
import { dumpSchemas } from './schema-dump.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  cluster.edges.startAll();
});
afterAll(() => cluster[Symbol.asyncDispose]());

interface Case {
  readonly what: string;
  /** The setup SQL for the first node. `elsewhere` is the setup SQL for the second node. */
  readonly sql: string;
  readonly elsewhere?: string;
  /** Runs as the superuser on the first node. */
  readonly superSql?: string;
  readonly body?: object;
  readonly reason: RegExp;
  readonly wayOut: RegExp;
}

const cases: readonly Case[] = [
  {
    what: 'a table without a key',
    sql: 'create table t (id integer)',
    reason: /no primary key/,
    wayOut: /alter table "public"."t" add pgquorum_id uuid not null default gen_random_uuid\(\) primary key/,
  },
  {
    what: 'an unlogged table',
    sql: 'create unlogged table t (id integer primary key)',
    reason: /unlogged: Postgres does not write its rows to the WAL/,
    wayOut: /set logged/,
  },
  {
    what: 'an unlogged partition',
    sql: `create table t (id integer primary key) partition by range (id);
      create unlogged table rest partition of t default`,
    reason: /partition "public"."rest" is unlogged/,
    wayOut: /set logged/,
  },
  {
    what: 'a partitioned table without a key',
    sql: 'create table t (id integer, at date) partition by range (at)',
    reason: /no primary key/,
    wayOut: /gen_random_uuid\(\), add primary key \(pgquorum_id, "at"\)/,
  },
  {
    what: 'a table with other partitions on another node',
    sql: 'create table t (id integer primary key) partition by list (id)',
    elsewhere: `create table t (id integer primary key) partition by list (id);
      create table first partition of t for values in (1)`,
    reason: /it has an additional partition "public"."first" FOR VALUES IN \(1\)/,
    wayOut: /make the tables equal/,
  },
  {
    what: 'a partition',
    sql: `create table parent (id integer primary key) partition by range (id);
      create table t partition of parent default`,
    reason: /is a partition/,
    wayOut: /detach partition/,
  },
  {
    what: 'a view',
    sql: 'create view t as select 1 as id',
    reason: /is a view/,
    wayOut: /the underlying table/,
  },
  {
    what: 'a deferrable key',
    sql: 'create table t (id integer primary key deferrable)',
    reason: /is deferrable/,
    wayOut: /drop constraint "t_pkey", add primary key \("id"\)/,
  },
  {
    what: 'a key without one canonical text',
    sql: 'create table t (span interval primary key)',
    reason: /"span" has type interval, whose values have no unique text form/,
    wayOut: /a key column must be smallint/,
  },
  {
    what: 'a key column with a name of ours',
    sql: 'create table t (__origin text, id integer, primary key (__origin, id))',
    reason: /"__origin" begins with "__": pgquorum keeps such names/,
    wayOut: /rename column/,
  },
  {
    what: 'another unique constraint',
    sql: 'create table t (id integer primary key, email text unique)',
    reason: /"t_email_key" besides its primary key.*UNIQUE \(email\)/,
    wayOut: /allow\.uniqueConstraints: true/,
  },
  {
    what: 'a replica identity of nothing',
    sql: 'create table t (id integer primary key); alter table t replica identity nothing',
    reason: /replica identity .* is nothing/,
    wayOut: /replica identity default/,
  },
  {
    what: 'rows that row-level security hides',
    sql: 'create table t (id integer primary key); alter table t enable row level security, force row level security',
    reason: /row-level security hides rows/,
    wayOut: /no force row level security/,
  },
  {
    what: 'a table of somebody else',
    sql: 'select 1',
    superSql: 'create table public.t (id integer primary key)',
    reason: /does not own "public"\."t"/,
    wayOut: /owner to/,
  },
  {
    what: 'a trigger of the user',
    sql: `create function touch() returns trigger
      language plpgsql as 'begin new.n := new.n + 1; return new; end';
      create table t (id integer primary key, n integer);
      create trigger touch before update on t for each row execute function touch()`,
    reason: /trigger "touch" .* would run again/,
    wayOut: /session_replication_role.*allow\.triggers: \["touch"\]/,
  },
  {
    what: 'a rule of the user',
    sql: 'create table t (id integer primary key); create rule kept as on delete to t do instead nothing',
    reason: /rule "kept" .* would act again/,
    wayOut: /session_replication_role/,
  },
  {
    what: 'a generated column in the replica identity',
    sql: `create table t (id integer primary key, twice integer generated always as (2 * id) stored);
      alter table t replica identity full`,
    reason: /has the generated column "twice"/,
    wayOut: /replica identity default/,
  },
  {
    what: 'a replica identity whose index is gone',
    sql: `create table t (id integer primary key); create unique index i on t (id);
      alter table t replica identity using index i; drop index i`,
    reason: /has lost its index/,
    wayOut: /replica identity default/,
  },
  {
    what: 'an identity that nobody can update, in a table on whose deletes a foreign key acts',
    sql: `create table t (id integer primary key, nr bigint generated always as identity,
      parent integer references t on delete cascade)`,
    reason: /"nr" is generated always as identity/,
    wayOut: /set generated by default/,
  },
  {
    what: 'a table that differs elsewhere',
    sql: 'create table t (id integer primary key, a text, b integer not null)',
    elsewhere: 'create table t (id integer primary key, a varchar(9), b integer, c text)',
    reason: /differs from the table on node n1: column "a" is character varying\(9\), not text/,
    wayOut: /make the tables equal/,
  },
  {
    what: 'a column of another kind as the time',
    sql: 'create table t (id integer primary key, at integer)',
    body: { updatedAtColumn: 'at' },
    reason: /"at" has type integer, which is not a time/,
    wayOut: /timestamptz/,
  },
  {
    what: 'a table that needs a function that another node lacks',
    sql: `create function touch() returns integer return 1;
      create table t (id integer primary key, n integer default touch())`,
    reason: /cannot be created here: function public.touch\(\) does not exist/,
    wayOut: /create what is missing first/,
  },
  {
    what: 'a table that is nowhere',
    sql: 'select 1',
    reason: /there is no table "public"\."t"/,
    wayOut: /create the table/,
  },
];

const refusalsOf = async (
  body: object,
): Promise<{ node: string | null; reason: string; wayOut: string }[]> => {
  const refused: unknown = await attach(cluster, 'refused', body).then(
    () => null,
    (cause: unknown) => cause,
  );
  if (!isPgquorumError(refused) || refused.code !== 'attach_refused') throw refused;
  return refused.extra['refusals'] as { node: string | null; reason: string; wayOut: string }[];
};

test.each(cases)(
  '$what is refused with the reason and the way out',
  async ({ sql, elsewhere, superSql, body, reason, wayOut }) => {
    await cluster.query(0, sql);
    if (elsewhere !== undefined) await cluster.query(1, elsewhere);
    if (superSql !== undefined) await cluster.asSuper(0, superSql);
    try {
      const refusals = await refusalsOf({ table: 'public.t', ...body });
      expect(refusals).toContainEqual({
        node: refusals[0]!.node,
        reason: expect.stringMatching(reason),
        wayOut: expect.stringMatching(wayOut),
      });
      expect(await cluster.query(0, `select from pgquorum.collection where name = 'refused'`)).toEqual([]);
    } finally {
      for (const place of [0, 1])
        for (const { kind } of await cluster.query<{ kind: string }>(
          place,
          `select case relkind when 'v' then 'view' else 'table' end as kind from pg_class
            where oid = to_regclass('public.t')`,
        ))
          await cluster.asSuper(place, `drop ${kind} public.t cascade`);
      await cluster.asSuper(0, 'drop table if exists public.parent; drop function if exists touch()');
    }
  },
);

test('without pg_dump, only a table that every node has can be attached, and nothing is changed', async () => {
  const create = 'create table undumped (id integer primary key)';
  const nodes = cluster.addresses();
  const request = parseAttach({ table: 'public.undumped' }, { shards: 4, strategy: 'lww' });
  const options = { nodes, name: 'undumped', request, pgBin: cluster.folder };
  await cluster.query(0, create);
  const before = await dumpSchemas(cluster);
  for (const call of [previewAttach, attachCollection])
    await expect(call(options)).rejects.toMatchObject({
      code: 'pg_dump_missing',
      detail: expect.stringMatching(/Install pg_dump \d+ or newer.*PGQUORUM_PG_BIN/),
    });
  expect(await dumpSchemas(cluster)).toEqual(before);
  await cluster.query(1, create);
  expect(await attachCollection(options)).toMatchObject({ attached: true, created: [] });
  await detachCollection({ nodes, name: 'undumped' });
  await cluster.everywhere('drop table undumped');
});

test('a missing table is created with its triggers and policies', async () => {
  await cluster.everywhere(
    `create function pass() returns trigger language plpgsql as 'begin return new; end'`,
  );
  await cluster.query(
    0,
    `create table guarded (id integer primary key); alter table guarded enable row level security;
      create policy even on guarded using (id % 2 = 0);
      create trigger pass before update on guarded for each row execute function pass()`,
  );
  const [before] = await dumpSchemas(cluster);
  await attachAll(cluster, 'guarded', { table: 'public.guarded', allow: { triggers: ['pass'] } });
  await detachCollection({ nodes: cluster.addresses(), name: 'guarded' });
  expect(await dumpSchemas(cluster)).toEqual([before, before]);
  await cluster.everywhere('drop table guarded; drop function pass');
});

test('the job fails if a row has the same version on all nodes, but other values', async () => {
  await cluster.query(
    0,
    `create table forged (id integer primary key, word text); insert into forged values (1, 'a')`,
  );
  await attachAll(cluster, 'forged', { table: 'public.forged' });
  await cluster.query(1, `begin; set local pgquorum.apply = 'on'; update forged set word = 'b'; commit`);
  expect(await runAttachJob(cluster, await startAttachJob(cluster, 'forged'))).toMatchObject({
    state: 'failed',
    error: { code: 'attach_incomplete', detail: expect.stringContaining('(row 1)') },
  });
  await detachCollection({ nodes: cluster.addresses(), name: 'forged', force: true });
  await cluster.everywhere('drop table forged');
});

test('a table that a native subscription writes is refused, and can be attached once that is gone', async () => {
  await cluster.everywhere('create table fed (id integer primary key, v vector(2))');
  await cluster.query(1, 'create publication feeding for table fed');
  await cluster.query(1, `select pg_create_logical_replication_slot('feeding_${cluster.name}', 'pgoutput')`);
  try {
    await cluster.asSuper(
      0,
      `create subscription feeding connection '${cluster.nodes[1]!.superUrl}' publication feeding
        with (create_slot = false, slot_name = 'feeding_${cluster.name}', enabled = false, copy_data = false)`,
    );
    expect(await refusalsOf({ table: 'public.fed' })).toEqual([
      {
        node: 'n1',
        reason: expect.stringMatching(/subscription "feeding" writes to "public"."fed".*no versions/),
        wayOut: expect.stringMatching(/drop subscription "feeding"/),
      },
    ]);
    expect(await cluster.query(0, `select from pgquorum.collection where name = 'refused'`)).toEqual([]);
  } finally {
    await cluster.asSuper(0, 'alter subscription feeding set (slot_name = none)');
    await cluster.asSuper(0, 'drop subscription feeding');
    await cluster.query(1, `select pg_drop_replication_slot('feeding_${cluster.name}')`);
    await cluster.query(1, 'drop publication feeding');
  }
  await cluster.query(0, `insert into fed values (1, '[1,2]')`);
  await attachAll(cluster, 'fed', { table: 'public.fed' });
  expect(await cluster.query(1, 'select id from fed')).toEqual([{ id: 1 }]);
  await detachCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'fed' });
});

test('sequences that would generate equal keys are refused, with working statements to separate them', async () => {
  await cluster.everywhere('create table drawn (id serial primary key, word text)');
  await cluster.query(0, `insert into drawn (word) select 'a' from generate_series(1, 10)`);
  const refusals = await refusalsOf({ table: 'public.drawn' });
  expect(refusals.map(({ node }) => node)).toEqual(['n1', 'n2']);
  for (const [place, { wayOut }] of refusals.entries()) {
    const [, statement] = /^(alter sequence .*?) \(on this node\)/.exec(wayOut)!;
    await cluster.query(place, statement!);
  }
  await attachAll(cluster, 'drawn', { table: 'public.drawn' });
  for (const place of [0, 1])
    await cluster.query(place, `insert into drawn (word) select 'b' from generate_series(1, 100)`);
  const drawn = await Promise.all(
    [0, 1].map((place) => cluster.query<{ id: number }>(place, `select id from drawn where word = 'b'`)),
  );
  expect(new Set(drawn.flat().map(({ id }) => id)).size).toBe(200);
  // A restarted sequence goes back to its start value, which also differs between the nodes.
  const again: number[] = [];
  for (const place of [0, 1]) {
    await cluster.query(place, 'truncate drawn restart identity');
    await cluster.edges.caughtUp();
  }
  for (const place of [0, 1]) {
    const rows = await cluster.query<{ id: number }>(
      place,
      `insert into drawn (word) select 'c' from generate_series(1, 100) returning id`,
    );
    again.push(...rows.map(({ id }) => id));
  }
  expect(new Set(again).size).toBe(200);
  await cluster.edges.caughtUp();
  // Simulates an import: both sequences are set to the greatest id, which belongs to the series of only one node.
  // Without a correction, both nodes would generate the same ids from there.
  const repaired: string[] = [];
  for (const place of [0, 1]) {
    await cluster.query(place, `select setval('drawn_id_seq', max(id)) from drawn`);
    repaired.push(...(await correctSequences(await cluster.session(place))).map(({ sequence }) => sequence));
  }
  expect(repaired).toEqual(['public.drawn_id_seq']);
  const after: number[] = [];
  for (const place of [0, 1]) {
    expect(await correctSequences(await cluster.session(place))).toEqual([]);
    const rows = await cluster.query<{ id: number }>(
      place,
      `insert into drawn (word) select 'd' from generate_series(1, 600) returning id`,
    );
    after.push(...rows.map(({ id }) => id));
  }
  expect(new Set(after).size).toBe(1200);
  await detachCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'drawn' });
  await cluster.everywhere('drop table drawn');
});

test('a sequence that is no key is set apart too, also for a node that lacks the table', async () => {
  await cluster.query(0, 'create table bills (id uuid primary key default gen_random_uuid(), number serial)');
  const [refusal, ...others] = await refusalsOf({ table: 'public.bills' });
  expect(others).toEqual([]);
  await cluster.query(0, /^(alter sequence .*?) \(on this node\)/.exec(refusal!.wayOut)![1]!);
  const { outcome } = await attachAll(cluster, 'bills', { table: 'public.bills' });
  expect(outcome).toMatchObject({ definition: { shards: 4 } });
  const draw = async (place: number) =>
    (await cluster.query<{ number: number }>(place, 'insert into bills default values returning number'))[0]!
      .number % 20;
  expect([await draw(0), await draw(1), await draw(0), await draw(1)]).toEqual([1, 2, 1, 2]);
  await cluster.edges.caughtUp();
  await detachCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'bills' });
  await cluster.everywhere('drop table bills');
});

test('a large table gets the usual number of shards, and keeps it when it shrinks', async () => {
  await cluster.query(0, 'create table large (id int primary key)');
  for (const rows of [200_000, 0]) {
    await cluster.asSuper(0, `update pg_class set reltuples = ${rows} where oid = 'large'::regclass`);
    const { outcome } = await attachAll(cluster, 'large', { table: 'public.large' });
    expect(outcome).toMatchObject({ definition: { shards: 8 } });
  }
  await detachCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'large' });
  await cluster.everywhere('drop table large');
});

test('detach leaves the schema and the rows as they were, and the table can be attached again', async () => {
  await cluster.query(
    0,
    `create table kept (
       id bigint primary key, "Name" varchar(20) not null default 'x' constraint named check ("Name" <> ''),
       email text collate "POSIX",
       twice integer generated always as (length("Name") * 2) stored, nr serial,
       parent bigint references kept on delete set null,
       v vector(3), at timestamptz default now(), constraint one_email unique (email))
     with (fillfactor = 80)`,
  );
  await cluster.query(
    0,
    `create index on kept using hnsw (v vector_cosine_ops);
      create index "by name" on kept (lower("Name")) where nr > 3`,
  );
  await cluster.query(
    0,
    `comment on table kept is 'a table; that''s it'; comment on column kept.v is 'vectors';
      alter table kept alter v set storage plain; grant select on kept to public`,
  );
  await cluster.query(
    0,
    `insert into kept (id, "Name", parent) select i, 'n' || i, nullif(i - 1, 0) from generate_series(1, 20) i`,
  );
  const before = await dumpSchemas(cluster);
  const rows = await rowsOf(cluster, 0, 'kept');
  const body = {
    table: 'public.kept',
    allow: { uniqueConstraints: true, sequences: true, triggers: ['kept_parent_fkey'] },
  };
  const { warnings } = await attach(cluster, 'kept', body);
  expect(warnings).toEqual([
    expect.stringMatching(/foreign key "kept_parent_fkey" refers to "public"\."kept"/),
  ]);
  const nodes = cluster.numbered.map(({ address }) => address);
  // `force` is needed, because no attach job has sent the rows to the other node.
  await detachCollection({ nodes, name: 'kept', force: true });
  const after = await dumpSchemas(cluster);
  expect(after[0]).toBe(before[0]);
  expect(await rowsOf(cluster, 0, 'kept')).toEqual(rows);
  // The table that attach created is the same as on the other node.
  expect(after[1]).toBe(before[0]);
  await expect(detachCollection({ nodes, name: 'kept' })).rejects.toMatchObject({
    code: 'collection_not_found',
  });
  // A job that was left unfinished the first time must not use its old checkpoint after the table is attached again.
  const id = await startAttachJob(cluster, 'kept');
  await cluster.query(
    0,
    `update pgquorum.job set checkpoint = '{"of": "1 2", "phase": "verify", "node": 1, "after": ["20"],
      "left": 0, "done": 1000, "stamped": 1000, "agreed": 0}'
      where id = $1`,
    [id],
  );
  await attach(cluster, 'kept', body);
  expect(await runAttachJob(cluster, id)).toMatchObject({ state: 'done', result: { stamped: 20 } });
  await cluster.query(1, `update kept set "Name" = 'again' where id = 7`);
  await cluster.edges.caughtUp();
  for (const place of [0, 1])
    expect(await cluster.query(place, `select count(*)::int as n, sum(twice)::int as sum from kept`)).toEqual(
      [{ n: 20, sum: 2 * (9 * 2 + 11 * 3 - 2 + 5) }],
    );
});
