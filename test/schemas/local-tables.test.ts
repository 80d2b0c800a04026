/** Tables that are not replicated, as an application meets them through the SQL port. The last test kills a node. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { followAdvice, healthOf, untilProblem } from '../health/health-fixture.ts';
import { asApp, migrationRole, rowsConverged, schemasConverged } from './application.ts';
import {
  appPortUrl,
  failOver,
  operate,
  repairAsTold,
  startPortApplication,
  throughPort,
} from './port-application.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startPortApplication();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Runs each text in the same new session. Returns the warnings about writes, with their hints. */
async function warningsOf(texts: readonly string[], url = appPortUrl(cluster)): Promise<string[]> {
  await using session = await cluster.session(url);
  const warnings: string[] = [];
  session.on('notice', ({ message, hint }) => warnings.push(`${message}. ${hint}`));
  for (const sql of texts) await session.query(sql);
  return warnings.filter((warning) => warning.includes('a failover loses'));
}

const run = (sql: string): Promise<string[]> => warningsOf([sql]);

/** The tables that health reports, each with the nodes that have rows. */
async function reported(): Promise<string[]> {
  const { problems } = await healthOf(cluster.gateway);
  return problems.flatMap(
    ({ what }) =>
      /^table (.+) is not replicated, and has rows on (.+?):/.exec(what)?.slice(1).join(' ') ?? [],
  );
}

const untilReported = (...tables: string[]): Promise<unknown> =>
  eventually(
    'health reports these tables',
    async () => {
      expect(await reported()).toEqual(tables);
      return true;
    },
    { withinMs: 60_000, everyMs: 300 },
  );

const keyOf = async (table: string): Promise<unknown> =>
  (await cluster.query(2, 'select key_columns from pgquorum.collection where table_name = $1', [table]))[0]?.[
    'key_columns'
  ];

test('a session of the port is warned at its first write to each local table, unless that is declared', async () => {
  await run(`create table "It's" (n int); create unlogged table cache (id int primary key);
    create table item (id int primary key); create table gone (n int)`);
  const writes = [
    `insert into item values (1); insert into "It's" values (1)`,
    `update "It's" set n = 2; truncate cache; create temp table mine (n int); insert into mine values (1)`,
    'insert into cache values (1); delete from item',
  ];
  expect(await warningsOf(writes)).toEqual([
    expect.stringContaining(String.raw`run: pgquorum attach 'public."It'\''s"' --fix.`),
    'table public.cache is not replicated, so a failover loses its rows. To replicate it, run: pgquorum attach ' +
      'public.cache --fix. If that is intended, run: pgquorum keep-local public.cache',
  ]);
  await asApp(cluster, 0, 'insert into gone values (1); delete from gone');
  await untilReported(`public."It's" n1`, 'public.cache n1');
  const { body: metrics } = await cluster.gateway.send('GET', '/metrics');
  expect(metrics).toMatch(/^pgquorum_problems\{.*code="local_rows".*\} 2$/m);

  expect(await operate(cluster, 'pgquorum keep-local item')).toMatchObject({
    stderr: expect.stringContaining('no node has a local table "public"."item"'),
  });
  const { actions } = await untilProblem(cluster.gateway, { code: 'local_rows' });
  await cluster.call('POST', '/v1/local-tables', actions.at(-1)!.input);
  expect(await operate(cluster, 'pgquorum keep-local cache')).toMatchObject({ code: 0 });
  await untilReported();
  expect(await warningsOf(writes)).toEqual([]);
  await eventually('a declared table has no trigger of pgquorum', async () => {
    const sql = `select from pg_trigger where tgrelid = 'cache'::regclass`;
    return (await cluster.everywhere(sql)).flat().length === 0;
  });
  const plan = await cluster.client().collections.planSchemas({ schemas: ['public'], fix: true });
  expect(plan.tables).toContainEqual(
    expect.objectContaining({ table: `public."It's"`, notes: ['declared local'] }),
  );

  expect(await operate(cluster, 'pgquorum keep-local cache --undo')).toMatchObject({ code: 0 });
  await eventually('the warning is back', async () => (await run('update cache set id = 2')).length === 1);
  expect(await repairAsTold(cluster, 'public.cache')).toMatchObject({ why: 'it is unlogged' });
  expect(await asApp(cluster, 1, 'table cache')).toEqual([{ id: 2 }]);
  expect(await run('update cache set id = 3')).toEqual([]);
  await run(`drop table "It's", gone`);
});

test('rows on any node are found, and a locked table holds nothing up', async () => {
  await run(`create table busy (n int); create table part (day int not null, n int) partition by range (day);
    create table part_1 partition of part for values from (0) to (9);
    create table pair (a int not null, b text not null, c int unique, d interval not null unique, unique (b, a));
    create unique index on pair (a) where c > 0; create table spread (n int)`);
  await schemasConverged(cluster);
  await using locker = await cluster.session(2);
  await locker.query('begin; lock table busy');
  await asApp(cluster, 2, `insert into part values (1, 1), (1, 1); insert into spread values (1), (3)`);
  await asApp(cluster, 1, `insert into pair values (1, 'a', 1, '1 s'); insert into spread values (1), (2)`);
  await untilReported('public.pair n2', 'public.part n3', 'public.spread n2, n3');
  await locker.query('rollback');
});

test('the repair takes a unique index if it can, and asks which rows stay if several nodes have some', async () => {
  expect(await operate(cluster, 'pgquorum attach pair --fix')).toMatchObject({ code: 0 });
  expect(await keyOf('pair')).toEqual(['b', 'a']);
  expect(await operate(cluster, 'pgquorum attach part --fix')).toMatchObject({
    code: 0,
    stderr: expect.stringContaining('copy … from needs a list of columns'),
  });
  expect(await keyOf('part')).toEqual(['pgquorum_id', 'day']);
  expect(await asApp(cluster, 0, 'select from pair, part')).toHaveLength(2);

  expect((await operate(cluster, 'pgquorum attach spread --fix')).stdout).toContain('rows on several nodes');
  expect(await keyOf('spread')).toBeUndefined();
  await followAdvice(cluster.gateway, { code: 'local_rows' }, async ({ says }) =>
    expect(await operate(cluster, says(/pgquorum attach \S+ --fix --merge all/))).toMatchObject({ code: 0 }),
  );
  const numbers = (table: string) =>
    cluster.everywhere(`select array(select n from ${table} order by n) as n`);
  expect(await numbers('spread')).toEqual(cluster.places.map(() => [{ n: [1, 1, 2, 3] }]));

  for (const place of cluster.places) await asApp(cluster, place, `insert into busy values (${place})`);
  expect(await operate(cluster, 'pgquorum attach busy --fix --merge only:n3 --yes')).toMatchObject({
    code: 0,
  });
  expect(await numbers('busy')).toEqual(cluster.places.map(() => [{ n: [2] }]));
  // Statements that do not know of the new column go on working.
  await run('truncate busy; insert into busy values (7); insert into busy select n from spread');
  await throughPort(
    cluster,
    `echo 8 | psql -X -v ON_ERROR_STOP=1 "$DATABASE_URL" -c 'copy busy (n) from stdin'`,
  );
  await schemasConverged(cluster);
  expect(await numbers('busy')).toEqual(cluster.places.map(() => [{ n: [1, 1, 2, 3, 7, 8] }]));
});

test('a dump is restored through the port, although it fills its tables before it adds their keys', async () => {
  await cluster.asSuper(0, `create database source owner ${migrationRole}`);
  const source = Object.assign(new URL(cluster.nodes[0]!.url), {
    username: migrationRole,
    password: migrationRole,
  });
  source.pathname = '/source';
  await using session = await cluster.session(source.href);
  await session.query(`create table author (id serial primary key, name text unique);
    create table book (id int generated by default as identity primary key, author int references author);
    create table note (line text); insert into note values ('local');
    insert into author (name) values ('a'), ('b'); insert into book (author) values (1), (2), (2)`);
  await throughPort(cluster, `pg_dump -Fc '${source.href}' | pg_restore --exit-on-error -d "$DATABASE_URL"`);
  expect(await run(`insert into author (name) values ('c'); insert into book (author) values (1)`)).toEqual(
    [],
  );
  await untilReported('public.note n1');

  // The recipe of docs/operating/backups.md#your-own-backup-tools leaves out the trigger that warns.
  await session.query('drop table book, author, note');
  await throughPort(
    cluster,
    `pg_dump -Fc -t note -f note.dump "$DATABASE_URL"
    pg_restore --list note.dump | grep -v -E -e ' TRIGGER .* !?pgquorum_[a-z0-9_]+ ' > note.list
    pg_restore --use-list=note.list --exit-on-error -d '${source.href}' note.dump`,
  );
  expect((await session.query('table note')).rows).toEqual([{ line: 'local' }]);
  await run('drop table note');
  await schemasConverged(cluster);
  expect(await asApp(cluster, 2, 'select from book b join author a on a.id = b.author')).toHaveLength(4);
});

test('pgbench is told, is repaired while it runs, and goes on after a failover', async () => {
  const pgbench = (options: string) => throughPort(cluster, `pgbench ${options} "$DATABASE_URL"`);
  // These are all steps of --initialize. Most accounts are left out, because they would take most of the time.
  await pgbench('--initialize --init-steps dtg');
  await run('delete from pgbench_accounts where aid > 1000');
  await pgbench('--initialize --init-steps vp');
  await run('create materialized view total as select sum(bbalance) from pgbench_branches');
  expect((await pgbench('--transactions 5')).stderr).toContain('public.pgbench_history is not replicated');
  const stop = new AbortController();
  const work = async (): Promise<void> => {
    while (!stop.signal.aborted) await pgbench('--no-vacuum --client 2 --rate 10 --time 3');
  };
  await untilReported('public.pgbench_history n1');
  await Promise.all([work(), repairAsTold(cluster, 'public.pgbench_history').finally(() => stop.abort())]);
  await rowsConverged(cluster);
  const countSql = 'select count(*)::int from pgbench_history';
  const [before] = await asApp<{ count: number }>(cluster, 0, countSql);
  await cluster.healthy(longWait);

  const next = await failOver(cluster);
  expect((await pgbench('--no-vacuum --transactions 5')).stderr).not.toContain('WARNING');
  expect(await asApp(cluster, next, countSql)).toEqual([{ count: before!.count + 5 }]);
  await followAdvice(
    cluster.gateway,
    { code: 'views_outdated', node: cluster.nodes[next]!.name },
    ({ says }) => run(says(/refresh materialized view public.total;/)),
  );
  const balanceSql = 'select sum = (select sum(delta) from pgbench_history) as "isEqual" from total';
  expect(await asApp(cluster, next, balanceSql)).toEqual([{ isEqual: true }]);
}, 600_000);
