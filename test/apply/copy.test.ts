/**
 * Users and the applier write many new rows at once with `copy`. Tests what `copy` could do wrong, and the cases in
 * which it cannot be used.
 */
import { expect, test } from '@jest/globals';
import { copyIn } from '#testing/copy-in.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const expectAlike = async (cluster: Cluster) => {
  const [first, ...others] = await cluster.states('docs');
  for (const other of others) expect(other).toEqual(first);
};

const settled = async (cluster: Cluster) => {
  for (let round = 0; round < 2; round += 1) await cluster.edges.caughtUp();
};

const insertMany = (cluster: Cluster, place: number, count: number) =>
  cluster.query(
    place,
    `insert into docs select 'k' || i, array_fill(i::real, array[3])::vector,
      jsonb_build_object('by', ${place}, 'u', i) from generate_series(1, $1) i`,
    [count],
  );

/** Waits until the applier on the other node waits for a lock, and returns its query. */
const waitingApplier = (cluster: Cluster, place: number) =>
  eventually('the applier waits for a lock', async () => {
    const found = await cluster.query<{ query: string }>(
      place,
      `select query from pg_stat_activity where application_name like 'pgquorum apply%' and wait_event_type = 'Lock'`,
    );
    return found[0]?.query;
  });

test('what a user copies in reaches the others, also in a transaction that goes on with those rows', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  const user = await cluster.session(0);
  const lines = (prefix: string) =>
    Array.from({ length: 200 }, (_, i) => `${prefix}${i}\t[1,2,${i}]\t{"n": ${i}}\n`).join('');
  await copyIn(user, 'copy docs (id, embedding, metadata) from stdin', lines('a'));
  await user.query('begin');
  await copyIn(user, 'copy docs (id, embedding, metadata) from stdin', lines('b'));
  await user.query(`delete from docs where id = 'b0'`);
  await user.query(`update docs set embedding = '[9,9,9]' where id = 'b1'`);
  await user.query('commit');
  await settled(cluster);
  await expectAlike(cluster);
  expect(
    await cluster.query(
      1,
      `select count(*)::int as rows, sum((metadata ->> 'n')::int)::int as sum,
        min(id) filter (where embedding = '[9,9,9]') as changed from docs`,
    ),
  ).toEqual([{ rows: 399, sum: 2 * 19900, changed: 'b1' }]);
  expect(await cluster.query(1, 'select from pgquorum.conflict')).toEqual([]);
});

test('keys and values with signs that mean something to copy arrive as they are', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const signs = [
    '\t',
    '\n',
    '\r',
    '\\',
    '\\N',
    '\\.',
    '\\t',
    '"',
    "'",
    ',',
    '{}',
    ' ',
    'ü',
    '日本',
    '😀',
    '\u0001',
  ];
  const keys = signs.flatMap((sign) => [sign, `${sign}x`, `x${sign}y`]);
  await cluster.query(
    0,
    `insert into docs select k, '[1,2,3]', jsonb_build_object('key', k) from unnest($1::text[]) k`,
    [keys],
  );
  await cluster.query(0, `insert into docs select 'null' || i, null from generate_series(1, 50) i`);
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  const arrived = await cluster.query<{ id: string; key: string }>(
    1,
    `select id, metadata ->> 'key' as key from docs where embedding is not null order by id collate "C"`,
  );
  expect(arrived.map(({ id }) => id).sort()).toEqual([...keys].sort());
  for (const { id, key } of arrived) expect(key).toBe(id);
});

test('a row that a user inserts while many are copied in becomes a conflict, and nobody loses a row', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const user = await cluster.session(1);
  await user.query(`begin; insert into docs values ('k7', '[9,9,9]', '{"by": "user"}')`);
  await insertMany(cluster, 0, 200);
  cluster.edges.startAll();
  expect(await waitingApplier(cluster, 1)).toMatch(/^copy "public"."docs"/);
  await user.query('commit');
  await settled(cluster);
  await expectAlike(cluster);
  for (const place of [0, 1]) {
    expect(await cluster.query(place, 'select count(*)::int as rows from docs')).toEqual([{ rows: 200 }]);
    expect(
      await cluster.query(place, `select key, kind, state from pgquorum.conflict where state = 'open'`),
    ).toEqual([{ key: 'k7', kind: 'insert-insert', state: 'open' }]);
  }
});

test('of many new rows only that one waits which a unique index does not let in', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(1, `create unique index on docs ((metadata ->> 'u'))`);
  await cluster.query(1, `insert into docs values ('mine', '[1,1,1]', '{"u": 7}')`);
  await insertMany(cluster, 0, 100);
  cluster.edges.startAll();
  await eventually('all but one', async () => {
    const found = await cluster.query<{ rows: number }>(1, 'select count(*)::int as rows from docs');
    return found[0]!.rows === 100;
  });
  expect(await cluster.query(1, `select id from docs where id = 'k7'`)).toEqual([]);
  await cluster.query(1, `delete from docs where id = 'mine'`);
  await eventually('that one too', async () => {
    const found = await cluster.query<{ rows: number }>(1, 'select count(*)::int as rows from docs');
    return found[0]!.rows === 100;
  });
  await settled(cluster);
  await expectAlike(cluster);
});

test('a table that can not be copied into is written by other statements', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await insertMany(cluster, 0, 50);
  await settled(cluster);
  // Appliers cache what they know about the table for a while.
  await cluster.query(
    1,
    `alter table docs enable row level security, force row level security;
      create policy all_of_it on docs using (true) with check (true)`,
  );
  await cluster.query(0, `insert into docs select 'more' || i, '[1,1,1]' from generate_series(1, 50) i`);
  await settled(cluster);
  await expectAlike(cluster);
  expect(await cluster.query(1, 'select count(*)::int as rows from docs')).toEqual([{ rows: 100 }]);
});
