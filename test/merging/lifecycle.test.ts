/** Counters and merged columns with migrations, Kafka, the change stream, joins, shards, backups and restored nodes. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Change } from '../../libs/client/index.ts';
import { pgBin } from '../features/backup/taking.ts';
import { jsonOfCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { baseBackup, copyFolder, identityOf } from '../identity/copies.ts';
import { appUrl, asApp, quietly, startApplication } from '../schemas/application.ts';
import { attachTable, concurrently, openConflicts, convergedRows } from './tables.ts';

const logs = await changeLogs(['kafka']);
const add = (amount: number, where = 'id = 1'): string =>
  `update account set balance = balance + ${amount} where ${where}`;
const account = {
  columns: 'id int primary key, balance bigint not null default 0, name text, city text',
  rows: 'values (1, 100), (2, 100)',
  conflicts: { counters: ['balance'], merge: 'columns' as const },
};

/** Makes the writers of all nodes begin at the same moment, so that few writes cause many merges. */
const untilTick = 'select pg_sleep(0.25 - extract(epoch from clock_timestamp()) % 0.25)';

/** Keeps adding 1 on each node. Returns a function that stops this and returns the number of committed additions. */
function keepAdding(cluster: Cluster, urls = cluster.members.map(({ url }) => url)): () => Promise<number> {
  let count = 0;
  let isOver = false;
  const writers = urls.map(async (url) => {
    await using session = await cluster.session(url);
    while (!isOver)
      await session.query(`${untilTick}; ${add(1)}; select pg_sleep(0.02)`).then(
        () => (count += 1),
        (cause: { code?: string }) => expect(cause.code).toBe('40001'),
      );
  });
  return async () => {
    isOver = true;
    await Promise.all(writers);
    return count;
  };
}

const hasMerged = async (cluster: Cluster): Promise<unknown> => {
  const sql = `select from pgquorum.version_account where id = 1 and crdt -> 'columns' ? 'merged'`;
  return eventually('a merge happens', async () => (await cluster.everywhere(sql)).flat().length > 0);
};

describe.each(logs)('through %s', (log) => {
  const target = mkdtempSync(join(tmpdir(), 'pgquorum-backups-'));
  let cluster: Cluster;
  const migrate = (sql: string) => quietly(cluster, () => asApp(cluster, 0, sql));
  const cli = (...args: string[]) => jsonOfCli(args, { env: { PGQUORUM_URL: cluster.gateways[0]!.url } });
  const rules = async () => (await cluster.client().collections.get('account')).definition.conflicts;
  beforeAll(async () => {
    cluster = await startApplication({
      log,
      env: { PGQUORUM_BACKUP_TARGET: target, PGQUORUM_PG_BIN: pgBin },
    });
    await asApp(cluster, 0, `create table account (${account.columns}); insert into account ${account.rows}`);
    await eventually(
      'the table is everywhere',
      async () => (await convergedRows(cluster, 'account')).length === 2,
    );
  });
  afterAll(async () => {
    await cluster?.[Symbol.asyncDispose]();
    rmSync(target, { recursive: true });
  });

  test('a migration declares them, and the first writes after it merge', async () => {
    const declare = `select pgquorum.set_merge('account', counters => '{balance}', merge => 'columns')`;
    await expect(migrate(declare.replace('balance', 'name'))).rejects.toThrow('name cannot be a counter');
    await expect(migrate(`select pgquorum.set_merge('account', together => '["name"]')`)).rejects.toThrow(
      'be like',
    );
    await asApp(cluster, 1, declare);
    await eventually(
      'all nodes are open',
      async () => (await cluster.everywhere('table pgquorum.quiesce')).flat().length === 0,
    );
    await concurrently(
      cluster,
      `${add(1)}; update account set name = 'a'`,
      add(2),
      `update account set city = 'b'`,
    );
    expect(await convergedRows(cluster, 'account')).toEqual(['(1,103,a,b)', '(2,100,a,b)']);
    await eventually('the API has the rules', async () => (await rules()).merge === 'columns');
    for (const breaking of [
      'add check (balance > 0)',
      'rename balance to other',
      'alter balance drop not null',
    ])
      await expect(migrate(`alter table account ${breaking}`)).rejects.toMatchObject({ code: 'PQ065' });
  });

  test('no increment is lost while migrations add, rename and drop columns', async () => {
    const stop = keepAdding(
      cluster,
      cluster.places.map((place) => appUrl(cluster, place)),
    );
    await hasMerged(cluster);
    await asApp(cluster, 0, 'alter table account add note text');
    await migrate(
      'alter table account rename note to remark; alter table account alter balance type numeric(20, 0)',
    );
    await hasMerged(cluster);
    await migrate('alter table account drop remark');
    const added = await stop();
    expect(await convergedRows(cluster, 'account', 'id, balance')).toEqual([`(1,${103 + added})`, '(2,100)']);
    expect(await openConflicts(cluster, 'account')).toEqual([]);
  });

  test('the change stream has the merged row, with a greater version than its parts', async () => {
    let from: string | undefined;
    const options = { until: 'now', onPosition: (position: string) => void (from = position) } as const;
    const read = async (): Promise<Change[]> => {
      const changes = [];
      for await (const change of cluster.client().changes('account', { ...options, from }))
        changes.push(change);
      return changes;
    };
    await read();
    await concurrently(
      cluster,
      add(1, 'id = 2'),
      add(2, 'id = 2'),
      `update account set name = 'c' where id = 2`,
    );
    await convergedRows(cluster, 'account');
    const writes = (await read()).filter(({ op }) => op === 'upsert');
    const hlcOf = ({ version }: Change): bigint => BigInt((version as { hlc: string }).hlc);
    const last = writes.reduce((a, b) => (hlcOf(a) < hlcOf(b) ? b : a));
    expect(last).toMatchObject({ row: { balance: 103, name: 'c' } });
    expect(last).not.toHaveProperty('crdt');
  });

  test('a sum that does not fit waits as a dead letter until a migration widens the column', async () => {
    await concurrently(cluster, add(6e19, 'id = 2'), add(6e19, 'id = 2'));
    await eventually('all nodes have a dead letter', async () =>
      (await cluster.everywhere('select from pgquorum.dead_letter')).every(({ length }) => length > 0),
    );
    await migrate('alter table account alter balance type numeric(30, 0)');
    for (const { id } of (await cluster.client().deadLetters.list()).items)
      await cluster.insist('POST', `/v1/dead-letters/${id}/replay`);
    expect(await convergedRows(cluster, 'account', 'id, balance')).toContain('(2,120000000000000000103)');
  });

  test('the command line changes the rules, and a detach waits for the merges', async () => {
    await cli('collections', 'change', 'account', '--together', 'name,city');
    expect(await rules()).toMatchObject({ counters: ['balance'], together: [['name', 'city']] });
    await cli('collections', 'change', 'account', '--merge-columns', 'off');
    expect(await rules()).toEqual({ strategy: 'lww', counters: ['balance'] });
    await cluster.query(0, 'update account set balance = 0');
    await convergedRows(cluster, 'account');
    const stop = keepAdding(cluster);
    await hasMerged(cluster);
    const added = await stop();
    await cluster.client().collections.detach('account', {});
    const balances = await cluster.everywhere('select balance::int from account where id = 1');
    expect(balances).toEqual(cluster.places.map(() => [{ balance: added }]));
  });
});

describe('on servers of their own', () => {
  const target = mkdtempSync(join(tmpdir(), 'pgquorum-backups-'));
  let cluster: Cluster;
  beforeAll(async () => {
    const env = {
      PGQUORUM_BACKUP_TARGET: target,
      PGQUORUM_PG_BIN: pgBin,
      PGQUORUM_ARCHIVE_INTERVAL_MS: '200',
    };
    cluster = await startCluster({ servers: true, replicators: 'each', regions: true, env });
    await attachTable(cluster, 'account', account);
  });
  afterAll(async () => {
    await cluster?.[Symbol.asyncDispose]();
    rmSync(target, { recursive: true });
  });

  test('a restore to a moment merges what the nodes had not merged yet', async () => {
    const api = cluster.client();
    const archivedPast = (ms: number) =>
      eventually(
        'it is archived',
        async () => Date.parse((await api.cluster.health()).archive!.reachedAt) > ms,
        { ...longWait, everyMs: 250 },
      );
    // No node holds all shards of this collection, so a restore must use the dumps of all nodes.
    await api.collections.put('spread', { dimension: 1, replicationFactor: 2, shards: 4 });
    await api.backups.setSchedule({ everyMs: 3_600_000, keep: { count: 2 }, verify: 'off' });
    await cluster.query(0, 'insert into account values (3)');
    await convergedRows(cluster, 'account');
    await archivedPast(0);
    for (const region of ['n1', 'n2']) cluster.regions.cutOff(region);
    await concurrently(
      cluster,
      `${add(1)}; update account set name = 'a'; delete from account where id = 3`,
      // This is the greatest version of row 3, but it changes nothing, so the delete wins.
      `${add(2)}; update account set name = name`,
      `${add(4)}; update account set city = 'b' where id < 3`,
    );
    const apart = await cluster.everywhere('select balance::int from account where id = 1');
    expect(apart).toEqual([101, 102, 104].map((balance) => [{ balance }]));
    const to = new Date(Date.now() + 1);
    await cluster.query(0, 'select pg_sleep(0.01)');
    cluster.regions.reconnect();
    await concurrently(cluster, add(1000), add(1000));
    await convergedRows(cluster, 'account');
    await archivedPast(Date.now());
    const { job } = await api.backups.restore({ to: { time: to.toISOString() } });
    expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
    expect(await convergedRows(cluster, 'account')).toEqual(['(1,107,a,b)', '(2,100,a,b)']);
    await api.backups.deleteSchedule();
  });

  test('a restored node keeps what it counts before it is confirmed, and what only the others have', async () => {
    const server = cluster.servers[2]!;
    const backup = `${server.dataDir}-backup`;
    const { spare } = await identityOf(server);
    await cluster.query(0, 'update account set balance = 0');
    await convergedRows(cluster, 'account');
    await cluster.query(2, add(5, 'true'));
    // Without its replicator the node sends no nonce. So only the WAL positions show that it has lost writes.
    await cluster.replicators[2]!.stop();
    await baseBackup(server, backup, []);
    await cluster.query(2, `${add(40, 'true')}; update account set name = 'lost here'`);
    // Gives the lost writes higher write counters than the node will assign after the restore.
    await cluster.query(
      2,
      `select pgquorum.advance_dot(last_value + 1000) from pgquorum.dot; ${add(-1, 'true')}; ${add(1, 'true')}`,
    );
    await eventually('the others have these writes', async () => {
      const versions = await cluster.everywhere(
        'select origin, counter from pgquorum.version_account order by id',
      );
      return new Set(versions.map((nodeVersions) => JSON.stringify(nodeVersions))).size === 1;
    });
    await server.stop();
    await copyFolder(backup, server.dataDir);
    await server.start();
    // Before its first write to a collection, the node has more WAL than it has lost.
    await cluster.query(2, `select pg_logical_emit_message(false, 'filler', repeat('x', 2000000))`);
    await cluster.query(
      2,
      `${add(100, 'true')}; ${add(200)}; update account set city = 'unconfirmed' where id = 1`,
    );
    await cluster.query(2, `insert into account values (3, 7); ${add(1, 'id = 3')}`);
    await cluster.query(0, `insert into account values (3, 7); ${add(2, 'id = 3')}`);
    await cluster.replicators[2]!.start();
    await eventually('it has its spare number', async () => (await identityOf(server)).number === spare);
    await cluster.ready();
    expect(await convergedRows(cluster, 'account')).toEqual([
      '(1,345,"lost here",unconfirmed)',
      '(2,145,"lost here",b)',
      '(3,10,,)',
    ]);
    await cluster.query(2, `call pgquorum.await_replicas('all', 120000)`);
  });
});

test('three nodes join under load, and on six nodes every increment counts', async () => {
  await using cluster = await startCluster({ spare: 3 });
  await attachTable(cluster, 'account', account);
  for (const place of [3, 4, 5]) await cluster.query(place, `create table account (${account.columns})`);
  const stop = keepAdding(cluster);
  await hasMerged(cluster);
  const { job } = await cluster
    .client()
    .replication.resize({ add: [3, 4, 5].map((place) => cluster.address(place)) });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  const added = await stop();
  cluster.places = [0, 1, 2, 3, 4, 5];
  await cluster.ready();
  await concurrently(cluster, ...cluster.places.map((place) => add(1000 * 2 ** place)));
  await cluster.query(5, `call pgquorum.await_replicas('all', 120000)`);
  expect(await convergedRows(cluster, 'account', 'id, balance')).toEqual([
    `(1,${63_100 + added})`,
    '(2,100)',
  ]);
});
