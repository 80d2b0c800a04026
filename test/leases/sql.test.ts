/** Leases that SQL sessions acquire. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { warmCluster } from '../harness/warm.ts';
import { granted, withLeases, storeOf } from './stores.ts';

let cluster: Cluster;
const clients: pg.Client[] = [];
beforeAll(async () => {
  cluster = await withLeases(await warmCluster());
});
afterAll(async () => {
  await Promise.all(clients.map(closeClient));
  await cluster[Symbol.asyncDispose]();
});

async function session(place: number, as: 'url' | 'superUrl' = 'url'): Promise<pg.Client> {
  clients.push(await connect({ url: cluster.nodes[place]![as] }, { application: 'a test', plain: true }));
  return clients.at(-1)!;
}
const acquire = async (client: pg.Client, parameters: string) =>
  (
    await client.query<{ epoch: string | null; held_by: string }>(
      `call pgquorum.acquire_lease(${parameters})`,
    )
  ).rows[0]!;
const leaseOf = (resource: string) => storeOf(cluster, 'observer').get(resource);

test('a session holds a lease against sessions on other nodes until it releases it', async () => {
  const [a, b] = [await session(0), await session(1)];
  await a.query(`set default_transaction_isolation = 'repeatable read'`);
  const { epoch } = await acquire(a, `'job', 'a', ttl_ms => 600000`);
  await a.query(`select pgquorum.fence('job', $1)`, [epoch]);
  expect(await leaseOf('job')).toMatchObject({ holder: 'a', epoch, ttlMs: 600_000 });
  expect(await acquire(b, `'job', 'b'`)).toEqual({ epoch: null, held_by: 'a' });
  const next = acquire(b, `'job', 'b', ttl_ms => 600000, wait_ms => null`);
  await a.query(`call pgquorum.release_lease('job')`);
  expect(Number((await next).epoch)).toBeGreaterThan(Number(epoch));
  expect((await a.query('show idle_session_timeout')).rows).toEqual([{ idle_session_timeout: '0' }]);
  await eventually('the first epoch is fenced', () =>
    a.query(`select pgquorum.fence('job', $1)`, [epoch]).then(
      () => false,
      ({ code }: { code: string }) => code === 'PQ040',
    ),
  );
});

test('the lease ends with the session, and the session ends when it is silent for the TTL', async () => {
  const closed = await session(0);
  await acquire(closed, `'closed', 'a', ttl_ms => 3600000`);
  await closeClient(closed);
  await granted(storeOf(cluster, 'next').acquire('closed'));
  const silent = await session(2);
  expect(await acquire(silent, `'silent', 'a', ttl_ms => 1000`)).toMatchObject({ held_by: 'a' });
  await granted(storeOf(cluster, 'next').acquire('silent'));
  await expect(silent.query('select')).rejects.toThrow();
});

test('a call that is cancelled leaves the line', async () => {
  const lease = await granted(storeOf(cluster, 'a').acquire('cancelled'));
  const client = await session(1);
  const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
  const waiting = acquire(client, `'cancelled', 'b', wait_ms => null`).catch((cause: unknown) => cause);
  const observer = storeOf(cluster, 'observer');
  await eventually('it waits', async () => (await observer.get('cancelled'))!.waiting.length === 1);
  await cluster.gateway.sql(1, 'select pg_cancel_backend($1)', [rows[0]!.pid]);
  expect(await waiting).toMatchObject({ code: '57014' });
  await eventually('it has left', async () => (await observer.get('cancelled'))!.waiting.length === 0);
  await lease.release();
  expect(await observer.get('cancelled')).toBeNull();
});

test('wrong calls are refused with the reason', async () => {
  const client = await session(0);
  await expect(acquire(client, `'pgquorum:index-rebuild', 'a'`)).rejects.toMatchObject({
    code: 'PQ043',
    message: expect.stringContaining('reserved'),
  });
  await expect(acquire(client, `'short', 'a', ttl_ms => 5`)).rejects.toThrow(/ttlMs: must be/);
  await expect(acquire(client, `'nobody', null`)).rejects.toThrow(/needs a resource, a holder and a TTL/);
  await client.query(`set idle_session_timeout = '1h'`);
  await client.query(`call pgquorum.release_lease('never')`);
  expect((await client.query('show idle_session_timeout')).rows).toEqual([{ idle_session_timeout: '1h' }]);
  await client.query('begin');
  await expect(acquire(client, `'inside', 'a'`)).rejects.toMatchObject({ code: '2D000' });
});

test('another role needs one grant', async () => {
  const client = await session(0, 'superUrl');
  const role = `${cluster.name}_worker`;
  await client.query(`create role ${role}; set role ${role}`);
  await expect(acquire(client, `'granted', 'a'`)).rejects.toMatchObject({ code: '42501' });
  await client.query(
    `reset role; grant execute on function pgquorum.request_lease to ${role}; set role ${role}`,
  );
  expect(await acquire(client, `'granted', 'a', ttl_ms => 600000`)).toEqual({
    epoch: expect.any(String),
    held_by: 'a',
  });
  await client.query(`call pgquorum.release_lease('granted')`);
  expect(await leaseOf('granted')).toBeNull();
});
