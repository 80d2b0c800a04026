/** Leases in the TypeScript client, through a proxy that loses answers. */
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { FaultyProxy } from '../api/client/faulty-proxy.ts';
import type { Cluster } from '../harness/cluster.ts';
import { leaseCluster } from './stores.ts';
import { allOf } from '../features/import-export/line-client.ts';

let cluster: Cluster;
let proxy: FaultyProxy;
let direct: PgquorumClient;
let proxied: PgquorumClient;

beforeAll(async () => {
  cluster = await leaseCluster(1);
  const url = `http://127.0.0.1:${cluster.gateway.gateway.httpPort}`;
  proxy = await FaultyProxy.open(url);
  direct = new PgquorumClient({ url });
  proxied = new PgquorumClient({ url: proxy.url });
  await direct.collections.put('docs', { dimension: 2 });
});
afterEach(() => {
  proxy.faults = [];
  proxy.seen.length = 0;
});
afterAll(async () => {
  await proxy[Symbol.asyncDispose]();
  await cluster[Symbol.asyncDispose]();
});

const ttlMs = 600_000;
const waits = (resource: string) =>
  eventually('somebody waits', async () => (await direct.leases.get(resource))?.waiting.length === 1);

test('a lease is released at the end of its block, and another holder gets a value', async () => {
  let waited: Promise<unknown>;
  {
    await using lease = await direct.leases.acquire('a/b', { holder: 'a', ttlMs });
    await using other = await direct.leases.tryAcquire('a/b');
    expect(other).toMatchObject({ kind: 'held', by: { holder: 'a', epoch: lease.epoch } });
    expect(await direct.leases.acquire('a/b', { waitMs: 50 })).toMatchObject({ kind: 'held' });
    expect(await direct.leases.wait('a/b', { waitMs: 50 })).toMatchObject({ epoch: lease.epoch });
    expect(await allOf(direct.leases.all({ prefix: 'a/' }))).toMatchObject([{ holder: 'a' }]);
    waited = direct.leases.wait('a/b');
  }
  expect(await direct.leases.get('a/b')).toBeNull();
  expect(await waited).toBeNull();
});

test('a request whose answer is lost finds its own lease', async () => {
  proxy.faults = [{ kind: 'lost' }];
  await using lease = await proxied.leases.tryAcquire('repeated', { ttlMs });
  expect([lease.kind, proxy.seen.length]).toEqual(['granted', 2]);
});

test('a lease outlives a wait, its TTL and a failed renewal, until a gateway says that it is lost', async () => {
  const first = await direct.leases.acquire('renewed', { ttlMs });
  const acquiring = proxied.leases.acquire('renewed', { holder: 'b', ttlMs: 9000 });
  await waits('renewed');
  await direct.leases.wait('renewed', { waitMs: 3100 });
  await expect(first.transfer('nobody')).rejects.toMatchObject({ code: 'lease_holder_unknown' });
  expect(first.isHeld).toBe(true);
  expect(await first.transfer('b')).toMatchObject({ kind: 'held', by: { holder: 'b' } });
  expect(first.signal.aborted).toBe(true);
  await using lease = await acquiring;
  // After the wait, the client renews the lease (PUT), so that the time of the wait does not use up the TTL.
  expect(proxy.seen.slice(0, 2).map(({ method }) => method)).toEqual(['POST', 'PUT']);
  proxy.faults = [{ kind: 'answer', status: 503 }];
  expect(await direct.leases.wait('renewed', { waitMs: 9500 })).toMatchObject({ epoch: lease.epoch });
  expect([lease.isHeld, proxy.faults]).toEqual([true, []]);
  expect(await direct.leases.release('renewed', lease.epoch)).toEqual({ kind: 'released' });
  await eventually('the signal aborts', () => lease.signal.aborted);
  expect(lease.signal.reason).toMatchObject({
    code: 'lease_lost',
    detail: expect.stringContaining('nobody holds it'),
  });
  expect(await lease.release()).toEqual({ kind: 'lost', by: null });
});

test('the signal aborts by itself when no renewal is answered', async () => {
  const beganMs = performance.now();
  await using lease = await proxied.leases.acquire('silent', { ttlMs: 4000 });
  proxy.faults = Array.from({ length: 100 }, () => ({ kind: 'silence' }));
  await eventually('the signal aborts', () => lease.signal.aborted);
  proxy.faults = [];
  expect(performance.now() - beganMs).toBeGreaterThan(4000);
  expect(lease.signal.reason).toMatchObject({
    code: 'lease_lost',
    detail: expect.stringContaining('no renewal'),
  });
});

test('a signal ends the waiting, and the caller leaves the line', async () => {
  await using _ = await direct.leases.acquire('line', { ttlMs });
  const stop = new AbortController();
  const acquiring = direct.leases.acquire('line', { ttlMs, signal: stop.signal });
  await waits('line');
  stop.abort(new Error('enough'));
  await expect(acquiring).rejects.toThrow('enough');
  await eventually('the line is empty', async () => (await direct.leases.get('line'))?.waiting.length === 0);
});

test('writes name the lease, and a fenced one is not repeated', async () => {
  const lease = await direct.leases.acquire('writer', { ttlMs });
  const options = { lease, consistency: 'quorum' } as const;
  const items = [{ id: 'a', embedding: [1, 2] }];
  const { vectors, conflicts } = proxied;
  await vectors.upsert('docs', items, options);
  await lease.release();
  proxy.seen.length = 0;
  const writes = [
    () => vectors.upsert('docs', items, options),
    () => vectors.patch('docs', 'a', { metadata: { a: 1 } }, options),
    () => vectors.delete('docs', 'a', options),
    () => allOf(vectors.import('docs', items, options)),
  ];
  for (const write of writes) await expect(write()).rejects.toMatchObject({ code: 'fenced' });
  await expect(conflicts.restore(crypto.randomUUID(), options)).rejects.toMatchObject({
    code: 'conflict_not_found',
  });
  expect(proxy.seen.map(({ headers }) => headers['lease'])).toEqual(
    Array(writes.length + 1).fill(`writer;${lease.epoch}`),
  );
});
