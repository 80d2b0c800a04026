/**
 * Attaches existing tables. Their rows must reach every node, whatever their keys and columns are, while writes
 * continue.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { readTopology } from '#core/topology/control/tables.pg.ts';
import { stampNextSql } from '#core/tables/unversioned-rows.ts';
import { anchorSlot } from '#core/model/names.ts';
import { detachCollection } from '#features/attach/table/detach.pg.ts';
import { readOn } from '#testing/query.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf, runAttachJob, startAttachJob } from './attaching.ts';

/** Three nodes with edges between all of them. */
async function replicatedCluster(): Promise<Cluster> {
  const cluster = await startCluster({ count: 3, started: 'nodes' });
  cluster.edges.startAll();
  return cluster;
}

async function expectSame(cluster: Cluster, table: string): Promise<void> {
  await cluster.edges.caughtUp();
  const [first, ...others] = await Promise.all([0, 1, 2].map((place) => rowsOf(cluster, place, table)));
  for (const other of others) expect(other).toEqual(first);
}

/** The kinds of primary keys to test. Other tests already cover keys of a single number or uuid. */
const kinds: readonly { name: string; columns: string; key: string; values: string; next: string }[] = [
  {
    name: 'texts',
    columns: 'k varchar(40) collate "POSIX"',
    key: 'k',
    values: `'Ä ' || i`,
    next: `'Z, é"\\'`,
  },
  {
    name: 'pairs',
    columns: '"tenant id" text, "Nr" integer',
    key: '"Nr", "tenant id"',
    values: `'t' || i % 3, i`,
    next: `'t"[', 0`,
  },
  {
    name: 'many',
    columns: 'region text collate "C", small smallint, flag boolean, at date, raw bytea',
    key: 'region, flag, raw, at, small',
    values: `'r' || i, i, i % 2 = 0, date '2026-01-01' + i, decode(md5(i::text), 'hex')`,
    next: `'', -1, true, 'today', '\\x00'`,
  },
];

test('dates that no calendar of ours ends with are keys like others', async () => {
  await using cluster = await replicatedCluster();
  await cluster.query(
    0,
    'create table prices (id integer, until date, body text, v vector(3), primary key (id, until))',
  );
  await attachAll(cluster, 'prices', { table: 'public.prices' });
  const dates = [
    'infinity',
    '-infinity',
    '10000-01-01',
    '5874897-12-31',
    '0001-12-31 BC',
    '4713-11-24 BC',
    '2000-02-29',
  ];
  await cluster.query(0, `insert into prices select 1, d, 'new' from unnest($1::date[]) d`, [dates]);
  await cluster.edges.caughtUp();
  await cluster.query(1, `update prices set body = 'changed'`);
  await cluster.edges.caughtUp();
  const [first, ...others] = await cluster.states('prices');
  expect(first).toHaveLength(2 * dates.length);
  for (const other of others) expect(other).toEqual(first);
});

test('rows with keys of every kind reach nodes without the table, and later writes go both ways', async () => {
  await using cluster = await replicatedCluster();
  for (const [at, { name, columns, key, values, next }] of kinds.entries()) {
    const home = at % 3;
    await cluster.query(
      home,
      `create table ${name} (${columns}, body text, v vector(3), primary key (${key}))`,
    );
    await cluster.query(
      home,
      `insert into ${name} select ${values}, repeat('x', i * 40), array[i, 1, 2]::real[]::vector
        from generate_series(1, 120) i`,
    );
    const { outcome } = await attachAll(cluster, name, { table: `public.${name}` });
    expect(await collationsOf(cluster, name)).toEqual(await collationsOf(cluster, `version_${name}`));
    expect(outcome).toMatchObject({ attached: true, definition: { dimension: 3 } });
    expect(outcome.created).toHaveLength(2);
    const elsewhere = (home + 1) % 3;
    expect(await rowsOf(cluster, elsewhere, name)).toHaveLength(120);
    await cluster.query(elsewhere, `insert into ${name} values (${next}, 'new', null)`);
    await cluster.query((home + 2) % 3, `update ${name} set body = 'changed' where length(body) = 40`);
    await cluster.query(home, `delete from ${name} where length(body) = 80`);
    // These values are stored out of line, so capture reads both rows again when another column changes.
    await cluster.query(
      home,
      `update ${name} set body = (select string_agg(md5(i::text), '') from generate_series(1, 200) i)
        where length(body) in (120, 160)`,
    );
    await cluster.query(home, `update ${name} set v = '[9,9,9]' where length(body) = 6400`);
    await expectSame(cluster, name);
    expect(await rowsOf(cluster, 0, name)).toHaveLength(120);
  }
  for (const place of [0, 1, 2]) {
    expect(await cluster.query(place, 'select * from pgquorum.dead_letter')).toEqual([]);
    expect(await cluster.query(place, 'select * from pgquorum.conflict')).toEqual([]);
    expect(await cluster.query(place, 'select * from pgquorum.parked')).toEqual([]);
  }
});

/**
 * The collations of the primary key. The version table must have the same ones as its table, because an index can only
 * be used for its own collation.
 */
async function collationsOf(cluster: Cluster, table: string): Promise<unknown[]> {
  return cluster.query(
    0,
    `select a.attname, a.attcollation from pg_class c join pg_index i on i.indrelid = c.oid and i.indisprimary
      join pg_attribute a on a.attrelid = c.oid and a.attnum = any(i.indkey)
     where c.relname = $1 order by 1`,
    [table],
  );
}

test('accepts odd names, other schemas, several vector columns, generated, identity and default columns', async () => {
  await using cluster = await replicatedCluster();
  await cluster.everywhere('create schema if not exists "My ""Shop"""');
  await cluster.everywhere(`create type "My ""Shop""".mood as enum ('good', 'so so')`);
  const table = `"My ""Shop"""."Odd 'Table' $1"`;
  await cluster.query(
    1,
    `create table ${table} (
      "select" bigint generated always as identity (increment by 3) primary key,
      "Title %s" text not null default 'none' check ("Title %s" <> ''),
      length integer generated always as (length("Title %s")) stored,
      seen serial, tags text[] default '{}', mood "My ""Shop""".mood, price numeric(10,2),
      at timestamptz default now(), doc jsonb,
      dense vector(3), half halfvec(4), sparse sparsevec(10), bits bit(5), any_dimension vector)`,
  );
  await cluster.query(
    1,
    `create index "odd index" on ${table} using hnsw (dense vector_l2_ops) with (m = 8, ef_construction = 40)`,
  );
  await cluster.query(1, `comment on column ${table}."Title %s" is 'it''s'`);
  await cluster.query(
    1,
    `insert into ${table} ("Title %s", tags, mood, price, doc, dense, half, sparse, bits, any_dimension)
     select 'title ' || i, array['a"', null], 'so so', i, '{"a": 1}', array[i, 1, 0]::real[]::vector,
     '[1,2,3,4]', '{1:1}/10', B'10101', '[1,2]' from generate_series(1, 50) i`,
  );
  const { outcome } = await attachAll(cluster, 'odd', { table, allow: { sequences: true } });
  expect(outcome).toMatchObject({
    definition: {
      dimension: 3,
      metric: 'l2',
      vectorType: 'vector',
      index: { type: 'hnsw', m: 8, efConstruction: 40 },
      attached: { embedding: 'dense', metadata: 'doc' },
    },
    created: ['n1', 'n3'],
  });
  for (const place of [0, 1, 2])
    await cluster.query(
      place,
      `insert into ${table} ("Title %s", half) select 'from ' || ${place}, '[${place},0,0,0]'
        from generate_series(1, 5)`,
    );
  await cluster.query(
    2,
    `update ${table} set mood = 'good', "Title %s" = "Title %s" || '!' where bits is not null`,
  );
  await expectSame(cluster, table);
  // Each node generated its own keys.
  expect(await rowsOf(cluster, 0, table)).toHaveLength(65);
  expect(
    await cluster.query(0, `select count(*)::int as n from ${table} where mood = 'good' and length > 7`),
  ).toEqual([{ n: 50 }]);
});

test('overlapping tables become one: equal rows are not sent, the later of two different rows wins', async () => {
  await using cluster = await replicatedCluster();
  for (const place of [0, 1, 2]) {
    await cluster.query(
      place,
      'create table papers (id integer primary key, title text, v halfvec(2), at timestamptz)',
    );
    await cluster.query(
      place,
      `insert into papers select i, 'title ' || i, '[1,2]', timestamptz '2020-01-01' + i * interval '1 hour'
        from generate_series(1, 300) i`,
    );
    await cluster.query(place, `insert into papers values (${1000 + place}, 'only here', null, null)`);
    // The row of n2 is the latest. On n3, one row has a time in the future and another one has no time.
    await cluster.query(
      place,
      `insert into papers select 2000 + i, 'of n' || ${place + 1}, null,
        timestamptz '2021-01-01' + interval '1 day' * ${[1, 3, 2][place]} from generate_series(1, 20) i`,
    );
  }
  const body = { table: 'public.papers', updatedAtColumn: 'at' };
  // Nothing is merged until the user has seen what would happen.
  await expect(attach(cluster, 'papers', body)).rejects.toMatchObject({
    code: 'rows_differ',
    message: expect.stringMatching(
      /same 320 keys, and the rows of 20 keys differ.*n2 would win 20: the row with the later "at" wins.*"merge"/,
    ),
    extra: {
      rows: {
        nodes: [
          { node: 'n1', rows: 321, onlyHere: 1, wins: 0 },
          { node: 'n2', rows: 321, onlyHere: 1, wins: 20 },
          { node: 'n3', rows: 321, onlyHere: 1, wins: 0 },
        ],
        shared: 320,
        differing: 20,
        samples: expect.arrayContaining([{ key: '2001', nodes: ['n1', 'n2', 'n3'], winner: 'n2' }]),
      },
    },
  });
  for (const place of [0, 1, 2])
    expect(await cluster.query(place, 'select from pgquorum.collection')).toEqual([]);
  const { result } = await attachAll(cluster, 'papers', { ...body, merge: 'all' });
  expect(result).toMatchObject({ collection: 'papers', same: 300, conflicts: 40 });
  await expectSame(cluster, 'papers');
  for (const place of [0, 1, 2]) {
    expect(
      await cluster.query(
        place,
        `select title, count(*)::int as n from papers where id > 999 group by 1 order by 1`,
      ),
    ).toEqual([
      { title: 'of n2', n: 20 },
      { title: 'only here', n: 3 },
    ]);
    const kept = await cluster.query<{ title: string; n: number }>(
      place,
      `select loser_row ->> 'title' as title, count(*)::int as n from pgquorum.conflict where state = 'open'
        group by 1 order by 1`,
    );
    expect(kept).toEqual([
      { title: 'of n1', n: 20 },
      { title: 'of n3', n: 20 },
    ]);
  }
  // Equal rows were not written on any node.
  expect(cluster.edges.running.every((edge) => edge.counts.written <= 23)).toBe(true);
  // Losing rows exist only in the conflict records, so they must not be dropped with the collection.
  const nodes = cluster.numbered.map((node) => node.address);
  await expect(detachCollection({ nodes, name: 'papers' })).rejects.toMatchObject({
    code: 'conflicts_open',
    extra: { open: 40 },
    message: expect.stringMatching(/40 open conflicts.*resolve.*restore.*"losers"/),
  });
  // The losing rows still have a column that the table no longer has.
  await cluster.everywhere('alter table papers drop column v');
  await detachCollection({ nodes, name: 'papers', losers: { schema: 'public', name: 'lost papers' } });
  for (const place of [0, 1, 2]) {
    expect(
      await cluster.query(
        place,
        `select conflict_node as node, title, min(id) as first, max(at) as at, conflict_deleted as deleted,
          count(*)::int as n from "lost papers" group by 1, 2, 5 order by 1`,
      ),
    ).toEqual([
      { node: 'n1', title: 'of n1', first: 2001, at: new Date('2021-01-02'), deleted: false, n: 20 },
      { node: 'n3', title: 'of n3', first: 2001, at: new Date('2021-01-03'), deleted: false, n: 20 },
    ]);
    expect(await cluster.query(place, 'select from pgquorum.conflict')).toEqual([]);
  }
});

test('a backfill that is stopped again and again goes on where it was, while users write on every node', async () => {
  await using cluster = await replicatedCluster();
  await cluster.query(0, 'create table notes (id bigint primary key, writer integer, n integer, pad text)');
  await cluster.query(
    0,
    `insert into notes select i, i % 3, 0, repeat('p', 2500) from generate_series(1, 900) i`,
  );
  const users = [0, 1, 2].map((place) => new User(cluster, place));
  const working = [users[0]!.work()];
  expect((await attach(cluster, 'notes', { table: 'public.notes' })).created).toEqual(['n2', 'n3']);
  working.push(users[1]!.work(), users[2]!.work());
  const id = await startAttachJob(cluster, 'notes');
  try {
    for (const afterMs of [20, 150, 300]) {
      const stop = new AbortController();
      // The job stops between two batches, at a random moment. Some changes are on their way then.
      const timer = setTimeout(() => stop.abort(), afterMs);
      await runAttachJob(cluster, id, { batchRows: 20, stop: stop.signal });
      clearTimeout(timer);
    }
    // Someone renames a column on one node after the other.
    const rename = (place: number) => cluster.query(place, 'alter table notes rename column pad to filling');
    await rename(0);
    const done = runAttachJob(cluster, id, { batchRows: 250 });
    await eventually('the job waits for the other nodes', async () => {
      const looks = await cluster.query(
        1,
        `select from pg_stat_activity where application_name = 'pgquorum attach notes' and query like '%attgenerated%'`,
      );
      return looks.length > 0;
    });
    for (const place of [1, 2]) await rename(place);
    expect(await done).toMatchObject({ state: 'done', error: null });
  } finally {
    for (const user of users) user.stop();
    await Promise.all(working);
  }
  await expectSame(cluster, 'notes');
  const rows = await cluster.query<{ id: string; n: number }>(1, 'select id::text, n from notes');
  const found = new Map(rows.map((row) => [row.id, row.n]));
  for (const user of users) {
    expect(user.written.size).toBeGreaterThan(0);
    for (const [key, n] of user.written) expect([key, found.get(key)]).toEqual([key, n]);
  }
  for (const place of [0, 1, 2]) expect(await cluster.query(place, 'select from pgquorum.pause')).toEqual([]);
  for (const place of [0, 1, 2])
    expect(
      await cluster.query(
        place,
        `select from notes t where not exists (select from pgquorum.version_notes v where v.id = t.id
          and not v.deleted)`,
      ),
    ).toEqual([]);
});

test('a large table goes directly to nodes without rows, also if the job is stopped and users write', async () => {
  await using cluster = await replicatedCluster();
  const rows = 30_000;
  await cluster.query(0, 'create table notes (id bigint primary key, writer integer, n integer)');
  await cluster.query(
    0,
    `insert into notes select i, i % 3, 0 from generate_series(-${rows - 2000}, 1999) i`,
  );
  await attach(cluster, 'notes', { table: 'public.notes' });
  const users = [0, 1, 2].map((place) => new User(cluster, place));
  const working = users.map((user) => user.work());
  const id = await startAttachJob(cluster, 'notes');
  const kept = async () =>
    (
      await cluster.query<{ n: number }>(
        0,
        'select count(*)::int as n from pgquorum.version_notes where applied and origin = 1',
      )
    )[0]!.n;
  try {
    const stop = new AbortController();
    const stopping = eventually('rows are loaded', async () => (await kept()) > 0).finally(() =>
      stop.abort(),
    );
    await Promise.all([runAttachJob(cluster, id, { stop: stop.signal }), stopping]);
    expect(await runAttachJob(cluster, id)).toMatchObject({ state: 'done', error: null });
  } finally {
    for (const user of users) user.stop();
    await Promise.all(working);
  }
  await expectSame(cluster, 'notes');
  expect(await kept()).toBeGreaterThan(rows / 4);
  const found = new Map(
    (await cluster.query<{ id: string; n: number }>(2, 'select id::text, n from notes')).map((row) => [
      row.id,
      row.n,
    ]),
  );
  for (const user of users)
    for (const [key, n] of user.written) expect([key, found.get(key)]).toEqual([key, n]);
});

test('all rows go through the change log while a stream of changes reads it', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(
    0,
    'create table notes as select i as id from generate_series(1, 5000) i; alter table notes add primary key (id)',
  );
  const slot = anchorSlot(cluster.name, cluster.numbered[0]!.number);
  await cluster.query(0, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]);
  await attachAll(cluster, 'notes', { table: 'public.notes' });
  await cluster.dropSlot(0, slot);
  expect(await cluster.query(0, 'select from pgquorum.version_notes where applied')).toEqual([]);
});

/** Changes, deletes and adds its own rows on one node, one after the other. */
class User {
  /** Maps each key to the last number that was written to it. Undefined if the key was deleted. */
  readonly written = new Map<string, number | undefined>();
  #stopped = false;

  constructor(
    private readonly cluster: Cluster,
    private readonly place: number,
  ) {}

  stop(): void {
    this.#stopped = true;
  }

  async work(): Promise<void> {
    for (let n = 1; !this.#stopped && n <= 250; n += 1) {
      // The keys are spread over the table, so that the writes happen before, in and after the current batch of the
      // backfill.
      const key = String(((n * 37) % 300) * 3 + this.place || 900);
      if (n % 4 === 0) {
        const gone = await this.cluster.query(this.place, 'delete from notes where id = $1 returning id', [
          key,
        ]);
        // A row that has not arrived yet cannot be deleted.
        if (gone.length > 0) this.written.set(key, undefined);
      } else {
        await this.cluster.query(
          this.place,
          'insert into notes values ($1, $2, $3) on conflict (id) do update set n = excluded.n',
          [key, this.place, n],
        );
        this.written.set(key, n);
      }
      await sleep(30);
      if (n % 10 === 0)
        await this.cluster.query(this.place, 'insert into notes values ($1, $2, $3)', [
          String(1_000_000 + n * 3 + this.place),
          this.place,
          n,
        ]);
    }
  }
}

test('each batch reads its own rows, however many are before it', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const rows = isLong ? 20_000 : 10_000;
  await cluster.everywhere('create table papers (id text primary key, title text)');
  await cluster.everywhere(
    `insert into papers select lpad(i::text, 8, '0'), 'title ' || i from generate_series(1, ${rows}) i; analyze papers`,
  );
  await attach(cluster, 'papers', { table: 'public.papers' });
  const id = await startAttachJob(cluster, 'papers');
  expect(await runAttachJob(cluster, id, { batchRows: 200 })).toMatchObject({ state: 'done' });
  for (const place of [0, 1])
    for (const table of ['papers', 'version_papers']) {
      const [read] = await cluster.query<{ rows: number }>(
        place,
        'select (coalesce(idx_tup_fetch, 0) + seq_tup_read)::int as rows from pg_stat_user_tables where relname = $1',
        [table],
      );
      expect(read!.rows / rows).toBeLessThan(15);
    }
  // With these statistics, Postgres expects that all rows of a batch have versions.
  await cluster.query(
    0,
    `analyze pgquorum.version_papers; delete from pgquorum.version_papers where id <= '00000200'`,
  );
  const { table } = (await readOn(cluster.nodes[0]!, readTopology)).collections.get('papers')!.live!;
  const sql = stampNextSql({ ...table, updatedAt: null }, false, ['title']);
  const plan = JSON.stringify(await cluster.query(0, `explain analyze ${sql}`, [200]));
  expect(plan).toMatch(/Tuples Inserted: 200/);
  expect(plan).not.toMatch(/CTE Scan[^"]* loops=200/);
});
