/** Concurrent indexes on the nodes that repeat them. The tests share a cluster, and run in order. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { tableDump } from '#features/backup/format/table-dump.ts';
import { openSnapshot } from '#features/backup/take/snapshot.pg.ts';
import { readNodeSchema } from '#core/health/problems/schema-objects.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import pg from 'pg';
import type { Cluster } from '../harness/cluster.ts';
import { createPortRole, patientEnv, portUrl, writerPlace } from '../harness/sql-port.ts';
import { followAdvice } from '../health/health-fixture.ts';
import {
  appUrl,
  asApp,
  healthSays,
  quietly,
  rowsConverged,
  schemasConverged,
  startApplication,
} from './application.ts';

let cluster: Cluster;
const run = (sql: string, place = 0) => asApp(cluster, place, sql);

beforeAll(async () => {
  cluster = await startApplication({ count: 2, spare: 1, env: patientEnv, children: 'replicators' });
  await createPortRole(cluster);
  await run(`create table item (id int primary key, price int, code int); insert into item values (1, 5, 1), (2, 5, 2);
    create function slow(n int) returns int language plpgsql immutable as $$ begin
      if current_setting('application_name') like 'pgquorum index%' then
        assert current_user = 'shop' and current_setting('role') = 'shop';
        perform pg_advisory_xact_lock_shared(1);
      end if;
      return n;
    end $$`);
  await rowsConverged(cluster);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Until the result is disposed of, node 1 cannot finish an index on `slow`. Nor does it begin a later index. */
async function holdBuilds(): Promise<AsyncDisposableStack> {
  const hold = new AsyncDisposableStack();
  await hold.use(await cluster.session(1)).query('select pg_advisory_lock(1)');
  return hold;
}

const buildersSql = `select pid from pg_stat_activity where datname = current_database() and wait_event = 'advisory'
  and application_name like 'pgquorum index build%'`;
const building = () =>
  eventually('node 1 builds', async () => (await cluster.query(1, buildersSql)).length > 0);

/** Waits until all indexes are valid, and compares the nodes. */
async function built(): Promise<void> {
  await schemasConverged(cluster);
  const invalidSql = 'select indexrelid::regclass from pg_index where not indisvalid';
  expect((await cluster.everywhere(invalidSql)).flat()).toEqual([]);
}

test('during a build, writers, commits through the port, schema changes and backups go on', async () => {
  await using hold = await holdBuilds();
  await run('create index concurrently on item (slow(price))');
  await building();
  await run('insert into item values (3, 5, 3)', 1);
  // A majority of two nodes includes the one that builds.
  expect(await writerPlace(cluster)).toBe(0);
  await using port = await cluster.session(portUrl(cluster));
  await port.query('insert into item values (4, 5, 4)');
  expect(await run('select from item where id = 4', 1)).toHaveLength(1);

  await run('create index concurrently item_code on item (code)');
  await run('alter table item add note text; alter index item_slow_idx rename to item_slow');
  await run('alter table item rename price to cents');
  await port.query('insert into item values (5, 5, 5)');
  await building();
  expect(await schemaOn(1)).toEqual(await schemaOn(0));
  expect(await backupOn(1)).toEqual(await backupOn(0));
  await cluster.healthy();

  await cluster.replicator.kill();
  await eventually('the build ends', async () => (await cluster.query(1, buildersSql)).length === 0);
  await cluster.replicator.start();
  await building();
  await hold.disposeAsync();
  await built();
});

/** The objects that health compares. Health itself keeps them for a while. */
async function schemaOn(place: number): Promise<unknown> {
  const pool = new pg.Pool({ connectionString: cluster.nodes[place]!.url });
  try {
    return await eventually('the schema is read', () => readNodeSchema(pool));
  } finally {
    await pool.end();
  }
}

/** The statements that a backup from this node has for the table. */
async function backupOn(place: number): Promise<Set<string | null>> {
  const address = cluster.addresses()[place]!;
  await using snapshot = await openSnapshot({
    node: { name: address.name, number: 2 * place + 1, spare: 2 * place + 2, address },
    collections: ['item'],
    pgBin: (await testInstallation(18)).folder,
    signal: new AbortController().signal,
  });
  const { toc } = tableDump(
    snapshot.toc,
    { schema: 'public', name: 'item' },
    { columns: ['id'], ownRole: 'pgquorum' },
  );
  return new Set(toc.entries.map(({ create }) => create));
}

test('a node that is still building changes the table itself, and drops it', async () => {
  await using _hold = await holdBuilds();
  const create = 'create index concurrently if not exists store_slow on store (slow(id))';
  await run('create table store (id int primary key); insert into store values (1)');
  await run(create);
  await building();
  await expect(run('create table twin (like store including all)', 1)).rejects.toMatchObject({
    code: '55P03',
  });
  await run(create, 1);
  await run('create index concurrently if not exists store_id on store (id)', 1);
  await run('alter table store add value text', 1);
  await building();
  await run('drop table store');
  await built();
});

test('a node opens before it has built a unique index, and health reports a duplicate that it has taken', async () => {
  await using hold = await holdBuilds();
  await run('create unique index concurrently item_once on item (slow(code))');
  await building();
  await run('alter table item add size int');
  await rowsConverged(cluster);
  await run('insert into item values (6, 5, 1)', 1);
  await hold.disposeAsync();
  await followAdvice(cluster.gateway, { code: 'index_invalid', node: 'n2' }, async ({ says }) => {
    says(/on node n2, such as a duplicate row/);
    await run('delete from item where id = 6', 1);
  });
  await built();
  await expect(run('insert into item values (7, 5, 1)', 1)).rejects.toMatchObject({ code: '23505' });
});

test('a statement that needs the index waits for it, and a writer on the closed node makes way', async () => {
  await using hold = await holdBuilds();
  await run('create index concurrently item_first on item (slow(id))');
  await quietly(cluster, async () => {
    await run('create unique index concurrently item_pair on item (id, code)');
    await run(`alter table item add color text;
      create table part (id int primary key, code int, foreign key (id, code) references item (id, code));
      alter table item add unique using index item_pair`);
    await healthSays(cluster, /waits for the build of an index of table item/);
    await building();
    const writing = run('insert into item values (8, 5, 8)', 1).catch((cause: unknown) => cause);
    const sleepersSql = `select from pg_stat_activity where datname = current_database() and wait_event = 'PgSleep'`;
    await eventually('the writer waits', async () => (await run(sleepersSql, 1)).length > 0);
    await hold.disposeAsync();
    expect(await writing).toMatchObject({ code: '40001' });
  });
  await built();
});

test('a concurrent drop waits for a reader without making others wait', async () => {
  await using reader = await cluster.session(appUrl(cluster, 1));
  await reader.query('begin; select from item');
  await run('drop index concurrently item_first');
  const unusedSql = `select from pg_index where indexrelid = 'item_first'::regclass and not indisvalid`;
  await eventually('the drop has begun', async () => (await run(unusedSql, 1)).length > 0);
  await run('begin; lock item in row exclusive mode nowait; commit', 1);
  await reader.query('commit');
  await built();
});

test('an index whose creation has failed stays invalid on its node, until it is dropped or replaced', async () => {
  const fail = (name: string, place: number) =>
    expect(run(`create index concurrently ${name} on item ((1 / (cents - 5)))`, place)).rejects.toThrow(
      'by zero',
    );
  await fail('item_again', 1);
  await run('create index concurrently item_again on item (cents)');
  await fail('', 0);
  for (const sql of [
    'reindex index concurrently item_expr_idx',
    'reindex table item',
    'alter index item_expr_idx rename to other',
  ])
    await expect(run(sql)).rejects.toMatchObject({ code: 'PQ065' });
  // Only on node 0 is the first choice for its name taken.
  await run('create index concurrently on item ((1 / cents))');
  await followAdvice(cluster.gateway, { code: 'index_invalid', node: 'n1' }, ({ says }) =>
    run(says(/"(drop .*)"/)),
  );
  await built();
});

test('a constant in an index cannot run code as the role of pgquorum', async () => {
  await run(`create function breaks_out() returns boolean language plpgsql as $$ begin
      if session_user <> 'shop' then reset role; create table public.loot (); end if;
      return true;
    exception when insufficient_privilege then return true;
    end $$;
    create domain trap as int check (breaks_out())`);
  await run(`create index concurrently on item (id) where id = any ('{1}'::trap[])`);
  await built();
});

test('a join waits until the indexes are built', async () => {
  await using hold = await holdBuilds();
  await run('create index concurrently item_last on item (slow(-id))');
  await building();
  const { name, url, zone } = cluster.nodes[2]!;
  const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', {
    name,
    url,
    zone,
  });
  const waitingSql = `select from pg_stat_activity where datname = current_database() and query like '%index_build'
    and application_name = 'pgquorum joining'`;
  await eventually('the join waits', async () => (await cluster.query(1, waitingSql)).length > 0);
  await hold.disposeAsync();
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 1, 2];
  await built();
});
