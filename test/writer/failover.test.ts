/** The writer fails. Anti-entropy is off, so only the writers can bring a commit to a node that has missed it. */
import { randomBytes } from 'node:crypto';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { readTopology } from '#core/topology/control/tables.pg.ts';
import { readPositions } from '#core/writer/failover/positions.pg.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { readOn } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import { stopLog } from '../harness/faults/database.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { copyFolder } from '../identity/copies.ts';
import { isWhole } from '../leases/holders/cluster.ts';
import { commit, has, isOpen, moveTo, opened, patient, prefer, waitsFor } from './writer.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';

let cluster: Cluster;

function withCluster(options: ClusterOptions): void {
  beforeAll(async () => {
    cluster = await startCluster({ servers: true, env: patient, ...options });
    await cluster.ready();
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());
}

const cutLog = (from: number, to: number) => stopLog(cluster.servers[from]!, cluster.servers[to]!);
const kill = (place: number) => cluster.servers[place]!.kill9();
async function bringBack(...places: number[]): Promise<void> {
  await Promise.all(places.map((place) => cluster.servers[place]!.start()));
  await isWhole(cluster);
  await cluster.ready();
  await cluster.caughtUp();
}
const refuse = (place: number, id: string) =>
  cluster.query(place, `alter table docs add constraint no_${id} check (id <> '${id}')`);
async function replayDeadLetters(): Promise<void> {
  for (const { id } of (await cluster.call<{ items: { id: string }[] }>('GET', '/v1/dead-letters')).items)
    await cluster.insist('POST', `/v1/dead-letters/${id}/replay`);
}

/** Leaves a clash in which n2 and n3 have one row, and n4 and n5 have the other. */
async function clash(): Promise<void> {
  await cluster.everywhere('create table users (id int primary key, email text unique)');
  const { collections, jobs } = cluster.client();
  await jobs.wait(
    await collections.attach('users', { table: 'public.users', allow: { uniqueConstraints: true } }),
  );
  await using stack = new AsyncDisposableStack();
  const sessions = [];
  for (const [place, id] of [
    [1, 1],
    [2, 1],
    [3, 2],
    [4, 2],
  ] as const) {
    sessions.push(stack.use(await cluster.session(place)));
    await sessions.at(-1)!.query(`begin; insert into users values (${id}, 'ann')`);
  }
  for (const session of sessions) await session.query('commit');
  for (const session of sessions) await session.query(`call pgquorum.await_replicas('all', 120000)`);
}

/**
 * n1 commits an update that leaves out a large value. n2 and n3 park it, because they have another version of the
 * row, and n1 does not give them its own until the result is disposed.
 */
async function parkWithoutValues(id: string): Promise<AsyncDisposable> {
  const places = [1, 2];
  const large = JSON.stringify({ large: randomBytes(6000).toString('base64') });
  await cluster.query(0, `insert into docs (id, metadata) values ('${id}', '${large}')`);
  for (const place of places) await eventually('the row arrives', () => has(cluster, place, id));
  const resumes = await Promise.all(places.map((place) => cutLog(0, place)));
  await cluster.query(0, `update docs set embedding = '[1,1,1]' where id = '${id}'`);
  const session = await cluster.session(0);
  await session.query('begin; lock table pgquorum.version_docs');
  await cluster.query(1, `update docs set metadata = '{}' where id = '${id}'`);
  const finds = (place: number, sql: string) => async () => (await cluster.query(place, sql)).length > 0;
  for (const place of places)
    await eventually(
      'the rival arrives',
      finds(place, `select from docs where id = '${id}' and metadata = '{}'`),
    );
  for (const resume of resumes) resume();
  for (const place of places)
    await eventually('the update is parked', finds(place, 'select from pgquorum.parked where lacks_row'));
  return session;
}

describe('on three nodes', () => {
  withCluster({ collections: { docs: {}, orders: { writes: 'leased', shards: 8 } } });

  test('the furthest node takes over without a merge, the other one catches up, and the writer stays', async () => {
    await prefer(cluster, 'n1', 'n2', 'n3');
    await moveTo(cluster, 0);
    await cutLog(0, 1);
    await commit(cluster, 0, 'furthest');
    // A comparison would wait for this lock.
    await using session = await cluster.session(1);
    await session.query('begin; lock table pgquorum.version_docs');
    await kill(0);
    expect(await opened(cluster, [1, 2])).toBe(2);
    await session.query('commit');
    await eventually('n2 has the commit', () => has(cluster, 1, 'furthest'));
    await eventually('one statement writes all shards of the leased collection', () =>
      cluster.query(2, `insert into orders (id) select 'k' || generate_series(1, 100)`),
    );
    await bringBack(0);
    await cluster.healthy();
    const sql = `select from pgquorum.lease where holder = 'n3' and resource = 'pgquorum:writer'
      and details -> 'waiting' = '[]'`;
    await eventually('no node asks for the lease', async () => (await cluster.query(0, sql)).length > 0);
    expect([await isOpen(cluster, 0), await isOpen(cluster, 2)]).toEqual([false, true]);
  });

  test('the copy of the last writes begins again with a node that returns, whose log keeps them whole', async () => {
    await moveTo(cluster, 0);
    await cutLog(0, 1);
    await commit(cluster, 0, 'returns');
    // A comparison waits half a minute for this log.
    const resume = await cutLog(2, 1);
    const { replicator } = cluster;
    const before = replicator.log.length;
    const merges = (nodes: string[]) => () => replicator.log.includes(JSON.stringify(nodes), before);
    await kill(0);
    await eventually('n3 merges without n1', merges(['n3', 'n2']));
    await cluster.servers[0]!.start();
    await eventually('n3 merges with n1', merges(['n3', 'n1', 'n2']));
    resume();
    await bringBack();
  });

  test('a leased collection opens with a row that is in no log position, and does not delay other tables', async () => {
    await moveTo(cluster, 0);
    await cutLog(0, 2);
    await commit(cluster, 0, 'ahead');
    await cutLog(0, 1);
    // So only n3 takes the row from the gateway.
    await cluster.query(1, `alter table orders add constraint refuses check (id <> 'delivered')`);
    const vectors = [{ id: 'delivered', embedding: [1, 2, 3] }];
    await cluster.insist('POST', '/v1/collections/orders/vectors?timeoutMs=60000', { vectors });
    await using session = await cluster.session(2);
    await session.query('begin; lock table pgquorum.version_orders');
    await kill(0);
    expect(await opened(cluster, [1, 2])).toBe(1);
    const write = () => cluster.query(1, `insert into orders (id) values ('next')`);
    await expect(write()).rejects.toMatchObject({ code: 'PQ022' });
    await cluster.query(1, 'alter table orders drop constraint refuses');
    await session.query('commit');
    await eventually('the collection is open', write);
    expect(await has(cluster, 1, 'delivered', 'orders')).toBe(true);
    await bringBack(0);
  });

  test('a node that has parked a commit does not open, although it is preferred and furthest', async () => {
    await moveTo(cluster, 0);
    await commit(cluster, 0, 'parked');
    await cluster.caughtUp();
    await using session = await cluster.session(1);
    await session.query(`begin; select from docs where id = 'parked' for update`);
    await cluster.query(0, `delete from docs where id = 'parked'`);
    await cluster.caughtUp();
    await cutLog(0, 2);
    await commit(cluster, 0, 'beyond');
    await kill(0);
    await waitsFor(cluster, /n2 has a parked change/, () => isOpen(cluster, 2));
    expect(await isOpen(cluster, 1)).toBe(false);
    await session.query('commit');
    const writer = await opened(cluster, [1, 2]);
    expect([await has(cluster, writer, 'parked'), await has(cluster, writer, 'beyond')]).toEqual([
      false,
      true,
    ]);
    await bringBack(0);
  });

  test('a parked change whose values only the failed writer has keeps no node closed', async () => {
    await moveTo(cluster, 0);
    await commit(cluster, 0, 'confirmed');
    await using _ = await parkWithoutValues('lacking');
    // After a kill, the sessions end one by one. A request for the row might outlive the lock, and succeed.
    await cluster.servers[0]!.stop('immediate');
    const writer = await opened(cluster, [1, 2]);
    expect(await has(cluster, writer, 'confirmed')).toBe(true);
    await commit(cluster, writer, 'onwards');
    await bringBack(0);
    await cluster.converged('docs');
  });

  test('such a change does not hide later commits if the log has only repeated it', async () => {
    const sql = `select (pg_current_wal_insert_lsn() - '0/0')::float8 as position`;
    const [before] = await cluster.query<{ position: number }>(0, sql);
    await commit(cluster, 0, 'later');
    await cluster.query(0, `call pgquorum.await_replicas('all', 120000)`);
    await using _ = await parkWithoutValues('repeated');
    // Kafka may deliver an old change again, with its old position.
    await cluster.query(1, 'update pgquorum.parked set position = 1');
    const { origins } = await readOn(cluster.nodes[1]!, async (client) =>
      readPositions(client, await readTopology(client)),
    );
    expect(origins['n1']!.confirmedAtMost).toBeGreaterThan(before!.position);
  });

  test('a move brings the successor the rows of a failed node, and waits only for newly refused ones', async () => {
    await moveTo(cluster, 2);
    await refuse(1, 'old');
    await refuse(1, 'third');
    await commit(cluster, 0, 'old');
    await cluster.caughtUp();
    await cutLog(0, 1);
    await commit(cluster, 0, 'third');
    await kill(0);
    const mend = async (): Promise<void> => {
      const reason = /n2 refuses row third of docs with SQLSTATE 23514.* on n3$/;
      await eventually('the move says why it waits', async () =>
        reason.test((await cluster.client().cluster.writer()).waitsFor ?? ''),
      );
      await cluster.query(1, 'alter table docs drop constraint no_third');
    };
    await Promise.all([moveTo(cluster, 1), mend()]);
    expect([await has(cluster, 1, 'third'), await has(cluster, 1, 'old')]).toEqual([true, false]);
    await cluster.query(1, 'alter table docs drop constraint no_old');
    await replayDeadLetters();
    await bringBack(0);
  });

  test('a commit that is only a dead letter keeps the writer closed until it is replayed', async () => {
    await moveTo(cluster, 0);
    for (const place of [1, 2]) await refuse(place, 'refused');
    await cutLog(0, 1);
    await commit(cluster, 0, 'refused');
    await kill(0);
    await waitsFor(cluster, /has a dead letter in collection docs/);
    expect([await isOpen(cluster, 1), await isOpen(cluster, 2)]).toEqual([false, false]);
    await followAdvice(cluster.gateway, { code: 'no_writer' }, async ({ says }) => {
      says(/remove the cause and replay it/);
      for (const place of [1, 2]) await cluster.query(place, 'alter table docs drop constraint no_refused');
      await replayDeadLetters();
    });
    expect(await has(cluster, await opened(cluster, [1, 2]), 'refused')).toBe(true);
    await bringBack(0);
  });

  test('a restored node does not report, so no writer opens without the commit that it has lost', async () => {
    await moveTo(cluster, 0);
    const restored = cluster.servers[1]!;
    await restored.stop();
    await copyFolder(restored.dataDir, `${restored.dataDir}-copy`);
    await bringBack(1);
    await moveTo(cluster, 0);
    await cutLog(0, 2);
    await commit(cluster, 0, 'lost');
    // The resync cannot read the commit, but the restored node can vote again.
    await using session = await cluster.session(0);
    await session.query('begin; lock table pgquorum.version_docs');
    await restored.stop('immediate');
    await copyFolder(`${restored.dataDir}-copy`, restored.dataDir);
    await restored.start();
    const sql = 'select from pgquorum.resync where went_back';
    await eventually('n2 resyncs', async () => (await cluster.query(1, sql)).length > 0, longWait);
    await isWhole(cluster);
    await kill(0);
    await waitsFor(cluster, /has only those of n3$/);
    await cluster.servers[0]!.start();
    expect(await has(cluster, await opened(cluster, [0, 1, 2]), 'lost')).toBe(true);
  });
});

describe('on five nodes', () => {
  withCluster({ count: 5, collections: ['docs'] });

  test('after two failures, the next writer merges the rows of both logs, despite an old clash', async () => {
    await clash();
    await prefer(cluster, 'n2', 'n5');
    await moveTo(cluster, 0);
    for (const to of [3, 4]) await cutLog(0, to);
    await commit(cluster, 0, 'first');
    // These nodes refuse the copy that the second writer sends them.
    for (const place of [3, 4]) await refuse(place, 'first');
    await kill(0);
    const second = await opened(cluster, [1, 2, 3, 4]);
    expect([1, 2]).toContain(second);
    const other = 3 - second;
    await cutLog(second, other);
    await commit(cluster, second, 'second');
    await kill(second);
    for (const place of [3, 4]) await cluster.query(place, 'alter table docs drop constraint no_first');
    const third = await opened(cluster, [other, 3, 4]);
    expect([await has(cluster, third, 'first'), await has(cluster, third, 'second')]).toEqual([true, true]);
    for (const place of [other, 3]) await cluster.query(place, 'delete from users');
    await bringBack(0, second);
  });

  test('the voters are not enough, and a node counts only when it knows the new lease', async () => {
    // With two witnesses, n2 and n3 are enough for a new lease.
    const witnesses = cluster.outlasting(await freshNodes({ count: 2, bare: true }));
    for (const [at, { url }] of witnesses.nodes.entries())
      await eventually('a witness is added', () =>
        cluster.client().cluster.addWitness({ name: `w${at}`, url }),
      );
    await eventually('the witnesses vote', () => cluster.client().cluster.waitForStable());
    await moveTo(cluster, 0);
    for (const to of [1, 2]) await cutLog(0, to);
    await commit(cluster, 0, 'learned');
    // n4 reports, but could still confirm a commit of the old writer afterwards.
    await using session = await cluster.session(3);
    await session.query('begin; lock pgquorum.lease in exclusive mode');
    for (const place of [4, 0]) await kill(place);
    await waitsFor(cluster, /half of the 5 nodes with rows, but has only those of n[23], n[23]$/);
    await session.query('commit');
    expect(await has(cluster, await opened(cluster, [1, 2, 3]), 'learned')).toBe(true);
  });
});

describe.each(await changeLogs(['kafka']))('with the log %s', (log) => {
  withCluster({ log, replicators: 'each', collections: ['docs'] });

  test('the next writer has the commits of a hand-over, and those of a writer whose replicator stops', async () => {
    await moveTo(cluster, 0);
    await cluster.query(0, `insert into docs (id) values ('handed')`);
    await moveTo(cluster, 1);
    expect(await has(cluster, 1, 'handed')).toBe(true);
    await commit(cluster, 1, 'last');
    await cluster.replicators[1]!.stop();
    expect(await has(cluster, await opened(cluster, [0, 2]), 'last')).toBe(true);
  });
});
