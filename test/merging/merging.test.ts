/** Counters and merged columns, with plain SQL on three nodes. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { freePorts } from '#local-cluster/ports.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { runVerify } from '../verify/run-verify.ts';
import { attachTable, concurrently as atOnce, openConflicts, convergedRows } from './tables.ts';

let cluster: Cluster;
let metricsPort: number;
const metrics = async (): Promise<string> => (await fetch(`http://127.0.0.1:${metricsPort}/metrics`)).text();
const concurrently = (...statements: (string | null)[]) => atOnce(cluster, ...statements);
const change = (name: string, conflicts: object) =>
  cluster.gateway.send('PATCH', `/v1/collections/${name}`, { body: { conflicts } });
const rowOf = async (name: string, id: number, columns: string): Promise<string | undefined> =>
  (await convergedRows(cluster, name, `id, ${columns}`)).find((row) => row.startsWith(`(${id},`));
const conflictsOf = async (name: string, id: number): Promise<string[]> =>
  (await openConflicts(cluster, name)).filter((line) => line.startsWith(`${id} `));

/**
 * Waits until the update trigger was regenerated for the table's current columns. Until then it compares whole rows.
 */
const isRenewed = (name: string) =>
  eventually(
    `the triggers of ${name} are renewed`,
    async () => {
      const sql = `select from pg_proc where proname = 'bump_update_${name}'
      and prosrc like '%-- columns ' || pgquorum.columns_fingerprint('${name}'::regclass) || '.%'`;
      return (await cluster.everywhere(sql)).every(({ length }) => length === 1);
    },
    longWait,
  );

/** SQL for a text so long that Postgres TOASTs it. The WAL of an update omits such a value if it is unchanged. */
const long = (seed: string): string =>
  `(select string_agg(md5('${seed}' || n), '') from generate_series(1, 300) n)`;

beforeAll(async () => {
  cluster = await startCluster({
    env: { PGQUORUM_LOST_WRITES_MAX: '100' },
    replicatorEnv: { PGQUORUM_METRICS_PORT: String((metricsPort = (await freePorts(1))[0]!)) },
  });
  await attachTable(cluster, 'account', {
    columns: `id int primary key, balance numeric(30, 2) not null default 0, visits smallint not null default 0,
      big bigint not null default 0, name text, city text, parent int, "updatedAt" timestamptz`,
    rows: 'select n, 100 from generate_series(1, 30) n',
    conflicts: { counters: ['visits', 'balance', 'big'] },
  });
  await attachTable(cluster, 'page', {
    columns: `id int primary key, title text, body text, embedding vector(2), metadata jsonb, extra json,
      opens int, closes int, check (opens < closes), low int, high int,
      width int generated always as (high - low) stored check (width > 0), views int not null default 0,
      updated_at timestamptz not null default now()`,
    rows: `(id, title, body, embedding, extra, opens, closes, low, high)
      select n, 'title', ${long('body')}, '[0,0]', '{"a": 1}', 0, 10, 0, 10 from generate_series(1, 20) n`,
    conflicts: { merge: 'columns', counters: ['views'], together: [['body', 'embedding']] },
    request: { updatedAtColumn: 'updated_at' },
  });
  await Promise.all(['account', 'page'].map(isRenewed));
});
afterAll(() => cluster[Symbol.asyncDispose]());

describe('counters', () => {
  const add = (id: number, amount: string | number, column = 'balance'): string =>
    `update account set ${column} = ${column} + ${amount} where id = ${id}`;

  test('increments on all nodes add up exactly, and leave no conflict', async () => {
    const huge = '12345678901234567890.01';
    const all = (amount: string) =>
      `update account set balance = balance + ${amount}, visits = visits - 1 where id = 1;
        update account set big = big + 3000000000000000001 where id = 1`;
    await concurrently(all('0.05'), all(huge), all('-200'));
    expect(await rowOf('account', 1, 'balance, visits, big')).toBe(
      '(1,12345678901234567790.06,-3,9000000000000000003)',
    );
    expect(await cluster.everywhere('select from pgquorum.conflict')).toEqual([[], [], []]);
    expect(await metrics()).toMatch(/^pgquorum_rows_merged_total\{.*\} [1-9]/m);
  });

  test('an assignment counts as its difference, so two resets subtract twice', async () => {
    const reset = 'update account set balance = 0 where id = 2';
    await concurrently(reset, reset);
    expect(await rowOf('account', 2, 'balance')).toBe('(2,-100.00)');
  });

  test('an increment and a change of the other columns both stay, but two such changes conflict', async () => {
    await concurrently(
      `update account set name = 'first', balance = balance + 1 where id = 3`,
      `update account set city = 'second' where id = 3`,
      add(3, 10),
    );
    expect(await rowOf('account', 3, 'balance, name, city')).toBe('(3,111.00,,second)');
    expect(await conflictsOf('account', 3)).toContain('3 update-update ["name", "city", "parent"]');
  });

  test('of two inserts one start value wins, and the increments of both count', async () => {
    const insert = (start: number): string => `insert into account (id, balance) values (100, ${start})`;
    await concurrently(insert(1000), insert(2000));
    expect(await rowOf('account', 100, 'balance')).toBe('(100,2000.00)');
    expect(await conflictsOf('account', 100)).toHaveLength(1);
    const hit =
      'insert into account (id, visits) values (101, 1) on conflict (id) do update set visits = account.visits + 1';
    await concurrently(`${hit}; ${hit}; ${hit}`, `${hit}; ${hit}`, hit);
    expect(await rowOf('account', 101, 'visits')).toBe('(101,4)');
    const first = hit.replace('101', '102');
    await concurrently(first, first);
    await convergedRows(cluster, 'account');
    const { items } = await cluster.client().conflicts.list({ collection: 'account', key: '102' });
    expect(items).toMatchObject([{ noise: false }]);
  });

  test('of three inserts, both losers stay open', async () => {
    await concurrently(
      ...['a', 'b', 'c'].map((name) => `insert into account (id, name) values (103, '${name}')`),
    );
    expect(await rowOf('account', 103, 'name')).toBe('(103,c)');
    const open = `select distinct loser_row ->> 'name' as name from pgquorum.conflict
      where key = '103' and state = 'open' order by 1`;
    expect(await cluster.query(0, open)).toEqual([{ name: 'a' }, { name: 'b' }]);
  });

  test('the time of the last write is no conflict', async () => {
    const save = (values: string) =>
      `update account set ${values}, "updatedAt" = clock_timestamp() where id = 6`;
    await concurrently(save(`name = 'new'`), save('visits = visits + 1'));
    expect(await rowOf('account', 6, 'name, visits')).toBe('(6,new,1)');
    expect(await conflictsOf('account', 6)).toEqual([]);
  });

  test('a delete conflicts with an increment, and a new row starts anew', async () => {
    await concurrently(add(4, 5), 'delete from account where id = 4');
    expect(await rowOf('account', 4, 'balance')).toBeUndefined();
    expect(await conflictsOf('account', 4)).toEqual(['4 delete-update']);
    await concurrently('delete from account where id = 5', add(5, 5), add(5, 7));
    expect(await rowOf('account', 5, 'balance')).toBe('(5,112.00)');
    await concurrently(add(5, 1), 'delete from account where id = 5; insert into account values (5, 3)');
    expect(await rowOf('account', 5, 'balance')).toBe('(5,3.00)');
    await concurrently(add(5, 1), add(5, 1));
    expect(await rowOf('account', 5, 'balance')).toBe('(5,5.00)');
    expect(await conflictsOf('account', 5)).toEqual([]);
  });

  test('statements for many rows, savepoints, nested triggers and moved keys count exactly', async () => {
    await cluster.everywhere(`create function again() returns trigger language plpgsql as $$ begin
        update account set balance = balance + 1000 where id = new.id; return null; end $$;
      create trigger again after update of parent on account for each row execute function again()`);
    await concurrently(
      `update account set balance = balance + id where id between 10 and 12;
        savepoint s; ${add(10, 999)}; rollback to s`,
      `with one as (${add(10, 0.5)}) ${add(11, 0.5)};
        update account set parent = 1, balance = balance + 100 where id = 12`,
      `merge into account a using (values (10), (12)) s (id) on a.id = s.id
        when matched then update set balance = balance - 0.25`,
    );
    await cluster.everywhere('drop function again cascade');
    await concurrently('update account set id = id + 1000 where id in (13, 14)');
    await convergedRows(cluster, 'account');
    await concurrently(add(1013, 1), add(1013, 2));
    expect(await convergedRows(cluster, 'account', 'id, balance')).toEqual(
      expect.arrayContaining(['(10,110.25)', '(11,111.50)', '(12,1211.75)', '(1013,103.00)']),
    );
  });

  test('a row that two cascades update in one statement counts both times', async () => {
    await cluster.everywhere(`create table owner (id int primary key); insert into owner values (1)`);
    await attachTable(cluster, 'pair', {
      columns: 'id int primary key, a int, b int, touched int not null',
      rows: 'values (1, 1, 1, 0)',
      conflicts: { counters: ['touched'], merge: 'columns' },
    });
    await isRenewed('pair');
    await cluster.query(
      0,
      `alter table pair add foreign key (a) references owner on delete set null,
        add foreign key (b) references owner on delete set null;
      create function touch() returns trigger language plpgsql as $$ begin
        if current_setting('pgquorum.apply', true) = 'on' then return new; end if;
        new.touched := new.touched + 1; return new; end $$;
      create trigger touch before update on pair for each row execute function touch()`,
    );
    await concurrently('delete from owner', 'update pair set touched = touched + 10');
    expect(await convergedRows(cluster, 'pair')).toEqual(['(1,,,12)']);
  });

  test('a sum that does not fit is a dead letter until the column is widened', async () => {
    await concurrently(add(20, 30_000, 'visits'), add(20, 30_000, 'visits'));
    const letters = 'select id, sqlstate from pgquorum.dead_letter';
    await eventually('all nodes have a dead letter', async () =>
      (await cluster.everywhere(letters)).every(({ length }) => length > 0),
    );
    expect((await cluster.query(0, letters))[0]).toMatchObject({ sqlstate: '22003' });
    await cluster.everywhere('alter table account alter visits type int');
    for (const { id } of (await cluster.client().deadLetters.list()).items)
      await cluster.insist('POST', `/v1/dead-letters/${id}/replay`);
    expect(await rowOf('account', 20, 'visits')).toBe('(20,60000)');
  });

  test('what cannot be a counter is refused with the reason', async () => {
    await attachTable(cluster, 'unfit', {
      columns: `id int primary key, maybe int, real_one float8 not null, free numeric not null, word text not null,
        stock int not null check (stock >= 0), code int not null unique,
        twice int generated always as (part * 2) stored,
        part int not null, check (twice < 10), place int not null, fine int not null`,
      after: '; create unique index on unfit ((place + 1))',
      conflicts: {},
    });
    const reasons = {
      nowhere: 'no such column',
      id: 'constraint unfit_pkey checks it',
      maybe: 'make it not null',
      real_one: 'depends on their order',
      free: 'no fixed scale',
      word: 'it has the type text',
      stock: 'constraint unfit_stock_check checks it',
      code: 'constraint unfit_code_key checks it',
      twice: 'Postgres generates its values',
      part: 'constraint unfit_twice_check checks it',
      place: 'index public.unfit_expr_idx checks it',
    };
    for (const [column, reason] of Object.entries(reasons))
      expect((await change('unfit', { counters: [column] })).body).toMatchObject({
        code: 'invalid_request',
        detail: expect.stringMatching(`column ${column} cannot be a counter: .*${reason}`),
      });
    const grouped = { counters: ['fine'], merge: 'columns', together: [['word', 'fine']] };
    expect(JSON.stringify(await change('unfit', grouped))).toContain('it is a counter');
    expect(JSON.stringify(await change('unfit', { together: [['word', 'free']] }))).toContain('need merge');
    await cluster.everywhere('create table early (id int primary key, n int)');
    const early = { table: 'public.early', conflicts: { counters: ['n'] }, dryRun: true };
    expect(JSON.stringify(await cluster.call('POST', '/v1/collections/early/attach', early))).toContain(
      'not null',
    );
    const own = { dimension: 1, conflicts: { merge: 'columns' } };
    expect(JSON.stringify(await cluster.call('PUT', '/v1/collections/own', own))).toContain('only attached');
  });

  test('a schema change by hand that breaks a counter is reported', async () => {
    expect((await change('unfit', { counters: ['fine'] })).status).toBe(200);
    await cluster.query(1, 'alter table unfit add check (fine > 0)');
    await followAdvice(cluster.gateway, { code: 'merge_unfit', node: 'n2', collection: 'unfit' }, () =>
      change('unfit', { counters: [] }),
    );
  });
});

describe('merged columns', () => {
  const set = (id: number, values: string): string =>
    `update page set ${values}, updated_at = clock_timestamp() where id = ${id}`;

  test('updates of different columns all stay, without a conflict', async () => {
    await concurrently(
      set(1, `title = 'new'`),
      set(1, `body = ${long('other')}, views = views + 1`),
      set(1, `extra = '{"a":  1}', views = views + 1`),
    );
    expect(await rowOf('page', 1, `title, body = ${long('other')}, length(extra::text), views`)).toBe(
      '(1,new,t,9,2)',
    );
    expect(await conflictsOf('page', 1)).toEqual([]);
  });

  test('a long value that both updates have kept is neither sent nor fetched', async () => {
    const setAside = async () => (await metrics()).match(/^.*set_aside.*$/gm);
    const before = await setAside();
    await concurrently(set(2, 'views = views + 1'), set(2, 'views = views + 2'), set(2, `title = 'new'`));
    expect(await rowOf('page', 2, `title, body = ${long('body')}, views`)).toBe('(2,new,t,3)');
    expect(await setAside()).toEqual(before);
  });

  test('two writes of one column leave a conflict, and restoring it changes only that column', async () => {
    await concurrently(set(3, `title = 'first', opens = 1`), set(3, `title = 'second', low = 1, views = 5`));
    expect(await rowOf('page', 3, 'title, opens, low, views')).toBe('(3,second,1,1,5)');
    expect(await conflictsOf('page', 3)).toEqual(['3 update-update ["title"]']);
    const { items } = await cluster.client().conflicts.list({ collection: 'page', key: '3' });
    expect(items).toMatchObject([
      { decidedBy: 'merge', noise: false, reason: expect.stringContaining('title') },
    ]);
    const { replaced } = await cluster.client().conflicts.restore(items[0]!.id);
    expect(await rowOf('page', 3, 'title, opens, low, views')).toBe('(3,first,1,1,5)');
    expect(await conflictsOf('page', 3)).toEqual([]);
    await cluster.query(1, set(3, 'views = views + 1, low = 2'));
    await convergedRows(cluster, 'page');
    await cluster.client().conflicts.restore(replaced!);
    expect(await rowOf('page', 3, 'title, opens, low, views')).toBe('(3,second,1,2,6)');
  });

  test('a conflict whose values survive is noise, and the next write closes it', async () => {
    await concurrently(set(4, `title = 'same', opens = 1`), set(4, `title = 'same', low = 1`));
    await convergedRows(cluster, 'page');
    const { items } = await cluster.client().conflicts.list({ collection: 'page', key: '4' });
    expect(items).toMatchObject([{ state: 'open', noise: true }]);
    await concurrently(null, null, set(4, 'views = 1'));
    await convergedRows(cluster, 'page');
    expect(await conflictsOf('page', 4)).toEqual([]);
  });

  test('a conflict stays open when the losing node writes another column before it hears of it', async () => {
    await using first = await cluster.session(0);
    await using second = await cluster.session(1);
    await first.query(`begin; ${set(12, `title = 'first'`)}; select pg_sleep(0.002)`);
    await second.query(`begin; ${set(12, `title = 'second'`)}`);
    await first.query(`commit; begin; ${set(12, 'views = 1')}`);
    await second.query('commit');
    const has = async (sql: string) => (await cluster.query(1, sql)).length > 0;
    await eventually('n2 has the conflict', () => has(`select from pgquorum.conflict where key = '12'`));
    await first.query('commit');
    expect(await rowOf('page', 12, 'title, views')).toBe('(12,second,1)');
    expect(await conflictsOf('page', 12)).toContain('12 update-update ["title"]');
  });

  test('a transaction that has locked the row wins, and a concurrent increment still counts', async () => {
    // Simulates a locking transaction, which gives its rows the epoch of its locks.
    await concurrently(
      `${set(13, `title = 'locked'`)}; update pgquorum.version_page set epoch = epoch + 1 where id = 13`,
      set(13, `title = 'later', views = views + 1`),
    );
    expect(await rowOf('page', 13, 'title, views')).toBe('(13,locked,1)');
    expect(await conflictsOf('page', 13)).toHaveLength(1);
  });

  test('writing the same value is no change', async () => {
    await concurrently(set(5, `title = 'new'`), set(5, `title = title, body = body || ''`));
    expect(await rowOf('page', 5, 'title')).toBe('(5,new)');
    expect(await conflictsOf('page', 5)).toEqual([]);
  });

  test('columns that a constraint ties, or that the user groups, change as one', async () => {
    await concurrently(
      set(6, `opens = 8, low = 8, embedding = '[1,1]', title = 'new'`),
      set(6, `closes = 2, high = 2, body = 'short'`),
    );
    expect(await rowOf('page', 6, 'opens, closes, low, high, body, embedding, title')).toBe(
      '(6,0,2,0,2,short,"[0,0]",new)',
    );
    expect(await conflictsOf('page', 6)).toHaveLength(1);
  });

  test('a delete that comes after the parts wins against their merge', async () => {
    await concurrently(set(7, `title = 'new'`), set(7, 'views = 1'), 'delete from page where id = 7');
    expect(await rowOf('page', 7, 'title')).toBeUndefined();
    expect((await conflictsOf('page', 7)).length).toBeGreaterThan(0);
  });

  test('an insert wins against a merge of the delete that it has seen', async () => {
    // The row was last written by a node whose clock is 10 s ahead.
    await concurrently(
      `${set(15, 'views = 1')}; update pgquorum.version_page set hlc = hlc + (10000 << 16) where id = 15`,
    );
    await convergedRows(cluster, 'page');
    await using first = await cluster.session(0);
    await using second = await cluster.session(1);
    await second.query(`begin; ${'update page set title = title where id = 15;'.repeat(3)}`);
    await first.query('delete from page where id = 15');
    await first.query(`begin; insert into page (id, title) values (15, 'again')`);
    await second.query('commit');
    const isGone = async () => (await second.query('select from page where id = 15')).rowCount === 0;
    await eventually('n2 has merged the delete', isGone);
    await first.query('commit');
    expect(await rowOf('page', 15, 'title')).toBe('(15,again)');
    expect(await conflictsOf('page', 15)).toEqual([]);
  });

  test('verify compares the lost columns, and a restore of many takes all records of a write', async () => {
    await concurrently(set(16, `title = 'first', extra = '1'`), set(16, `title = 'second', extra = '2'`));
    await convergedRows(cluster, 'page');
    const listing = (column: string) => `jsonb_set(loser_crdt, '{columns,lost}', '["${column}"]')`;
    const shorten = `update pgquorum.conflict set loser_crdt = ${listing('title')}, applied = true where key = '16'`;
    await cluster.query(0, shorten);
    expect((await runVerify(cluster, { collection: 'page' })).listed).toMatchObject([{ kind: 'conflicts' }]);
    // The write has two records, as if it had lost its columns against two other writes.
    await cluster.everywhere(`${shorten}; insert into pgquorum.conflict select r.* from pgquorum.conflict c,
      jsonb_populate_record(c, jsonb_build_object('id', md5(c.id::text), 'loser_crdt', ${listing('extra')})) r
      where c.key = '16'`);
    const { job } = await cluster.client().conflicts.restoreMany({ collection: 'page', key: '16' });
    expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
    expect(await rowOf('page', 16, 'title, extra')).toBe('(16,first,1)');
  });

  test('a write of the API and an increment both stay', async () => {
    const upsert = (embedding: number[]) =>
      cluster.client().vectors.upsert('page', [{ id: '8', embedding }], { consistency: 'one' });
    const { coordinator } = (await upsert([1, 2])).results[0] as { coordinator: string };
    await convergedRows(cluster, 'page');
    await using session = await cluster.session(coordinator === 'n1' ? 1 : 0);
    await session.query(`begin; ${set(8, 'views = views + 1')}`);
    await upsert([3, 4]);
    await session.query('commit');
    expect(await rowOf('page', 8, 'embedding, views')).toBe('(8,"[3,4]",1)');
  });

  test('a restore that is repeated on another node sets a counter once, and keeps earlier increments', async () => {
    const request = `select set_config('pgquorum.request', '0b0e7a52-51a7-4c3a-9c57-3f1c9a3f0001', true);
      set local pgquorum.revive = on; update page set views = 5, title = 'asked' where id = 9`;
    await concurrently(`update page set low = 1 where id = 9; ${request}`, request);
    expect(await rowOf('page', 9, 'views, title, low')).toBe('(9,5,asked,1)');
    expect(await conflictsOf('page', 9)).toEqual([]);
    const after = (low: number) =>
      `update page set low = ${low} where id = 14; ${request.replace('0001', '0002').replace('id = 9', 'id = 14')}`;
    await concurrently(after(1), after(2));
    expect(await rowOf('page', 14, 'views, low')).toBe('(14,5,2)');
    expect(await conflictsOf('page', 14)).toHaveLength(1);
  });

  test('writes go on and merge while columns are added, renamed and dropped by hand', async () => {
    const alter = `alter table page add "$body$ 'odd" int; alter table page rename title to heading;
      alter table page drop extra`;
    // While this advisory lock is held, pgquorum cannot regenerate the triggers.
    for (const place of cluster.places)
      await (
        await cluster.session(place)
      ).query(`select pg_advisory_lock(hashtextextended('pgquorum collections', 0))`);
    await cluster.everywhere(alter);
    const both = (id: number) =>
      concurrently(
        set(id, `"$body$ 'odd" = 1, views = views + 1`),
        set(id, `heading = 'new', views = views + 1`),
      );
    await both(10);
    await cluster.endUsers();
    await isRenewed('page');
    await both(11);
    expect(await convergedRows(cluster, 'page', `id, "$body$ 'odd", heading, views`)).toEqual(
      expect.arrayContaining(['(10,1,new,2)', '(11,1,new,2)']),
    );
  });
});

test('health proposes counters for a table that loses writes, and they apply to its existing rows', async () => {
  await attachTable(cluster, 'stock', {
    columns: 'shop text, item int, owner_id int not null, quantity int not null, primary key (shop, item)',
    after:
      'partition by hash (item); create table stock_0 partition of stock for values with (modulus 1, remainder 0)',
    rows: `select 'a', n, 1, 0 from generate_series(1, 101) n`,
    conflicts: {},
  });
  const add = 'update stock set quantity = quantity + 1';
  await concurrently(add, add);
  await followAdvice(cluster.gateway, { code: 'writes_lost', collection: 'stock' }, async ({ says }) => {
    says(/if the application adds to quantity, run pgquorum collections change stock --counters quantity;/);
    says(/pgquorum collections change stock --merge-columns on/);
    expect((await change('stock', { counters: ['quantity'], lostWrites: 'accept' })).status).toBe(200);
  });
  await concurrently(add, add, add.replace('stock', 'stock_0'));
  expect(await convergedRows(cluster, 'stock', 'distinct quantity')).toEqual(['(4)']);
  expect((await change('stock', { counters: [] })).status).toBe(200);
  await concurrently(add, add);
  expect(await convergedRows(cluster, 'stock', 'distinct quantity')).toEqual(['(5)']);
});

test('a patch competes with its own timestamp even if the column has its value already', async () => {
  await attachTable(cluster, 'note', {
    columns: 'id int primary key, embedding vector(2), metadata jsonb',
    rows: `values (1, '[0,0]', '{"a": 1}')`,
    conflicts: { merge: 'columns' },
  });
  const path = '/v1/collections/note/vectors/1?consistency=all';
  expect(await cluster.gateway.send('PATCH', path, { body: { metadata: { a: 1 } } })).toMatchObject({
    status: 200,
  });
  const sql = `select crdt #>> '{columns,set,metadata}' = concat_ws('.', origin, counter, hlc) as "isOwn"
    from pgquorum.version_note`;
  for (const rows of await cluster.everywhere(sql)) expect(rows).toEqual([{ isOwn: true }]);

  const body = { operations: [{ op: 'patch', collection: 'note', id: '1', metadata: { a: 1 } }] };
  expect(await cluster.gateway.send('POST', '/v1/transactions/run?consistency=all', { body })).toMatchObject({
    status: 200,
  });
  for (const rows of await cluster.everywhere(sql)) expect(rows).toEqual([{ isOwn: true }]);
});
