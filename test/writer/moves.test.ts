/** The writer without faults: how it begins, how it moves, and who shows it. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { pgBin } from '../features/backup/taking.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { metricsPortIn } from '../support/metric-lines.ts';
import { attachSchema, has, isOpen, moveTo, opened, patient, prefer } from './writer.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({
    collections: ['docs'],
    replicatorEnv: { ...patient, PGQUORUM_METRICS_PORT: '0', PGQUORUM_PG_BIN: pgBin },
  });
  await cluster.ready();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const ask = (path: string, method = 'GET') =>
  fetch(`http://127.0.0.1:${metricsPortIn(cluster.log)}${path}`, { method });
const statuses = (path: string, method?: string) =>
  Promise.all(cluster.nodes.map(async ({ name }) => (await ask(`${path}?node=${name}`, method)).status));

/** A session as the SQL port begins it. */
async function portSession(place: number) {
  const { epoch } = await cluster.client().cluster.writer();
  return cluster.session(place, { options: `-c pgquorum.port=${epoch}` });
}

test('the first check of a load balancer asks for a writer, and old dead letters do not keep it closed', async () => {
  for (const place of [0, 1]) await cluster.query(place, `alter table docs add check (id <> 'old')`);
  await cluster.query(2, `insert into docs (id) values ('old')`);
  const letters = async () => (await cluster.everywhere('select from pgquorum.dead_letter')).flat();
  await eventually('two nodes refuse the row', async () => (await letters()).length === 2);
  expect(await cluster.client().cluster.writer()).toMatchObject({ node: null, open: false });
  expect((await ask('/primary')).status).toBe(400);
  expect((await ask('/primary?node=n1')).status).toBe(503);
  await opened(cluster, cluster.places);
  await moveTo(cluster, 2);
  await moveTo(cluster, 1);
  await cluster.query(2, 'delete from docs');
});

test('replicators, health and metrics name the writer', async () => {
  await moveTo(cluster, 1);
  for (const method of ['GET', 'HEAD', 'OPTIONS'])
    expect(await statuses('/primary', method)).toEqual([503, 200, 503]);
  await eventually('all show n2', async () => {
    expect(await statuses('/replica')).toEqual([200, 503, 200]);
    expect((await cluster.client().cluster.health()).writer).toEqual({ node: 'n2', open: true });
    expect(await (await ask('/metrics')).text()).toMatch(/^pgquorum_writer\{.*node="n2".*\} 1$/m);
    return true;
  });
});

test('a standby replicator names the writer too', async () => {
  await moveTo(cluster, 1);
  const standby = cluster.program('replicator', { beside: 1 });
  await standby.start();
  const primary = async () => (await fetch(`http://127.0.0.1:${metricsPortIn(standby.log)}/primary`)).status;
  await eventually('it answers as the primary', async () => (await primary()) === 200);
  await moveTo(cluster, 0);
  expect(await primary()).toBe(503);
  await standby.stop();
});

test('a move is given up if a transaction that has written does not end, and the writer opens again', async () => {
  await moveTo(cluster, 1);
  await using session = await portSession(1);
  await session.query(`begin; insert into docs (id) values ('running')`);
  const body = { to: 'n1', timeoutMs: 120_000 };
  expect((await cluster.gateway.send('POST', '/v1/cluster/writer/move', { body })).body).toMatchObject({
    detail: expect.stringMatching(
      /given up: a transaction that has written through the SQL port is still open/,
    ),
  });
  expect(await cluster.client().cluster.writer()).toMatchObject({ node: 'n2', open: true, movesTo: null });
  await session.query('commit');
  await moveTo(cluster, 0);
  expect(await has(cluster, 0, 'running')).toBe(true);
  await expect(session.query(`insert into docs (id) values ('late')`)).rejects.toMatchObject({
    code: '57P01',
  });
});

test('a dead letter from the time between two terms of a node does not stop a move', async () => {
  await moveTo(cluster, 2);
  await moveTo(cluster, 1);
  await cluster.query(0, `alter table docs add check (id <> 'between')`);
  await cluster.query(2, `insert into docs (id) values ('between')`);
  await moveTo(cluster, 2);
  await moveTo(cluster, 0);
  const sql = `select from pgquorum.dead_letter where key = 'between'`;
  await eventually('the writer has the dead letter', async () => (await cluster.query(0, sql)).length > 0);
});

test('a session that only holds the lock of the port does not stop a move', async () => {
  await moveTo(cluster, 0);
  await using session = await cluster.session(0);
  await session.query('select pg_advisory_lock_shared(pgquorum.port_lock_key())');
  await moveTo(cluster, 1);
});

test('a new writer draws numbers above those in use, and none that the old writer has drawn', async () => {
  await cluster.everywhere('create schema shop; create table shop.numbered (id serial primary key)');
  await attachSchema(cluster, 'shop');
  const numbers = async (place: number, sql: string) =>
    (await cluster.query<{ id: number }>(place, sql)).map(({ id }) => id);
  const insertSql = 'insert into shop.numbered select from generate_series(1, 50) returning id';
  await moveTo(cluster, 1);
  const used = await numbers(1, insertSql);
  const drawn = await numbers(
    1,
    `select nextval('shop.numbered_id_seq')::int as id from generate_series(1, 50)`,
  );
  await moveTo(cluster, 2);
  const next = await numbers(2, insertSql);
  expect(Math.min(...next)).toBeGreaterThan(Math.max(...used));
  expect(next.filter((id) => drawn.includes(id))).toEqual([]);
});

test('a leased collection follows the writer until it gets a replication factor', async () => {
  await moveTo(cluster, 2);
  await cluster.create('orders', { writes: 'leased', shards: 4 });
  const sql = `insert into orders (id) select generate_series(1, 40) on conflict (id) do update set metadata = '{}'`;
  await eventually('the writer has opened the collection', () => cluster.query(2, sql));
  const transfer = () => cluster.client().cluster.transferWriters('orders', { to: 'n1', timeoutMs: 120_000 });
  await expect(transfer()).rejects.toThrow(/pgquorum writer move/);
  await cluster.insist('PATCH', '/v1/collections/orders', { replicationFactor: 3 });
  await transfer();
  await cluster.query(0, sql);
  await expect(cluster.query(2, sql)).rejects.toMatchObject({ code: 'PQ022' });
  expect(await isOpen(cluster, 2)).toBe(true);
});

test('the port writes a collection with a replication factor only for a session that means this node', async () => {
  await moveTo(cluster, 2);
  await cluster.create('spread', { replicationFactor: 3 });
  await using session = await portSession(2);
  await session.query('reset pgquorum.scope');
  const sql = `insert into spread (id) values ('k')`;
  for (const before of ['', `delete from docs where id = 'none';`])
    await expect(session.query(before + sql)).rejects.toMatchObject({ code: 'PQ023' });
  await session.query(`set pgquorum.scope = node; ${sql}`);
});

test('the writer closes when its replicator stops, and is the writer again after the start', async () => {
  await prefer(cluster, 'n1');
  await moveTo(cluster, 2);
  await cluster.replicator.stop();
  expect(await cluster.query(2, 'select last_value from pgquorum.writer_open')).toEqual([
    { last_value: '0' },
  ]);
  await cluster.replicator.start();
  expect(await opened(cluster, cluster.places)).toBe(2);
});
