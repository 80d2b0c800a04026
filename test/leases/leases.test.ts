/** The lease store and the fence of SQL, on three nodes. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { decideOn } from '#core/topology/control/store.pg.ts';
import { nodeNamed } from '#core/topology/topology.ts';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import type { WriterLease } from '#core/leases/store.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import type { Cluster } from '../harness/cluster.ts';
import { warmCluster } from '../harness/warm.ts';
import { granted, withLeases, storeOf } from './stores.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await withLeases(await warmCluster());
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
});

const waitsFor = (resource: string, holders: readonly string[]) =>
  eventually(`${holders.join()} wait for ${resource}`, async () => {
    const rows = await cluster.gateway.sql<{ holders: string[] }>(
      0,
      `select jsonb_path_query_array(details, '$.waiting[*].holder') as holders from pgquorum.lease
       where resource = $1`,
      [resource],
    );
    return rows[0]?.holders.join() === holders.join();
  });
const onNode = <T>(place: number, work: (client: pg.Client) => Promise<T>): Promise<T> =>
  withConnection(cluster.nodes[place]!, { application: 'a test' }, work);
const fence = (client: pg.Client, { resource, epoch }: Pick<WriterLease, 'resource' | 'epoch'>) =>
  client.query('select pgquorum.fence($1, $2)', [resource, epoch]);
const knows = (place: number, { resource, epoch }: WriterLease) =>
  eventually(`n${place + 1} has the lease`, async () => {
    const text = 'select from pgquorum.lease where resource = $1 and epoch = $2';
    return (await cluster.gateway.sql(place, text, [resource, epoch])).length === 1;
  });
const lost = ({ signal }: WriterLease) => eventually('the holder learns of its loss', () => signal.aborted);

test('a lease has one holder at a time, and each holder gets a higher epoch', async () => {
  const a = storeOf(cluster, 'a');
  const b = storeOf(cluster, 'b');
  const first = await granted(a.tryAcquire('one'));
  const by = {
    resource: 'one',
    holder: 'a',
    epoch: first.epoch,
    since: first.since,
    ttlMs: 60_000,
    waiting: [],
  };
  expect(await b.tryAcquire('one')).toEqual({ kind: 'held', by });
  expect(await a.tryAcquire('one')).toEqual({ kind: 'held', by });
  expect(await b.acquire('one', { waitMs: 100 })).toMatchObject({ kind: 'held', by: { holder: 'a' } });
  expect(await b.list({ prefix: 'on' })).toEqual([by]);
  expect(await first.check()).toEqual({ kind: 'held', by });
  await first.release();
  expect([first.isHeld, first.signal.reason]).toMatchObject([false, { code: 'lease_lost' }]);
  expect(await b.get('one')).toBeNull();
  const second = await granted(b.tryAcquire('one'));
  expect(Number(second.epoch)).toBeGreaterThan(Number(first.epoch));
  expect(await first.check()).toMatchObject({ kind: 'fenced', by: { holder: 'b' } });
  expect(await a.release('one', first.epoch)).toMatchObject({ kind: 'lost', by: { holder: 'b' } });
});

test('of many who try at once, one is granted', async () => {
  const stores = ['a', 'b', 'c'].map((name) => storeOf(cluster, name));
  const outcomes = await Promise.all([...stores, ...stores].map((store) => store.tryAcquire('raced')));
  expect(outcomes.filter(({ kind }) => kind === 'granted')).toHaveLength(1);
});

test('those who wait get the lease in their order, unless it is transferred or they give up', async () => {
  const [a, b, c, d, e] = ['a', 'b', 'c', 'd', 'e'].map((name) => storeOf(cluster, name));
  const first = await granted(a!.acquire('line'));
  const giveUp = new AbortController();
  const ofB = b!.acquire('line', { signal: giveUp.signal }).catch((cause: unknown) => cause);
  await waitsFor('line', ['b']);
  const ofC = granted(c!.acquire('line'));
  await waitsFor('line', ['b', 'c']);
  const ofD = granted(d!.acquire('line'));
  await waitsFor('line', ['b', 'c', 'd']);
  await expect(first.transfer('nobody')).rejects.toMatchObject({
    code: 'lease_holder_unknown',
    detail: 'nobody does not wait for the lease of line; these do: b, c, d',
  });
  expect(first.isHeld).toBe(true);
  giveUp.abort('enough');
  expect(await ofB).toBe('enough');
  await waitsFor('line', ['c', 'd']);
  expect(await first.transfer('d')).toMatchObject({ kind: 'held', by: { holder: 'd', waiting: ['c'] } });
  expect(first.isHeld).toBe(false);
  expect(await e!.wait('line', { waitMs: 50 })).toMatchObject({ holder: 'd' });
  await (await ofD).release();
  const last = await ofC;
  const watched = e!.wait('line');
  await last.release();
  expect(await watched).toBeNull();
});

test('a holder learns that somebody else has released its lease, and keeps its other ones', async () => {
  const store = storeOf(cluster, 'a', { ttlMs: 8000 });
  const [taken, kept] = await Promise.all(['taken', 'kept'].map((name) => granted(store.acquire(name))));
  expect(await storeOf(cluster, 'operator').release('taken', taken!.epoch)).toEqual({ kind: 'released' });
  await lost(taken!);
  expect(kept!.isHeld).toBe(true);
});

test('many leases are granted by few commands, and leave the history of decisions alone', async () => {
  const history = () =>
    cluster.gateway.sql(0, `select from pgquorum.topology_history where what like '%many%'`);
  const store = storeOf(cluster, 'a');
  const leases = await Promise.all(
    Array.from({ length: 1000 }, (_, at) => granted(store.acquire(`many/${at}`))),
  );
  expect(new Set(leases.map(({ epoch }) => epoch)).size).toBeLessThan(5);
  expect(await store.list({ prefix: 'many/', after: 'many/997' })).toMatchObject([
    { resource: 'many/998' },
    { resource: 'many/999' },
  ]);
  expect(await history()).toEqual([]);
  await store.close();
  const other = storeOf(cluster, 'b');
  await eventually('all are free', async () => (await other.list({ prefix: 'many/' })).length === 0);
});

test('a holder whose connections are closed loses its lease long before the TTL, also if nobody waits', async () => {
  await using proxy = await FaultProxy.beforeUrl(cluster.nodes[0]!.url);
  const nodes = cluster.nodes.map((node) => ({ ...node, url: proxy.through(node.url) }));
  const lease = await granted(storeOf(cluster, 'cut', { nodes, ttlMs: 3_600_000 }).acquire('cut'));
  await proxy[Symbol.asyncDispose]();
  await lost(lease);
  const other = storeOf(cluster, 'other');
  await eventually('the lease is free', async () => (await other.get('cut')) === null);
});

const terminate = (place: number, resource: string) =>
  cluster.gateway.sql(
    place,
    `select pg_terminate_backend(k.pid) from pg_locks k, pgquorum.lease l
     where l.resource = $1 and k.locktype = 'advisory' and k.mode = 'ExclusiveLock' and k.granted
       and (k.classid::bigint << 32 | k.objid::bigint) = (l.details ->> 'session')::bigint
       and k.database = (select oid from pg_database where datname = current_database())`,
    [resource],
  );

test('a lease outlasts the loss of its connections to one node after the other', async () => {
  const lease = await granted(storeOf(cluster, 'a', { ttlMs: 8000 }).acquire('rolling'));
  const other = storeOf(cluster, 'b');
  for (const place of [0, 1, 2]) {
    await eventually(
      'the holder has its lock there',
      async () => (await terminate(place, 'rolling')).length === 1,
    );
    expect(await other.tryAcquire('rolling')).toMatchObject({ kind: 'held' });
    await eventually('the holder has its lock again', async () => {
      const { length } = await cluster.gateway.sql(
        place,
        `select from pgquorum.lease l where l.resource = 'rolling'
           and not pg_try_advisory_xact_lock_shared((l.details ->> 'session')::bigint)`,
      );
      return length === 1;
    });
    await lease.check();
  }
  expect(lease.isHeld).toBe(true);
});

test('fenced: a fence lets only the present epoch pass, for any role', async () => {
  const store = storeOf(cluster, 'a');
  const old = await granted(store.acquire('sql'));
  await old.release();
  const lease = await granted(store.acquire('sql'));
  await knows(1, lease);
  const role = `${cluster.name}_user`;
  await withConnection({ url: cluster.nodes[1]!.superUrl }, { application: 'a test' }, async (client) => {
    await client.query(`create role ${role}; set role ${role}`);
    await fence(client, lease);
    await expect(fence(client, old)).rejects.toMatchObject({
      code: 'PQ040',
      detail: `a holds it with epoch ${lease.epoch}.`,
    });
    await expect(fence(client, { resource: 'other', epoch: lease.epoch })).rejects.toMatchObject({
      code: 'PQ040',
    });
    await expect(fence(client, { resource: 'sql', epoch: '999999999' })).rejects.toMatchObject({
      code: 'PQ041',
    });
    await expect(client.query(`select pgquorum.fence('sql', null)`)).rejects.toMatchObject({ code: '22004' });
    await client.query('begin read only');
    await fence(client, lease);
    await client.query('commit');
  });
});

test.each([
  ['read committed', 'PQ040'],
  ['repeatable read', '40001'],
  ['serializable', '40001'],
])(
  'fenced: an open transaction (%s) does not delay the next holder, and cannot commit after it',
  async (level, code) => {
    const resource = level.replace(' ', '-');
    const old = await granted(storeOf(cluster, 'a').acquire(resource));
    await knows(2, old);
    await onNode(2, async (client) => {
      await client.query(`begin isolation level ${level}`);
      await fence(client, old);
      await old.release();
      await knows(2, await granted(storeOf(cluster, 'b').acquire(resource)));
      await expect(client.query('commit')).rejects.toMatchObject({ code });
    });
  },
);

test('a transaction that keeps the turn delays the next holder on its node, but does not stop it', async () => {
  const old = await granted(storeOf(cluster, 'a').acquire('turn'));
  await knows(2, old);
  await onNode(2, async (client) => {
    await client.query('begin; set constraints all immediate');
    await fence(client, old);
    const next = granted(storeOf(cluster, 'b').acquire('turn'));
    await old.release();
    await knows(2, await next);
    await client.query('rollback');
  });
});

test('a node that has not caught up since its server started refuses every fence', async () => {
  const lease = await granted(storeOf(cluster, 'a').acquire('restarted'));
  await knows(0, lease);
  await onNode(0, async (client) => {
    await client.query(
      `begin; update pgquorum.topology set current_since = current_since - interval '1 hour'`,
    );
    await expect(fence(client, lease)).rejects.toMatchObject({ code: 'PQ042' });
  });
});

test('a node shows by the index of its leases that it has applied the last change of the nodes', async () => {
  const addresses = cluster.addresses();
  const { name, zone } = addresses[0]!;
  const topology = await decideOn(addresses, { kind: 'describe-node', name, zone });
  const changed = nodeNamed(topology, name)!.index;
  const link = await new PostgresLeaseNetwork(cluster.name, addresses).open(name, () => undefined);
  try {
    await eventually('the node has applied the change', async () => {
      const report = await link.read({ resources: [] }, 0);
      return report.topology?.changed === changed && report.index >= changed;
    });
  } finally {
    await link.close();
  }
});

test('each node has events for the beginning and the end of a lease', async () => {
  const lease = await granted(storeOf(cluster, 'a').acquire('told'));
  await lease.release();
  const about = { resource: 'told', holder: 'a', epoch: lease.epoch };
  for (const node of cluster.nodes)
    await eventually(`${node.name} has both events`, async () => {
      const text = `select body from pgquorum.event where type = 'lease' and body ->> 'resource' = 'told'
        order by arrival`;
      expect(await query(node, text)).toEqual(
        ['granted', 'ended'].map((happened) => ({ body: { ...about, happened } })),
      );
      return true;
    });
});
