/** Collections with `writes: leased`, on three nodes without faults. */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { RenewedLeases } from '#core/leases/renewals.ts';
import { readWriters, transferWriter, type WriterRequest } from '#core/writer/lease/requests.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { Writers } from './holders/writers.ts';
import { granted, leaseCluster, storeOf } from './stores.ts';

let cluster: Cluster;
let operator: Writers;
let leases: RenewedLeases;

beforeAll(async () => {
  cluster = await leaseCluster();
  operator = cluster.use(new Writers(cluster));
  leases = new RenewedLeases(new PostgresLeaseNetwork(cluster.name, cluster.addresses()));
});
afterAll(async () => {
  await leases.close();
  await cluster[Symbol.asyncDispose]();
});

const about = (collection: string): WriterRequest => ({
  nodes: cluster.addresses().map((address) => ({ name: address.name, address })),
  reader: leases.reader,
  collection,
  waitMs: 60_000,
});
const handTo = (collection: string, to: string) => operator.handTo(collection, to);
async function create(name: string, more: object = {}): Promise<void> {
  const body = { dimension: 2, shards: 8, writes: 'leased', ...more };
  expect(await cluster.gateway.send('PUT', `/v1/collections/${name}`, { body })).toMatchObject({
    status: 201,
  });
}
const write = (name: string, id: string, metadata: object = {}, level = 'quorum') =>
  cluster.gateway.send('POST', `/v1/collections/${name}/vectors?consistency=${level}&timeoutMs=60000`, {
    body: { vectors: [{ id, embedding: [1, 2], metadata }] },
  });
const insert = (place: number, name: string, id: string) =>
  cluster.gateway.sql(place, `insert into ${name} (id) values ($1)`, [id]);
const conflictsOf = async (name: string) =>
  (
    await Promise.all(
      [0, 1, 2].map((place) =>
        cluster.gateway.sql(place, 'select key from pgquorum.conflict where collection = $1', [name]),
      ),
    )
  ).flat();

/** Runs `work` while each client increments its own key. Every request must succeed. Returns the final counts. */
async function underLoad(name: string, work: () => Promise<void>): Promise<number[]> {
  let isOver = false;
  const clients = ['quorum', 'one', 'all', 'quorum'].map(async (level, at) => {
    let count = 0;
    for (; !isOver; await sleep(20))
      expect(await write(name, `k${at}`, { count: (count += 1) }, level)).toMatchObject({ status: 200 });
    return count;
  });
  const [counts] = await Promise.all([Promise.all(clients), work().finally(() => (isOver = true))]);
  return counts;
}
const hasCounts = (name: string, counts: readonly number[]) =>
  eventually('all nodes have the last writes', async () => {
    for (const place of [0, 1, 2])
      expect(
        await cluster.gateway.sql(place, `select metadata from ${name} where id like 'k%' order by id`),
      ).toEqual(counts.map((count) => ({ metadata: { count } })));
    return true;
  });

test('each shard has one writer, and SQL on another node is told which', async () => {
  await create('named');
  // The gateway waits until the new collection has its first writer.
  expect(await write('named', 'first')).toMatchObject({ status: 200 });
  await handTo('named', 'n2');
  await insert(1, 'named', 'a');
  await expect(insert(0, 'named', 'b')).rejects.toMatchObject({
    code: 'PQ022',
    message: expect.stringMatching(/^shard \d of collection named is written on node n2$/),
    hint: 'Write on node n2, or through the gateway.',
  });
  await eventually(
    'n1 has the row',
    async () => (await cluster.gateway.sql(0, `select from named where id = 'a'`)).length > 0,
  );
  for (const statement of [`update named set metadata = '{}'`, 'delete from named', 'truncate named'])
    await expect(cluster.gateway.sql(0, statement)).rejects.toMatchObject({ code: 'PQ022' });
  await cluster.gateway.sql(0, 'delete from named where false');
  const nearest = await cluster.gateway.send('POST', '/v1/collections/named/vectors?coordinator=nearest', {
    body: { vectors: ['c', 'd', 'e', 'f'].map((id) => ({ id, embedding: [1, 2] })) },
  });
  expect(nearest.body).toMatchObject({ results: Array.from({ length: 4 }, () => ({ coordinator: 'n2' })) });
});

test('with a replication factor, single shards can get another writer', async () => {
  await create('split', { replicationFactor: 3 });
  await handTo('split', 'n2');
  await transferWriter({ ...about('split'), to: 'n3', shards: [1, 2], by: 'a test' });
  const { writers } = await readWriters(about('split'));
  expect(writers.map(({ writer }) => writer).join()).toBe('n2,n3,n3,n2,n2,n2,n2,n2');
});

test('shards are handed over under load without a failed request or a conflict', async () => {
  await create('handed', { conflicts: { strategy: 'vector-clock' } });
  const counts = await underLoad('handed', async () => {
    for (const to of ['n1', 'n2', 'n3', 'n1']) await handTo('handed', to);
  });
  await hasCounts('handed', counts);
  expect(await conflictsOf('handed')).toEqual([]);
});

test('a hand-over waits for a transaction that has written', async () => {
  await create('patient', { replicationFactor: 3 });
  await handTo('patient', 'n1');
  const transfer = () => transferWriter({ ...about('patient'), to: 'n2', by: 'a test', waitMs: 0 });
  const node = cluster.nodes[0]!;
  await withConnection(node, { application: 'a test' }, (first) =>
    withConnection(node, { application: 'a test' }, async (second) => {
      const open = new Map<number, pg.Client>();
      for (const [id, client] of Object.entries({ first, second })) {
        await client.query(`begin; insert into patient (id) values ('${id}')`);
        const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
        open.set(rows[0]!.pid, client);
      }
      expect(await transfer()).toMatchObject({ isReached: false });
      while (open.size > 0) {
        const pid = await eventually('the log names a transaction in the way', () =>
          [...open.keys()].find((openPid) => cluster.log.includes(`is still open, in process ${openPid}`)),
        );
        await open.get(pid)!.query('commit');
        open.delete(pid);
      }
    }),
  );
  await handTo('patient', 'n2');
  expect(await cluster.gateway.sql(1, 'select id from patient order by id')).toEqual([
    { id: 'first' },
    { id: 'second' },
  ]);
});

test('a session that keeps the turn of the writers without writing does not stop a hand-over', async () => {
  await create('kept');
  await handTo('kept', 'n1');
  await withConnection(cluster.nodes[0]!, { application: 'a test' }, async (client) => {
    await client.query(`select pg_advisory_lock_shared(pgquorum.writer_lock_key('kept'))`);
    await handTo('kept', 'n2');
  });
});

test('a transaction with an old snapshot cannot write a shard that was handed over', async () => {
  await create('snapshot');
  await handTo('snapshot', 'n1');
  await withConnection(cluster.nodes[0]!, { application: 'a test' }, async (client) => {
    await client.query('begin isolation level repeatable read; select from snapshot');
    await handTo('snapshot', 'n2');
    await expect(client.query(`insert into snapshot (id) values ('late')`)).rejects.toMatchObject({
      code: '40001',
    });
  });
});

test('a collection becomes leased and free again while it is written', async () => {
  await create('switched', { writes: 'any' });
  const set = async (writes: string) =>
    expect(
      await cluster.gateway.send('PATCH', '/v1/collections/switched', { body: { writes } }),
    ).toMatchObject({
      status: 200,
    });
  const counts = await underLoad('switched', async () => {
    await set('leased');
    await handTo('switched', 'n3');
    await expect(insert(0, 'switched', 'refused')).rejects.toMatchObject({ code: 'PQ022' });
    await set('any');
    await insert(0, 'switched', 'taken');
    const sql = `select from pgquorum.shard_writer where collection = 'switched'`;
    await eventually('the shards are closed', async () => (await cluster.query(2, sql)).length === 0);
  });
  await hasCounts('switched', counts);
});

test('a write waits for a locked table on the writer, and is then told who holds the lock', async () => {
  await create('locked');
  await handTo('locked', 'n2');
  await withConnection(cluster.nodes[1]!, { application: 'a migration' }, async (client) => {
    await client.query('begin; lock table locked in share mode');
    const body = { vectors: [{ id: 'a', embedding: [1, 2] }] };
    const detail = expect.stringMatching(
      /^on node n2, session \d+ .*"a migration".* table (public.)?locked in SHARE mode/,
    );
    expect(
      await cluster.gateway.send('POST', '/v1/collections/locked/vectors?timeoutMs=2000', { body }),
    ).toMatchObject({
      status: 503,
      body: { code: 'table_busy', detail },
    });
    const waiting = write('locked', 'a');
    await client.query('commit');
    expect(await waiting).toMatchObject({ status: 200, body: { results: [{ coordinator: 'n2' }] } });
  });
});

test('a version that only the writer has is no reason for 412 at QUORUM: it may still be lost', async () => {
  await create('refusing', { shards: 1 });
  await handTo('refusing', 'n1');
  const { results } = (await write('refusing', 'a', {}, 'all')).body as {
    results: { version: { text: string } }[];
  };
  const compare = (timeoutMs: number) =>
    cluster.gateway.send(
      'PATCH',
      `/v1/collections/refusing/vectors/a?consistency=quorum&timeoutMs=${timeoutMs}`,
      {
        body: { metadata: { n: 2 } },
        headers: { 'if-match': results[0]!.version.text },
      },
    );
  const whileLocked = (place: number, work: () => Promise<void>) =>
    withConnection(cluster.nodes[place]!, { application: 'a test' }, async (client) => {
      await client.query('begin; select from refusing for update');
      await work();
    });
  await whileLocked(1, () =>
    whileLocked(2, async () => {
      expect(await write('refusing', 'a', { n: 1 }, 'one')).toMatchObject({ status: 200 });
      expect(await compare(2000)).toMatchObject({ status: 503, body: { code: 'replicas_unavailable' } });
    }),
  );
  expect(await compare(60_000)).toMatchObject({ status: 412 });
});

test('operations on CRDT fields are writes too', async () => {
  await create('counted', { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } });
  await handTo('counted', 'n1');
  expect(await write('counted', 'a', {}, 'all')).toMatchObject({ status: 200 });
  const body = { crdt: { views: { increment: 1 } } };
  expect(await cluster.gateway.send('PATCH', '/v1/collections/counted/vectors/a', { body })).toMatchObject({
    body: { coordinator: 'n1' },
  });
  const increment = `select pgquorum.counter_add('counted', 'a', 'views', 1)`;
  await cluster.gateway.sql(0, increment);
  await expect(cluster.gateway.sql(1, increment)).rejects.toMatchObject({ code: 'PQ022' });
});

test('a leased collection that is dropped and created again has new writers', async () => {
  for (const [id, replicationFactor] of [2, 2, undefined, undefined].entries()) {
    await create('again', { replicationFactor });
    // The rows are counted on any one replica, so all of them must have the write.
    expect(await write('again', `k${id}`, {}, 'all')).toMatchObject({ status: 200 });
    expect((await cluster.gateway.send('GET', '/v1/collections/again')).body).toMatchObject({ rows: 1 });
    expect(await cluster.gateway.send('DELETE', '/v1/collections/again')).toMatchObject({ status: 204 });
  }
  const page = { prefix: 'pgquorum:shard:again:', after: '', limit: 1 };
  await eventually('the leases are released', async () => (await leases.reader.list(page)).length === 0);
});

test('a new Raft group ends all leases, and its writers come after those of the old one', async () => {
  await create('regrouped');
  const keys = Array.from({ length: 24 }, (_, at) => `r${at}`);
  const writeAll = async (): Promise<{ low: string; high: string }> => {
    for (const key of keys) expect(await write('regrouped', key, {}, 'all')).toMatchObject({ status: 200 });
    const text = 'select min(epoch) as low, max(epoch) as high from pgquorum.version_regrouped';
    return (await cluster.gateway.sql<{ low: string; high: string }>(0, text))[0]!;
  };
  const before = await writeAll();
  const store = storeOf(cluster, 'a', { ttlMs: 8000 });
  const lease = await granted(store.acquire('regrouped'));
  await using topology = new TopologyStore(cluster.addresses());
  await topology.decideWithoutMajority({ kind: 'set', name: 'regrouped', revision: 0, value: true });
  await eventually('the lease has ended', () => lease.signal.aborted);
  expect(Number((await granted(store.acquire('regrouped'))).epoch)).toBeGreaterThan(Number(lease.epoch));
  expect(await readWriters(about('regrouped'))).toMatchObject({ isReached: true });
  expect(Number((await writeAll()).low)).toBeGreaterThan(Number(before.high));
});
