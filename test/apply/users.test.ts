/**
 * The applier runs concurrently with users' own statements. It gives way to them, and never combines a row with a
 * version from another moment.
 */
import { expect, test } from '@jest/globals';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const waiting = async (cluster: Cluster, place: number, application: string): Promise<boolean> =>
  (
    await cluster.query(
      place,
      `select from pg_stat_activity where application_name like $1 and wait_event_type = 'Lock'
        and datname = current_database()`,
      [application],
    )
  ).length > 0;

const applyWaits = (cluster: Cluster, place: number) =>
  eventually('apply waits for a lock', () => waiting(cluster, place, 'pgquorum apply%'), { everyMs: 2 });

const expectAlike = async (cluster: Cluster, collection = 'docs') => {
  const [first, ...others] = await cluster.states(collection);
  for (const other of others) expect(other).toEqual(first);
  return first!;
};

test('a user deletes and inserts keys again in one transaction while apply waits for their rows', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll({ lanes: 1 });
  await cluster.query(
    0,
    `insert into docs values ('updated', '[1,2,3]', '{"by":"first"}'), ('deleted', '[1,2,3]', '{"by":"first"}')`,
  );
  await cluster.edges.caughtUp();
  const user = await cluster.session(1);
  await user.query(
    `begin; delete from docs; insert into docs
      values ('updated', '[3,2,1]', '{"by":"user"}'), ('deleted', '[3,2,1]', '{"by":"user"}')`,
  );
  // The applier's locking statement returns no rows for these keys, because the user has deleted the old rows. Its next
  // statement reads the versions, and finds that the keys exist.
  await cluster.query(
    0,
    `begin; update docs set metadata = '{"by":"remote"}' where id = 'updated';
      delete from docs where id = 'deleted'; commit`,
  );
  await applyWaits(cluster, 1);
  await user.query('commit');
  await cluster.edges.caughtUp();
  const lines = await expectAlike(cluster);
  expect(lines.filter((line) => line.startsWith('row')).map((line) => line.slice(0, 13))).toEqual([
    'row (updated,',
  ]);
  expect(lines.filter((line) => line.startsWith('conflict'))).toHaveLength(2);
});

test('a user who inserted a row and goes on to its tombstone never deadlocks with apply', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  await cluster.query(0, `delete from docs`);
  await cluster.edges.caughtUp();
  // For one user only, this trigger sleeps after the row is written and before its version is. That user also has a
  // much shorter deadlock_timeout than the applier.
  await cluster.query(
    1,
    `create function public.dawdle() returns trigger language plpgsql as $$ begin perform pg_sleep(0.7);
      return null; end $$`,
  );
  await cluster.query(
    1,
    `create trigger dawdle after insert on docs for each row
      when (current_setting('application_name') = 'a slow user') execute function public.dawdle()`,
  );
  const user = await cluster.session(cluster.nodes[1]!.superUrl, { application_name: 'a slow user' });
  await user.query(`set deadlock_timeout = '5ms'`);
  const inserting = user.query(`insert into docs values ('k', '[9,9,9]', '{"by":"user"}')`);
  await eventually(
    'the user has the row',
    async () =>
      (
        await cluster.asSuper(
          1,
          `select from pg_stat_activity where application_name = 'a slow user' and wait_event = 'PgSleep'`,
        )
      ).length > 0,
    { everyMs: 5 },
  );
  await cluster.query(0, `insert into docs values ('k', '[1,1,1]', '{"by":"remote"}')`);
  await applyWaits(cluster, 1);
  await inserting;
  await cluster.edges.caughtUp();
  await eventually(
    'nothing is parked',
    async () => (await cluster.query(1, 'select from pgquorum.parked')).length === 0,
  );
  await expectAlike(cluster);
});

test.each([
  ['without other unique columns', null],
  ['with another unique column', 'embedding'],
])(
  'apply writes a row of a table %s while users insert rows that refer to it, and deletes it once nobody does',
  async (_table, column) => {
    await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
    // With this index, an upsert that sets the unique column takes a stronger row lock. That lock would conflict with
    // the lock of a foreign key check on the row.
    if (column !== null) await cluster.query(1, `create unique index on public.docs (${column})`);
    await cluster.query(0, `insert into docs values ('parent', '[1,2,3]')`);
    cluster.edges.startAll();
    await cluster.edges.caughtUp();
    await cluster.query(1, 'create table public.notes (doc text references public.docs on delete cascade)');
    const user = await cluster.session(1);
    await user.query(`begin; insert into notes values ('parent')`);
    await cluster.query(0, `update docs set metadata = '{"by":"remote"}'`);
    await eventually(
      'the row is written under the open transaction',
      async () =>
        (await cluster.query(1, `select from docs where metadata ->> 'by' = 'remote'`)).length === 1,
    );
    await cluster.query(0, 'delete from docs');
    await applyWaits(cluster, 1);
    await user.query('commit');
    await cluster.edges.caughtUp();
    await eventually(
      'the row is gone',
      async () => (await cluster.query(1, 'select from docs')).length === 0,
    );
    await expectAlike(cluster);
  },
);

test('a user inserts a key whose tombstone apply replaces: the user never meets a deadlock', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]'), ('a', '[1,2,3]'), ('z', '[1,2,3]')`);
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  const users = await Promise.all([0, 1].map(() => cluster.session(1)));
  for (let round = 0; round < 6; round += 1) {
    await cluster.query(0, 'delete from docs');
    await cluster.edges.caughtUp();
    const user = users[0]!;
    // The user has locked the row of k, but not yet the versions of a and z. The applier needs all three keys.
    await user.query(`begin; insert into docs values ('k', '[9,9,9]', '{"round":${round}}')`);
    await cluster.query(0, `insert into docs values ('a', '[1,1,1]'), ('k', '[1,1,1]'), ('z', '[1,1,1]')`);
    await applyWaits(cluster, 1);
    await user.query(
      `insert into docs values ('a', '[9,9,9]'), ('z', '[9,9,9]') on conflict (id) do update
        set embedding = excluded.embedding; commit`,
    );
    await cluster.edges.caughtUp();
    await expectAlike(cluster);
  }
});

test('users who write in any order while apply writes the same keys only ever wait', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll({ lanes: 3, batchSize: 50 });
  await cluster.edges.caughtUp();
  const keys = Array.from({ length: 12 }, (_, at) => `k${at}`);
  const rounds = isLong ? 10_000 : 1000;
  let round = 0;
  const user = async (place: number, seed: number) => {
    const client = await cluster.session(place);
    for (let n = seed; round < rounds; n += 7) {
      round += 1;
      const key = keys[n % keys.length]!;
      // One key per transaction, so that users cannot block each other.
      if (n % 5 === 0) await client.query('delete from docs where id = $1', [key]);
      else if (n % 5 === 1)
        await client
          .query(`with d as (delete from docs where id = $1) select`, [key])
          .then(() => client.query(`insert into docs values ($1, '[1,2,3]') on conflict do nothing`, [key]));
      else
        await client.query(
          `insert into docs values ($1, '[1,2,3]', $2) on conflict (id) do update set metadata = excluded.metadata`,
          [key, JSON.stringify({ place, n })],
        );
    }
  };
  await Promise.all([0, 1].flatMap((place) => [user(place, place), user(place, place + 3)]));
  await cluster.edges.caughtUp();
  await eventually('nothing is parked', async () =>
    (await Promise.all([0, 1].map((place) => cluster.query(place, 'select from pgquorum.parked')))).every(
      (rows) => rows.length === 0,
    ),
  );
  await expectAlike(cluster);
  for (const edge of cluster.edges.running) expect(edge.failures).toEqual([]);
});

test('a row that a user locks for long delays only its own transaction, which arrives later', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll({ lanes: 1 });
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(0, 20) i`);
  await cluster.edges.caughtUp();
  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'k7' for update`);
  for (const which of ['=', '<>'])
    await cluster.query(0, `update docs set metadata = '{"n":1}' where id ${which} 'k7'`);
  await eventually(
    'the others have arrived',
    async () => (await cluster.query(1, `select from docs where metadata ->> 'n' = '1'`)).length === 20,
  );
  await cluster.edges.caughtUp(); // the lane has continued; the change of the locked key is parked
  expect(await cluster.query(1, 'select key from pgquorum.parked')).toEqual([{ key: 'k7' }]);
  await cluster.query(0, `insert into docs values ('later', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  await user.query('commit');
  await eventually(
    'it arrives',
    async () =>
      (await cluster.query(1, `select from docs where id = 'k7' and metadata ->> 'n' = '1'`)).length === 1,
  );
  await eventually(
    'nothing is parked',
    async () => (await cluster.query(1, 'select from pgquorum.parked')).length === 0,
  );
  await expectAlike(cluster);
  expect(await cluster.query(1, 'select from pgquorum.dead_letter')).toEqual([]);
});

test('a row without a version is stamped before it is compared, reported, and told to the others', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const behind = async (text: string) => {
    const client = await cluster.session(1);
    await client.query(`set pgquorum.apply = 'on'; ${text}`); // the setting stands for any way to bypass the triggers
    await client.end();
  };
  await behind(`insert into docs values ('same', '[7,7,7]', '{"behind":1}')`);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('same', '[1,2,3]', '{"by":"remote"}')`);
  await cluster.edges.caughtUp();
  await cluster.edges.caughtUp();
  const rows = await expectAlikeRows(cluster, `id = 'same'`);
  expect(rows).toEqual([{ id: 'same', metadata: { by: 'remote' } }]); // any real write wins over a row of unknown age
  expect(
    cluster.edges.running.some((edge) =>
      edge.lines.some((line) => line.msg.includes('gave versions to rows')),
    ),
  ).toBe(true);
  for (const place of [0, 1]) {
    const records = await cluster.query(
      place,
      `select key, loser_origin, loser_hlc::text as hlc, loser_row ->> 'metadata' as metadata, state
        from pgquorum.conflict`,
    );
    expect(records).toEqual([
      { key: 'same', loser_origin: 2, hlc: '0', metadata: '{"behind": 1}', state: 'open' },
    ]);
  }
});

test('a row put over a tombstone, or taken away, behind the triggers does not stop its key', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(
    0,
    `insert into docs values ('back', '[1,2,3]'), ('both', '[1,2,3]'), ('gone', '[1,2,3]'), ('lost', '[1,2,3]')`,
  );
  await cluster.query(0, `delete from docs where id = 'back'`);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  const client = await cluster.session(1);
  await client.query(
    `set pgquorum.apply = 'on'; insert into docs values ('back', '[7,7,7]', '{"behind":1}');
      delete from docs where id in ('both', 'gone', 'lost')`,
  );
  await client.end();
  // A real write on each node. Neither has seen the other.
  await cluster.query(
    1,
    `insert into docs values ('both', '[2,2,2]', '{"n":2}'); delete from docs where id = 'both'`,
  );
  await cluster.asSuper(
    1,
    `set session_replication_role = replica; alter table docs disable trigger pgquorum_insert;
      insert into docs values ('both', '[7,7,7]', '{"behind":2}');
      alter table docs enable always trigger pgquorum_insert`,
  );
  await cluster.query(0, `insert into docs values ('back', '[1,1,1]', '{"n":1}')`);
  await cluster.query(0, `update docs set metadata = '{"n":1}' where id in ('gone', 'both')`);
  await cluster.query(0, `delete from docs where id = 'lost'`);
  cluster.edges.startAll();
  await eventually('the nodes agree', async () => {
    await cluster.edges.caughtUp();
    const [first, second] = await cluster.states('docs');
    return JSON.stringify(first) === JSON.stringify(second);
  });
  const rows = await expectAlikeRows(cluster, 'true');
  expect(rows.filter((row) => row.id !== 'both')).toEqual([
    { id: 'back', metadata: { n: 1 } },
    { id: 'gone', metadata: { n: 1 } },
  ]);
  const records = await cluster.query(
    0,
    `select key, loser_row ->> 'metadata' as metadata from pgquorum.conflict where state = 'open' and key <> 'both'`,
  );
  expect(records).toEqual([{ key: 'back', metadata: '{"behind": 1}' }]);
  expect(
    await cluster.query(0, `select from pgquorum.conflict where state = 'open' and key = 'both'`),
  ).toHaveLength(1);
  const reported = cluster.edges.running
    .flatMap((edge) => edge.lines.map((line) => line.msg))
    .filter((line) => line.includes('triggers'));
  expect(reported.map((line) => line.split(':')[0])).toEqual(
    expect.arrayContaining([
      'rows were inserted or deleted while triggers were disabled',
      'rows were deleted while the triggers of their table were disabled',
    ]),
  );
  await eventually(
    'nothing is parked',
    async () => (await cluster.query(1, 'select from pgquorum.parked')).length === 0,
  );
});

async function expectAlikeRows(cluster: Cluster, where: string): Promise<Record<string, unknown>[]> {
  const [first, second] = await Promise.all(
    [0, 1].map((place) => cluster.query(place, `select id, metadata from docs where ${where} order by id`)),
  );
  expect(second).toEqual(first);
  return first!;
}
