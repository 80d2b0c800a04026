/** A replication origin or a changed publication can hide writes from a slot. Its stream must notice that. */
import { expect, test } from '@jest/globals';
import { setTimeout as delay } from 'node:timers/promises';
import { publicationCheckMs, reconcilePublication } from '#core/changelog/wal/publication.pg.ts';
import { unversionedWritesSql } from '#core/tables/unversioned-writes.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';
import { codeOf, problem } from './stream-problems.ts';

test('writes under a foreign replication origin are sent; if the slot may have skipped some, it says so', async () => {
  await using cluster = await startCluster({
    count: 2,
    servers: true,
    collections: ['docs'],
    started: 'nodes',
  });
  const before = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await before.until('the write without a mark', ({ writes }) => writes.length === 1);
  await cluster.asSuper(0, `select pg_replication_origin_create('theirs')`);
  expect(codeOf(await eventually('the mark is noticed', () => before.failure))).toBe('position_lost');
  await using after = await SlotReading.start(cluster);
  await cluster.asSuper(
    0,
    `select pg_replication_origin_session_setup('theirs'); insert into docs values ('b', '[1,2,3]')`,
  );
  await after.until('the write under the mark', ({ writes }) => writes.some(({ key }) => key[0] === 'b'));
});

test.each([
  ['always', 'position_lost'],
  ['', 'not_ready'],
])('a new subscription to a table with "enable %s trigger" ends the stream with %s', async (when, code) => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const table = 'create table fed (id int primary key) partition by hash (id)';
  await cluster.asSuper(
    1,
    `${table}; create publication feeding for table fed with (publish_via_partition_root)`,
  );
  await cluster.asSuper(
    0,
    `${table}; create table fed_0 partition of fed for values with (modulus 1, remainder 0);
    create trigger own before update on fed_0 for each row execute function suppress_redundant_updates_trigger();
    alter table fed_0 enable ${when} trigger own`,
  );
  await using reading = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await reading.until('the stream runs', ({ writes }) => writes.length === 1);
  await cluster.asSuper(
    0,
    `create subscription feeding connection '${cluster.nodes[1]!.superUrl}' publication feeding
      with (create_slot = false, slot_name = none, enabled = false, copy_data = false)`,
  );
  try {
    expect(codeOf(await eventually('the origin is noticed', () => reading.failure))).toBe(code);
  } finally {
    await cluster.asSuper(0, 'drop subscription feeding');
  }
});

test.each([18, 16] as const)(
  'a publication that was dropped and remade on Postgres %i is position_lost: what was written meanwhile was skipped',
  async (major) => {
    await using cluster = await startCluster({ count: 2, major, collections: ['docs'], started: 'nodes' });
    cluster.edges.start(0, 1);
    await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
    await cluster.edges.caughtUp();
    // The publication is dropped and created again while the stream runs. The loss must be noticed without a restart.
    await cluster.query(0, 'drop publication pgquorum');
    await cluster.query(0, `insert into docs values ('lost', '[1,2,3]')`);
    await cluster.query(
      0,
      `create publication pgquorum for table pgquorum.heartbeat, pgquorum.conflict, pgquorum.gap, docs,
        pgquorum.version_docs with (publish = 'insert, update')`,
    );
    await cluster.query(0, `insert into docs values ('later', '[1,2,3]')`);
    // Postgres 16 first ends the stream with an error. Postgres 18 continues.
    await eventually('the loss is shown', async () => {
      await cluster.query(0, 'update pgquorum.heartbeat set at = clock_timestamp()');
      return (await problem(cluster))?.startsWith('position_lost');
    });
    await cluster.edges.stop();
    cluster.edges.start(0, 1);
    await eventually('it is shown after a restart too', async () =>
      (await problem(cluster))?.includes('was created for an earlier publication'),
    );
  },
);

test('changes pass while the check of the publication waits for its answer, which then ends the stream', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using reading = await SlotReading.start(cluster);
  let written = 0;
  const passes = async (): Promise<void> => {
    await cluster.query(0, `insert into docs values ($1, '[1,2,3]')`, [`k${++written}`]);
    await reading.until('the write is read', ({ writes }) => writes.length === written);
  };
  await passes();
  const [checker] = await cluster.query<{ pid: number }>(
    0,
    `select pid from pg_stat_activity where application_name like '% re-read' and datname = current_database()`,
  );
  process.kill(checker!.pid, 'SIGSTOP');
  try {
    await delay(publicationCheckMs);
    await passes();
    await passes();
    await cluster.query(0, 'alter publication pgquorum drop table pgquorum.conflict');
  } finally {
    process.kill(checker!.pid, 'SIGCONT');
  }
  expect(codeOf(await eventually('the stream ends', () => reading.failure))).toBe('position_lost');
});

test('a row whose version was not published is not reported as written with disabled triggers', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'other'], started: 'nodes' });
  const unpublish = () => cluster.query(0, 'alter publication pgquorum drop table pgquorum.version_docs');
  const publish = async () => reconcilePublication(await cluster.session(0));
  const reportedAfter = async (id: string) => {
    await cluster.query(0, 'insert into other (id) values ($1)', [id]);
    await reading.until('the log is read', ({ writes }) => writes.some(({ key }) => key[0] === id));
    const [row] = await cluster.query<{ names: string[] }>(0, `select ${unversionedWritesSql} as names`);
    return row!.names;
  };

  await unpublish();
  await cluster.query(0, `insert into docs (id) values ('read after the repair')`);
  await publish();
  await using reading = await SlotReading.start(cluster);
  expect(await reportedAfter('first')).toEqual([]);

  await unpublish();
  await cluster.query(0, `insert into docs (id) values ('read before the repair')`);
  expect(await reportedAfter('second')).toEqual([]);

  await publish();
  await cluster.asSuper(0, `alter table docs disable trigger all; insert into docs (id) values ('loaded')`);
  expect(await reportedAfter('third')).toEqual(['docs']);
});

test('a publication that is made again between a row and its version causes no such report', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  // This trigger runs before the one that writes the version.
  await cluster.asSuper(
    0,
    `create function wait() returns trigger language plpgsql
      as 'begin perform pg_advisory_xact_lock(7); return null; end';
    create trigger a_wait after insert on docs for each row execute function wait()`,
  );
  await using reading = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs (id) values ('a')`);
  await reading.until('the stream runs', ({ writes }) => writes.length === 1);
  const administrator = await cluster.session(0);
  await administrator.query('begin; select pg_advisory_xact_lock(7)');
  const writing = cluster.query(0, `insert into docs (id) values ('b')`);
  const waitingSql = `select from pg_stat_activity where wait_event = 'advisory' and datname = current_database()`;
  await eventually('the row is written', async () => (await cluster.query(0, waitingSql)).length === 1);
  await administrator.query(
    'drop publication pgquorum; create publication pgquorum for table pgquorum.heartbeat; commit',
  );
  await writing;
  await eventually('the stream ends', async () => {
    await cluster.query(0, 'update pgquorum.heartbeat set at = clock_timestamp()');
    return reading.failure;
  });
  expect(await cluster.query(0, `select ${unversionedWritesSql} as names`)).toEqual([{ names: [] }]);
});
