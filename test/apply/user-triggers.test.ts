/** Applies changes to tables that have users' own triggers and foreign keys. */
import { expect, test } from '@jest/globals';
import { once } from 'node:events';
import type { LogBatch } from '#core/model/changes/change.ts';
import type { ChangeLogReader } from '#core/changelog/port.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';
import { deadLetters, expectAlike, ids, parked, pauses, unpaused } from './set-aside.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';

test('the backlog of a paused collection is not read again and again', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.start(0, 1);
  await cluster.query(0, 'alter table docs add lang text');
  await cluster.query(0, `insert into docs (id) values ('a')`);
  await cluster.edges.caughtUp();
  const backlog = 10_000;
  const park = (from: number, to: number) =>
    cluster.query(
      1,
      `insert into pgquorum.parked (origin, collection, key, payload, transaction, behind)
        select p.origin, p.collection, p.key, p.payload, p.transaction + i, p.transaction
        from (select * from pgquorum.parked order by id limit 1) p, generate_series($1::int, $2) i`,
      [from, to],
    );
  // In each retry round, the applier updates the row in `pgquorum.pause`. So the updates of that table count rounds.
  const read = async () =>
    (
      await cluster.query<{ rounds: number; rows: number }>(
        1,
        `select (select n_tup_upd::int from pg_stat_user_tables
          where relid = 'pgquorum.pause'::regclass) as rounds, (coalesce(idx_tup_fetch, 0) + seq_tup_read)::int as rows
         from pg_stat_user_tables where relid = 'pgquorum.parked'::regclass`,
      )
    )[0]!;
  const rowsInRound = async (): Promise<number> => {
    const before = await read();
    const after = await eventually('some rounds', async () => {
      const now = await read();
      return now.rounds >= before.rounds + 4 && now;
    });
    return (after.rows - before.rows) / (after.rounds - before.rounds);
  };
  // Let the applier cache its plans while the table is small. With a few hundred rows and no statistics, Postgres
  // prefers the smallest index.
  await park(1, 500);
  await cluster.query(1, 'alter table pgquorum.parked set (autovacuum_enabled = off)');
  await rowsInRound();
  await park(501, backlog);
  expect(await rowsInRound()).toBeLessThan(backlog / 10);
});

const changingTrigger = (event: string, body: string) => `
  create function public.meddle() returns trigger language plpgsql as $$ begin ${body} end $$;
  create trigger meddle ${event} on docs for each row execute function public.meddle()`;

const drop = 'drop trigger meddle on docs';

test.each([
  [
    'trigger that changes a row',
    changingTrigger('before insert or update', `new.metadata = '{"meddled": true}'; return new;`),
    drop,
  ],
  ['trigger that drops a row', changingTrigger('before insert', 'return null;'), drop],
  ['trigger that keeps a row from being deleted', changingTrigger('before delete', 'return null;'), drop],
  [
    'rule that drops a row',
    'create rule meddle as on insert to docs do instead nothing',
    'drop rule meddle on docs',
  ],
])('without the privilege to silence it, a %s is reported as drift', async (_what, meddle, repair) => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  cluster.edges.start(0, 1);
  await cluster.query(0, `insert into docs values ('old', '[1,2,3]', '{"n":0}')`);
  await cluster.edges.caughtUp();
  await cluster.query(1, meddle);
  await cluster.query(0, `insert into docs values ('new', '[1,2,3]', '{"n":1}')`);
  await cluster.query(0, `delete from docs where id = 'old'`);
  await cluster.query(0, `insert into others values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toMatchObject([
    {
      collection: 'docs',
      code: 'schema_drift',
      reason: expect.stringContaining('a trigger or rule on public.docs'),
    },
  ]);
  expect(await ids(cluster, 1, 'others')).toEqual(['a']);
  await cluster.query(1, repair);
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
});

test('a trigger beside a column that is an array is found out too', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.everywhere('alter table docs add tags text[]');
  await cluster.query(1, changingTrigger('before insert', `new.tags = array['meddled']; return new;`));
  cluster.edges.start(0, 1);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]', '{}', '{x,y}')`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toMatchObject([{ collection: 'docs', code: 'schema_drift' }]);
});

test.each([18, 16] as const)(
  'with the privilege on Postgres %i neither triggers nor cascades of users run during apply',
  async (major) => {
    await using cluster = await startCluster({
      count: 2,
      major,
      originPrivileges: true,
      collections: ['parents', 'docs'],
      started: 'nodes',
    });
    await cluster.everywhere('alter table docs add parent text references parents on delete cascade');
    await cluster.query(
      1,
      changingTrigger('before insert or update or delete', `raise exception 'fired during apply';`),
    );
    cluster.edges.startAll();
    await cluster.query(0, `insert into parents values ('p', '[1,2,3]')`);
    await cluster.query(0, `insert into docs (id, parent) values ('child', 'p'), ('stays', null)`);
    await cluster.query(0, `update docs set metadata = '{"n":1}'`);
    await cluster.query(0, `delete from parents`);
    await cluster.edges.caughtUp();
    expect(await ids(cluster, 1, 'docs')).toEqual(['stays']);
    for (const collection of ['docs', 'parents']) await expectAlike(cluster, collection);
    expect(await pauses(cluster)).toEqual([]);
    expect(await deadLetters(cluster)).toEqual([]);
    expect(await cluster.query(0, 'select from pgquorum.conflict')).toEqual([]);
  },
);

test.each([false, true])(
  'no foreign key changes a row without a version, also where the role may not keep them from acting (may: %s)',
  async (originPrivileges) => {
    const collections = ['folders', 'files', 'notes'];
    await using cluster = await startCluster({ count: 2, originPrivileges, collections, started: 'nodes' });
    await cluster.everywhere(`
      alter table folders add parent text references folders on delete cascade on update cascade;
      alter table files add folder text references folders on delete cascade on update cascade;
      alter table notes add file text references files on delete set null;
      create table local (folder text references folders on delete cascade)`);
    const agreed = () =>
      eventually('the nodes agree, and nothing waits', async () => {
        await cluster.edges.caughtUp();
        for (const place of [0, 1]) expect(await deadLetters(cluster, place)).toEqual([]);
        for (const collection of collections) await expectAlike(cluster, collection);
        return (await parked(cluster, 0)) + (await parked(cluster, 1)) === 0;
      });
    // If the applier cannot disable the actions of foreign keys, they run after half of `otherWithinMs`.
    cluster.edges.startAll({ lanes: 3, otherWithinMs: 10_000 });
    await cluster.query(
      0,
      `insert into folders (id, parent) select 'f' || i, case when i > 5 then 'f' || (i - 5) end
        from generate_series(1, 40) i`,
    );
    await cluster.query(
      0,
      `insert into files (id, folder) select 'd' || i, 'f' || (1 + i % 40) from generate_series(1, 120) i`,
    );
    await cluster.query(
      0,
      `insert into notes (id, file) select 'n' || i, 'd' || i from generate_series(1, 120) i`,
    );
    await agreed();
    // For the other node, a renamed key is a delete and an insert. Rows that refer to it must follow.
    await cluster.query(0, `update folders set id = 'new ' || id`);
    await agreed();
    expect(await ids(cluster, 1, 'files')).toHaveLength(120);
    expect(await cluster.query(1, 'select from notes where file is null')).toEqual([]);
    await cluster.query(0, `delete from folders where id = 'new f1'`);
    await agreed();
    expect(await ids(cluster, 1, 'files')).toHaveLength(96);
    expect(await cluster.query(1, 'select from notes where file is null')).toHaveLength(24);
    expect(await cluster.query(1, 'select from pgquorum.conflict')).toEqual([]);
    // n2 adds rows that refer to a folder, while n1 deletes that folder without having received them.
    await cluster.edges.stop();
    await cluster.query(1, `insert into files (id, folder) values ('late', 'new f2')`);
    await cluster.query(1, `insert into notes (id, file) values ('late', 'late')`);
    await cluster.query(1, `insert into local values ('new f2')`);
    await cluster.query(0, `delete from folders where id = 'new f2'`);
    cluster.edges.start(0, 1, { lanes: 3, otherWithinMs: 3000 });
    cluster.edges.start(1, 0, { lanes: 3 });
    await agreed();
    const left = originPrivileges ? ['late'] : [];
    expect((await ids(cluster, 0, 'files')).filter((id) => id === 'late')).toEqual(left);
    expect(await cluster.query(0, `select file from notes where id = 'late'`)).toEqual([
      { file: originPrivileges ? 'late' : null },
    ]);
  },
);

test('a delete is not given up before the deletes that it waits for have tried to cascade', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['folders'], started: 'nodes' });
  await cluster.everywhere('alter table folders add parent text references folders on delete cascade');
  cluster.edges.start(0, 1, { otherWithinMs: 0 });
  await cluster.query(0, `insert into folders (id, parent) values ('a', null), ('b', 'a'), ('c', 'b')`);
  await cluster.edges.applied();
  await cluster.query(1, `insert into folders (id, parent) values ('late', 'c')`);
  await cluster.query(0, 'delete from folders');
  await cluster.edges.caughtUp();
  await eventually('nothing waits', async () => (await parked(cluster)) === 0);
  expect((await deadLetters(cluster)).map(({ key }) => key)).toEqual([]);
  expect(await ids(cluster, 1, 'folders')).toEqual([]);
});

test('after a long lag, a delete cascades before the other node gives up the rows that wait for it', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['folders', 'files'], started: 'nodes' });
  await cluster.everywhere('alter table files add folder text references folders on delete cascade');
  cluster.edges.start(0, 1);
  cluster.edges.start(2, 1);
  await cluster.query(0, `insert into folders (id) values ('f')`);
  await cluster.edges.applied();
  await cluster.edges.stop();
  const lastCommitOfThird = (time: string) =>
    cluster.query(1, `update pgquorum.progress set commit_time = ${time} where origin = $1`, [
      cluster.numbered[2]!.number,
    ]);
  await lastCommitOfThird(`now() - interval '1 hour'`);
  await cluster.query(1, `insert into files (id, folder) values ('late', 'f')`);
  await cluster.query(0, 'delete from folders');
  cluster.edges.start(0, 1, { otherWithinMs: 1000 });
  // The pause between two attempts doubles from 50 ms. So after 28 s, the next attempt would come only 25 s later.
  await eventually(
    'the delete has waited for long',
    async () => {
      const old = `select from pgquorum.parked where at < now() - interval '28 seconds'`;
      return (await cluster.query(1, old)).length > 0;
    },
    { ...longWait, everyMs: 500 },
  );
  await lastCommitOfThird('now()');
  await eventually('the delete has cascaded', async () => (await ids(cluster, 1, 'files')).length === 0, {
    withinMs: 20_000,
  });
});

/** A log that returns batches which were read before, and nothing else. */
const replay = (batches: readonly LogBatch[], origin: NodeNumber): ChangeLogReader => ({
  origin,
  async *read({ signal }) {
    yield* batches;
    await once(signal, 'abort');
  },
  confirm: () => undefined,
  positions: () => Promise.resolve({ first: 0n, end: 0n }),
  close: () => Promise.resolve(),
});

test('changes of a dropped collection do not pause a successor that has other columns', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using reading = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs select 'old' || i, '[1,2,3]' from generate_series(1, 5) i`);
  await reading.until('the old rows', ({ writes }) => writes.length === 5);
  await dropCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'docs' });
  await cluster.create('docs', { vectorType: 'halfvec' });
  await cluster.query(0, `insert into docs values ('new', '[1,2,3]')`);
  await reading.until('the new row', ({ writes }) => writes.length === 6);
  await reading.stop();
  cluster.edges.start(0, 1, {
    openReader: () => Promise.resolve(replay(reading.batches, cluster.numbered[0]!.number)),
  });
  await eventually('all of it was taken', async () => {
    const sql = 'select from pgquorum.progress having min(position) >= $1';
    return (await cluster.query(1, sql, [String(reading.position)])).length === 1;
  });
  expect(await pauses(cluster)).toEqual([]);
  expect(await parked(cluster)).toBe(0);
  expect(await ids(cluster, 1, 'docs')).toEqual(['new']);
});

test('changes of a collection that was dropped meanwhile stop nothing, and never reach its successor', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  const addresses = cluster.numbered.map((node) => node.address);
  await using reading = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs select 'old' || i, '[1,2,3]' from generate_series(1, 50) i`);
  await cluster.query(0, `delete from docs where id = 'old1'`);
  await cluster.query(
    0,
    `begin; insert into docs values ('both', '[1,2,3]'); insert into others values ('both', '[1,2,3]'); commit`,
  );
  await reading.until('all of it', ({ writes }) => writes.length === 53);
  await reading.stop();
  const late = { openReader: () => Promise.resolve(replay(reading.batches, cluster.numbered[0]!.number)) };
  await dropCollection({ nodes: addresses, name: 'docs' });
  // These changes were on their way when the collection was dropped.
  let edge = cluster.edges.start(0, 1, late);
  await eventually(
    'the other collection got its row',
    async () => (await ids(cluster, 1, 'others')).length === 1,
  );
  await eventually(
    'all of it was taken',
    async () =>
      (
        await cluster.query(1, 'select from pgquorum.progress having min(position) >= $1', [
          String(reading.position),
        ])
      ).length === 1,
  );
  expect(await pauses(cluster)).toEqual([]);
  expect(await parked(cluster)).toBe(0);
  await cluster.edges.stop();
  // Deliver the same old changes again, after a new collection with a different number of shards has taken the name.
  await cluster.create('docs', { shards: 2 });
  await cluster.query(1, `insert into docs values ('mine', '[1,2,3]')`);
  edge = cluster.edges.start(0, 1, late);
  await eventually('the batches were applied', () => edge.counts.skipped > 0);
  await cluster.edges.stop();
  expect(await ids(cluster, 1, 'docs')).toEqual(['mine']);
  expect(await cluster.query(1, 'select id from pgquorum.version_docs')).toEqual([{ id: 'mine' }]);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('new', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  await expectAlike(cluster, 'docs');
  expect(await ids(cluster, 0, 'docs')).toEqual(['mine', 'new']);
  expect(await pauses(cluster)).toEqual([]);
});
