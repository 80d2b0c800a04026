/** What a failover does about the commits that only the old writer has: docs/guides/failover.md. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { writerSettingOf } from '#core/writer/rules/terms.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { logsStopped, stopLog } from '../harness/faults/database.ts';
import { sqlPortEnv } from '../harness/sql-port.ts';
import { followAdvice, untilProblem } from '../health/health-fixture.ts';
import { isWhole } from '../leases/holders/cluster.ts';
import { appUrl, asApp, migrationRole, outcome } from '../schemas/application.ts';
import { appPortUrl, operate, startPortApplication } from '../schemas/port-application.ts';
import { dismissLate, moveTo, opened, patient, waitsFor } from './writer.ts';

let cluster: Cluster;

function withCluster(log: LogName): void {
  beforeAll(async () => {
    const env = {
      ...sqlPortEnv,
      ...patient,
      PGQUORUM_SQL_ROLES: migrationRole,
      PGQUORUM_LOST_WRITES_MAX: '0',
    };
    cluster = await startPortApplication({ log, env, replicators: 'each', children: undefined });
    await port(`create table notes (id int primary key, body text, email text unique);
      insert into notes (id, body) select generate_series(1, 5), 'old'`);
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());
}

/** Runs statements through the SQL port, on the node that is the writer now. */
async function port(sql: string): Promise<void> {
  await using session = await cluster.session(appPortUrl(cluster));
  await session.query(sql);
}

/** A session of the port on n1, whose gateway has died: its commits wait for nobody. */
async function orphan() {
  const { epoch } = await cluster.client().cluster.writer();
  return cluster.session(appUrl(cluster, 0), { options: `-c pgquorum.port=${epoch}` });
}

const stopLogs = () => Promise.all([1, 2].map((to) => stopLog(cluster.servers[0]!, cluster.servers[to]!)));

/** n1 commits these transactions, and fails before any other node has them. */
async function failAfter(...transactions: string[]): Promise<void> {
  await cluster.caughtUp();
  await using session = await orphan();
  await stopLogs();
  for (const sql of transactions) await session.query(sql);
  await cluster.servers[0]!.kill9();
}

async function bringBack(): Promise<void> {
  await cluster.servers[0]!.start();
  await isWhole(cluster);
  await cluster.ready();
  await cluster.caughtUp();
}

const bodyOn = async (place: number, id: number): Promise<string | undefined> =>
  (await asApp<{ body: string }>(cluster, place, `select body from notes where id = ${id}`))[0]?.body;
const api = () => cluster.client().cluster;
const openCuts = async () =>
  writerSettingOf(await cluster.topology()).cuts.filter(({ state }) => state !== 'closed');
const pgquorum = async (words: string): Promise<string> => {
  const { code, stdout, stderr } = await operate(cluster, `pgquorum ${words}`);
  expect(code === 0 ? '' : `${code}: ${stderr}`).toBe('');
  return stdout;
};
const removeLost = async (node: string): Promise<void> => {
  const { job } = await cluster.client().replication.removeReplica(node, { lost: true });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
};

describe('with the log wal', () => {
  withCluster('wal');

  test('if the server of the old writer answers, only a prepared transaction is late', async () => {
    await using open = await orphan();
    await using other = await orphan();
    await open.query(`begin; insert into notes values (10, 'open')`);
    await other.query(`begin; insert into notes values (11, 'prepared'); prepare transaction 'late'`);
    const resumes = await stopLogs();
    await other.query(`insert into notes values (12, 'drained')`);
    await cluster.replicators[0]!.stop();
    await eventually(
      'n1 is fenced',
      async () => (await cluster.query(0, 'select where pgquorum.read_fence() > 0')).length > 0,
    );
    for (const resume of resumes) resume();
    expect(await bodyOn(await opened(cluster, [1, 2]), 12)).toBe('drained');
    expect(await outcome(open.query('commit'))).toMatch(/^57P01/);
    await other.query(`commit prepared 'late'`);
    await cluster.replicators[0]!.start();
    await eventually('the cut is read', async () => (await openCuts())[0]?.state === 'read');
    const { items } = await api().lateTransactions();
    expect(items).toHaveLength(1);
    expect((await api().lateTransaction(items[0]!.id)).writes).toMatchObject([
      { key: '11', outcome: 'stayed' },
    ]);
    await dismissLate(cluster);
  });

  test('late transactions lose to the next writer, and are shown whole until they are dismissed', async () => {
    await moveTo(cluster, 0);
    // A node with a wrong clock has written this row.
    const ahead = `set pgquorum.consistency = 'all'; set pgquorum.apply = on;
      update pgquorum.version_notes set hlc = hlc + (3600000::bigint << 16), applied = true where id = 3`;
    await cluster.everywhere(ahead);
    await failAfter(
      `update notes set body = 'late' where id in (1, 2, 3); delete from notes where id = 4;
        insert into notes values (20, 'late')`,
      `update notes set body = 'later' where id = 3`,
      `insert into notes values (21, 'late', 'ann')`,
    );
    const next = await opened(cluster, [1, 2]);
    await port(`update notes set body = 'acknowledged' where id in (1, 3, 4)`);
    await port(`insert into notes values (22, 'acknowledged', 'ann')`);
    expect((await api().lateTransactions()).incomplete).toMatchObject([
      { reason: expect.stringMatching(/not yet read/) },
    ]);
    await bringBack();
    for (const place of cluster.places)
      expect(await Promise.all([1, 2, 3, 4].map((id) => bodyOn(place, id)))).toEqual([
        'acknowledged',
        'late',
        'acknowledged',
        'acknowledged',
      ]);

    const { items } = await eventually('the clash is found', async () => {
      const page = await api().lateTransactions();
      return page.items[2]?.clashes === 1 && page.incomplete.length === 0 && page;
    });
    expect(items.map(({ successor }) => successor)).toEqual(items.map(() => `n${next + 1}`));
    const shown = await Promise.all(items.map(({ id }) => api().lateTransaction(id)));
    expect(shown.map(({ writes }) => writes.map(({ key, outcome: is }) => `${key} ${is}`))).toEqual([
      ['1 lost', '2 stayed', '3 lost', '4 lost', '20 stayed'],
      ['3 lost'],
      ['21 waits'],
    ]);
    expect(shown[0]!.writes[1]!.values).toEqual({ id: 2, body: 'late', email: null });
    const { clash } = shown[2]!.writes[0]!;
    expect(clash).toMatchObject({ acknowledgedKey: '22' });
    // A rule for clashes keeps the first of these.
    expect((await cluster.client().clashes.get(clash!.id)).rows.map(({ key }) => key)).toEqual(['22', '21']);
    expect(await pgquorum('writer late')).toMatch(/n1 .* notes +2 stayed, 3 lost +0\n/);
    expect(await pgquorum(`writer late show ${items[2]!.id}`)).toMatch(
      /with the acknowledged row 22\n.*"ann"/,
    );
    const firstPage = await api().lateTransactions({ limit: 2 });
    expect((await api().lateTransactions({ cursor: firstPage.nextCursor! })).items).toEqual([items[2]]);
    expect((await api().health()).problems.map(({ code }) => code)).not.toContain('writes_lost');

    await cluster.client().clashes.resolve(clash!.id, { keep: '22' });
    expect(await pgquorum(`writer late dismiss ${items[1]!.id} --yes`)).toBe(
      'dismissed; 1 late transaction left\n',
    );
    await expect(api().lateTransaction(items[1]!.id)).rejects.toMatchObject({
      code: 'late_transaction_not_found',
    });
    await followAdvice(cluster.gateway, { code: 'late_transactions', node: 'n1' }, ({ call }) =>
      call(/dismiss/),
    );
    await eventually('the cut is closed', async () => (await openCuts()).length === 0);
    await eventually(
      'the records are deleted',
      async () => (await cluster.everywhere('table pgquorum.late_change')).flat().length === 0,
    );
  });

  test('a late row that is set aside holds up no later failover, and the records say what they lack', async () => {
    await moveTo(cluster, 0);
    await port('create table files (id int primary key, about jsonb, content text)');
    await failAfter(
      `insert into notes values (23, 'late', 'bob')`,
      `insert into files values (1, '{"size": 12345678901234567890}', repeat('x', 100000))`,
    );
    const second = await opened(cluster, [1, 2]);
    await port(`insert into notes values (24, 'acknowledged', 'bob')`);
    await port('drop table files; create table files (id int primary key)');
    await bringBack();
    await eventually('the cut is read', async () => (await openCuts())[0]?.state === 'read');
    const { items } = await api().lateTransactions();
    expect((await api().lateTransaction(items[1]!.id)).writes).toMatchObject([
      { values: { about: '{"size": 12345678901234567890}' }, omitted: ['content'], outcome: 'dropped' },
    ]);

    await cluster.servers[second]!.kill9();
    await opened(cluster, [3 - second]);
    await cluster.servers[second]!.start();
    await cluster.ready();
    await port(`delete from notes where id = 24; drop table files`);
    await cluster.caughtUp();
    await dismissLate(cluster);
  });

  test('if the log of the old writer is gone, health says that its late transactions are unknown', async () => {
    await moveTo(cluster, 0);
    await failAfter(`update notes set body = 'unknown' where id = 5`);
    await opened(cluster, [1, 2]);
    await port(`update notes set body = 'acknowledged' where id = 5`);
    for (const place of [1, 2]) await cluster.replicators[place]!.stop();
    await cluster.servers[0]!.start();
    await cluster.query(
      0,
      'select pg_drop_replication_slot(slot_name) from pg_replication_slots where not active',
    );
    for (const place of [1, 2]) await cluster.replicators[place]!.start();
    await followAdvice(cluster.gateway, { code: 'late_transactions_unknown' }, ({ call }) => call(/dismiss/));
    await cluster.ready();
    await dismissLate(cluster);
    expect(await Promise.all(cluster.places.map((place) => bodyOn(place, 5)))).toEqual(
      cluster.places.map(() => 'acknowledged'),
    );
  });

  test('the schema role follows a move, and a failover opens the nodes that a migration had closed', async () => {
    await moveTo(cluster, 1);
    await port('alter table notes add spare int');
    await moveTo(cluster, 0);
    expect((await cluster.client().replication.schemaChanges()).node).toBe('n1');
    await using migration = await cluster.session(appPortUrl(cluster));
    await migration.query('begin; alter table notes drop spare');
    await cluster.servers[0]!.kill9();
    await opened(cluster, [1, 2]);
    await port(`insert into notes (id, spare) values (30, 1)`);
    await port('create table tags (id serial primary key); insert into tags default values');
    for (const place of [1, 2]) await asApp(cluster, place, `insert into notes (id) values (${30 + place})`);
    await bringBack();
    expect(await asApp(cluster, 0, 'select from tags')).toHaveLength(1);
    await dismissLate(cluster);
  });

  test('a writer that waits refuses sessions, and opens with all commits when the old one is back', async () => {
    await moveTo(cluster, 0);
    await cluster.create('leased', { writes: 'leased', shards: 1 });
    expect(await pgquorum('writer failover wait')).toMatch(/failover: wait/);
    await failAfter(`insert into notes values (40, 'in time')`);
    await waitsFor(cluster, /the last writer n1 does not answer/);
    const { next } = await untilProblem(cluster.gateway, { code: 'no_writer' });
    expect(next).toMatch(/bring back node n1.*nodes remove n1 --lost.*writer failover move/);
    await expect(api().moveWriter({ to: 'n3' })).rejects.toThrow(/failover is set to wait/);
    expect(await outcome(port('select'))).toBe('57P03 there is no writer until node n1 is back');
    for (const place of [1, 2]) {
      await asApp(cluster, place, `insert into notes (id) values (${40 + place})`);
      await expect(cluster.query(place, `insert into leased (id) values ('a')`)).rejects.toMatchObject({
        code: 'PQ022',
      });
    }
    await cluster.client().vectors.delete('notes', '41');
    await bringBack();
    expect(await bodyOn(await opened(cluster, cluster.places), 40)).toBe('in time');
    expect(await openCuts()).toEqual([]);
  });

  test('the wait also ends when the old writer has been removed as lost', async () => {
    await moveTo(cluster, 0);
    await failAfter(`insert into notes values (50, 'lost')`);
    await waitsFor(cluster, /the last writer n1 does not answer/);
    await removeLost('n1');
    await opened(cluster, [1, 2]);
    await port(`insert into notes values (50, 'again')`);
    expect((await api().lateTransactions()).incomplete).toEqual([]);
  });
});

describe.each(await changeLogs(['kafka']))('with the log %s, and a replicator that stops', (log) => {
  withCluster(log);

  test('the next writer copies the last rows and schema changes from the server of the old one', async () => {
    await using session = await orphan();
    await using locker = await cluster.session(0);
    // The lock keeps the other nodes from fencing n1 until it has committed.
    await locker.query('begin; lock pgquorum.writer_note in row exclusive mode');
    const { epoch } = await api().writer();
    await cluster.replicators[0]!.stop();
    await cluster.query(
      0,
      `select setval('pgquorum.writer_open', $1), setval('pgquorum.writer_until', 4e12::bigint)`,
      [epoch],
    );
    await session.query(`alter table notes add size int; insert into notes (id, size) values (10, 7)`);
    await locker.query('commit');
    const next = await opened(cluster, [1, 2]);
    expect(await asApp(cluster, next, 'select size from notes where id = 10')).toEqual([{ size: 7 }]);
    await port(`insert into notes (id, size) values (11, 8)`);
    await cluster.replicators[0]!.start();
    await cluster.healthy(longWait);
  });

  test('a node with a late schema change is closed, and is removed as lost although it answers', async () => {
    await moveTo(cluster, 0);
    await cluster.caughtUp();
    await using session = await orphan();
    await logsStopped({ server: cluster.servers[0]! });
    await session.query(`create table ghost (id int primary key); insert into notes values (20, 'ghost')`);
    await cluster.servers[0]!.kill9();
    await opened(cluster, [1, 2]);
    await port('create table tags (id int primary key); insert into tags values (1)');
    await cluster.servers[0]!.start();
    await eventually('n1 is closed', async () =>
      (await outcome(asApp(cluster, 0, `update notes set body = body where id = 1`))).startsWith('PQ013'),
    );
    await port('alter table tags add name text; insert into tags values (2)');
    await followAdvice(cluster.gateway, { code: 'late_schema_change', node: 'n1' }, async ({ says }) => {
      says(/the writes that only n1 has will be lost/);
      await removeLost(says(/nodes remove (\w+) --lost/));
    });
    for (const place of [1, 2])
      expect(
        await asApp(cluster, place, `select to_regclass('ghost') as ghost, count(*)::int from tags`),
      ).toEqual([{ ghost: null, count: 2 }]);
    expect((await cluster.client().collections.list()).map(({ name }) => name)).toEqual(['notes', 'tags']);
  });
});
