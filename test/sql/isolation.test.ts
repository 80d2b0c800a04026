/**
 * Transactions through the port end as they do without pgquorum. The judge is the same table without triggers, in a
 * schema that is not replicated, and without the port.
 */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import type pg from 'pg';
import { run } from '#local-cluster/process.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { embedded, queuesAreEmpty } from '../features/embedding/rows.ts';
import type { Cluster } from '../harness/cluster.ts';
import { createPortRole, patientEnv, portUrl, writerPlace } from '../harness/sql-port.ts';
import { appUrl, asApp, migrationRole, startApplication } from '../schemas/application.ts';

interface Side {
  readonly url: string;
  readonly schema: string;
  readonly sessions: readonly { readonly client: pg.Client; readonly pid: number }[];
}

const pgbench = join((await testInstallation(18)).folder, 'pgbench');
const accounts = 10_000;

let endpoint: EmbeddingEndpoint;
let cluster: Cluster;
let plain: Side;
let port: Side;

async function prepare(url: string, schema: string): Promise<Side> {
  await asApp(
    cluster,
    0,
    `set search_path = ${schema};
     create table stock (id int primary key, amount int not null);
     create table accounts (id int primary key, balance int not null) with (fillfactor = 80);
     create table history (id bigserial primary key, account int not null, delta int not null)`,
  );
  await asApp(
    cluster,
    0,
    `insert into ${schema}.accounts select n, 0 from generate_series(1, ${accounts}) n; analyze ${schema}.accounts`,
  );
  const sessions = [];
  for (let count = 0; count < 2; count++) {
    const client = await cluster.session(url);
    await client.query(`set search_path = ${schema}`);
    const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
    sessions.push({ client, pid: rows[0]!.pid });
  }
  return { url, schema, sessions };
}

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startApplication({ count: 1, env: { ...patientEnv, ...endpoint.env() } });
  await createPortRole(cluster);
  await cluster.asSuper(0, `create schema plain authorization ${migrationRole}`);
  await writerPlace(cluster);
  plain = await prepare(appUrl(cluster, 0), 'plain');
  port = await prepare(portUrl(cluster), 'public');
  expect(
    await cluster.query(0, `select table_schema, count(*)::int from pgquorum.collection group by 1`),
  ).toEqual([{ table_schema: 'public', count: 3 }]);
});
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
});

/** Each step begins with its session, A or B. The table begins with the rows (1, 5) and (2, 5). */
type Schedule = readonly string[];

const commits = ['A commit', 'B commit'];
const insert = (...ids: number[]) => `insert into stock values ${ids.map((id) => `(${id}, 5)`).join()}`;
const upsert = (id: number) => `${insert(id)} on conflict (id) do update set amount = stock.amount + 1`;
const take = (id: number) => `update stock set amount = amount - 1 where id = ${id}`;
const remove = (id: number) => `delete from stock where id = ${id}`;
const total = 'select sum(amount) from stock';

const unrelated: Readonly<Record<string, Schedule>> = {
  inserts: [`A ${insert(3)}`, `B ${insert(4)}`, `A ${insert(5)}`, `B ${insert(6)}`, ...commits],
  'inserts of several rows': [
    `A ${insert(3, 5)}`,
    `B ${insert(4, 6)}`,
    `A ${insert(7, 9)}`,
    `B ${insert(8, 10)}`,
    ...commits,
  ],
  updates: [`A ${take(1)}`, `B ${take(2)}`, `A ${take(1)}`, `B ${take(2)}`, ...commits],
  deletes: [`A ${remove(1)}`, `B ${remove(2)}`, ...commits],
  'repeated upserts': [
    ...[1, 3, 3].flatMap((id) => [`A ${upsert(id)}`, `B ${upsert(id + 1)}`]),
    `A ${insert(5)}`,
    `B ${insert(6)}`,
    ...commits,
  ],
  'an insert beside an update and an insert': [
    `A ${insert(3)}`,
    `B ${take(1)}`,
    `B ${insert(4)}`,
    `A ${insert(5)}`,
    ...commits,
  ],
};

/** With the weakest level at which Postgres refuses each. */
const anomalies: Readonly<Record<string, readonly [string, Schedule]>> = {
  'a lost update': [
    'repeatable read',
    [`A ${total}`, `B ${total}`, `A ${take(1)}`, `B ${take(1)}`, ...commits],
  ],
  'a delete of a changed row': ['repeatable read', [`A ${take(1)}`, `B ${remove(1)}`, ...commits]],
  'write skew': ['serializable', [`A ${total}`, `B ${total}`, `A ${take(1)}`, `B ${take(2)}`, ...commits]],
  'write skew by inserts': [
    'serializable',
    [`A ${total}`, `B ${total}`, `A ${insert(3)}`, `B ${insert(4)}`, ...commits],
  ],
  'write skew by deletes': [
    'serializable',
    [`A ${total}`, `B ${total}`, `A ${remove(1)}`, `B ${remove(2)}`, ...commits],
  ],
};

const levels = ['read committed', 'repeatable read', 'serializable'];

/** Returns the result or the SQLSTATE of each step, and then the rows. A step may wait for a later one. */
async function play({ sessions }: Side, level: string, schedule: Schedule): Promise<string[]> {
  const { client: first } = sessions[0]!;
  await first.query(`delete from stock; ${insert(1, 2)}`);
  for (const { client } of sessions) await client.query(`begin isolation level ${level}; select`);
  const outcomes = [];
  for (const step of schedule) {
    const { client, pid } = sessions['AB'.indexOf(step[0]!)]!;
    let hasEnded = false;
    const outcome = client.query(step.slice(2)).then(
      ({ command, rowCount, rows }) => `${command} ${rowCount} ${JSON.stringify(rows)}`,
      ({ code }: pg.DatabaseError) => code!,
    );
    outcomes.push(outcome.finally(() => (hasEnded = true)));
    const isBlocked = async () =>
      (await cluster.query(0, 'select from unnest(pg_blocking_pids($1))', [pid])).length > 0;
    await eventually(`${step} ends or waits`, async () => hasEnded || (await isBlocked()), { everyMs: 2 });
  }
  const results = await Promise.all(outcomes);
  return [...results, JSON.stringify((await first.query('select * from stock order by id')).rows)];
}

test.each(Object.entries(unrelated))('%s of different keys commit at each level', async (_, schedule) => {
  for (const level of levels) {
    const expected = await play(plain, level, schedule);
    expect(expected).not.toContain('40001');
    expect([level, await play(port, level, schedule)]).toEqual([level, expected]);
  }
});

test.each(Object.entries(anomalies))('%s is refused at the same levels', async (_, [weakest, schedule]) => {
  for (const level of levels) {
    const expected = await play(plain, level, schedule);
    expect(expected.includes('40001')).toBe(levels.indexOf(level) >= levels.indexOf(weakest));
    expect([level, await play(port, level, schedule)]).toEqual([level, expected]);
  }
});

test('unlike on a plain table, a key that was deleted after the snapshot can be inserted only by a retry', async () => {
  const schedule = [`B ${remove(1)}`, 'B commit', `A ${insert(1)}`, 'A commit'];
  for (const level of levels) {
    expect(await play(plain, level, schedule)).not.toContain('40001');
    expect((await play(port, level, schedule)).includes('40001')).toBe(level !== 'read committed');
  }
  await port.sessions[0]!.client.query(`begin isolation level serializable; ${insert(1)}; commit`);
});

/** The tables of which the session has written one part, and holds a predicate lock on any. They can cause a 40001. */
const readAndWrittenSql = `select distinct written.relation::regclass::text as name
  from pg_locks read left join pg_index i on i.indexrelid = read.relation
  join pg_locks written on written.relation = coalesce(i.indrelid, read.relation)
    and written.virtualtransaction = read.virtualtransaction and written.mode = 'RowExclusiveLock'
  where read.pid = pg_backend_pid() and read.mode = 'SIReadLock'`;

/** Writes rows in each way. It finds them by their `ctid`, so the statements themselves leave no predicate lock. */
async function expectNoPredicateLocks(name: string): Promise<void> {
  await using session = await cluster.session(portUrl(cluster));
  const add = (...ids: string[]) =>
    `insert into ${name} (id, metadata) values ${ids.map((id) => `('${id}', '{"text": "${id}"}')`).join()}`;
  const { rows } = await eventually(`${name} takes writes`, () =>
    session.query<{ ctid: string }>(`${add('a', 'b', 'c', 'd', 'e', 'f', 'gone')} returning ctid`),
  );
  await session.query(`delete from ${name} where id = 'gone'`);
  const at = (...places: number[]) => `ctid in (${places.map((place) => `'${rows[place]!.ctid}'`).join()})`;
  await session.query('begin isolation level serializable; set local enable_seqscan = off');
  for (const sql of [
    add('g'),
    add('h', 'i'),
    add('gone'),
    `${add('g', 'j')} on conflict (id) do update set metadata = '{"text": "again"}'`,
    `update ${name} set metadata = '{"text": "one"}' where ${at(0)}`,
    `update ${name} set metadata = '{}' where ${at(1, 2)}`,
    `delete from ${name} where ${at(3)}`,
    `delete from ${name} where ${at(4, 5)}`,
  ]) {
    expect((await session.query(sql)).rowCount).toBeGreaterThan(0);
    expect([sql, (await session.query(readAndWrittenSql)).rows]).toEqual([sql, []]);
  }
  await session.query(`select from ${name} where id = 'a'`);
  expect((await session.query(readAndWrittenSql)).rows).toEqual([{ name }]);
  await session.query('commit');
}

describe('the triggers take no predicate lock on what they write', () => {
  test('with a vector index', async () => {
    await cluster.create('indexed');
    await expectNoPredicateLocks('indexed');
  });

  test('with CRDT fields', async () => {
    await cluster.create('fields', { conflicts: { strategy: 'crdt', crdt: { n: 'pn-counter' } } });
    await expectNoPredicateLocks('fields');
  });

  test('in a leased collection', async () => {
    await cluster.create('leased', { writes: 'leased', shards: 4 });
    await expectNoPredicateLocks('leased');
  });

  test('with counters', async () => {
    await asApp(
      cluster,
      0,
      `create table counted (id text primary key, metadata jsonb, n int not null default 0);
       select pgquorum.set_merge('counted', counters => '{n}')`,
    );
    const counts = `select from pg_proc where proname = 'bump_update_counted' and prosrc like '%-- columns _%'`;
    await eventually('the triggers count', async () => (await cluster.query(0, counts)).length > 0);
    await expectNoPredicateLocks('counted');
  });

  test('with an embedder, which embeds the rows and empties its queue', async () => {
    await cluster.client().collections.put('texts', { embedder: { field: 'text' } });
    // An embedding would move its row.
    const answers = Promise.withResolvers<void>();
    endpoint.before = () => answers.promise;
    await expectNoPredicateLocks('texts').finally(answers.resolve);
    await embedded(cluster, 'texts');
    await queuesAreEmpty(cluster);
  });
});

test('serializable writes get their versions after the table and its key are renamed', async () => {
  await asApp(cluster, 0, 'create table bins (id int primary key, n int)');
  await asApp(cluster, 0, 'alter table bins rename id to origin');
  await asApp(cluster, 0, 'alter table bins rename to boxes');
  await port.sessions[0]!.client.query(
    `begin isolation level serializable; insert into boxes values (1), (2); update boxes set n = 1;
     delete from boxes where origin = 1; commit`,
  );
  expect(await cluster.query(0, 'select deleted from pgquorum.version_bins order by __key_origin')).toEqual([
    { deleted: true },
    { deleted: false },
  ]);
});

const record = 'insert into history (account, delta) values (:account, :client_id);';
const scripts = {
  'simple-update': `update accounts set balance = balance + 1 where id = :account;
    select balance from accounts where id = :account;
    ${record}`,
  'inserts of neighboring keys': `${record}\n${record}`,
  'inserts, updates and deletes': `${record}
    update accounts set balance = balance + 1 where id = :account;
    delete from accounts where id = :account + 1;
    ${record}`,
};

/** The failures in a hundred serializable transactions. */
async function failures({ url, schema }: Side, statements: string): Promise<number> {
  const script = join(cluster.folder, 'script.sql');
  // The pause makes the transactions overlap, also on a machine with few processors.
  writeFileSync(
    script,
    `\\set account random(1, ${accounts})
    \\set pause random(0, 4000)
    begin isolation level serializable;
    set local search_path = ${schema};
    ${statements}
    \\sleep :pause us
    end;`,
  );
  const options = ['--no-vacuum', '--client=4', '--transactions=150', '--random-seed=1'];
  const result = await run(pgbench, [...options, `--file=${script}`, url]);
  expect(result).toMatchObject({ code: 0 });
  return Number(/number of failed transactions: \d+ \(([\d.]+)%\)/.exec(result.stdout)![1]);
}

test.each(Object.entries(scripts))(
  'pgbench with %s has at most five more failures in a hundred',
  async (_, statements) => {
    const expected = await failures(plain, statements);
    const found = await failures(port, statements);
    expect(expected).toBeLessThan(5);
    expect(found).toBeLessThanOrEqual(expected + 5);
  },
);
