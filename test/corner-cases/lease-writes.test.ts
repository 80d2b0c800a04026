/** Rare writes to leased collections, and writes that name odd leases. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { leaseScene, type LeaseScene } from '../integration/leases/scene.ts';

let scene: LeaseScene;
beforeAll(async () => {
  scene = await leaseScene();
});
afterAll(async () => {
  await scene[Symbol.asyncDispose]();
});

const send = (method: string, path: string, body?: object, headers: Record<string, string> = {}) =>
  scene.gateway.send(method, `/v1${path}`, { body, headers });
const vectors = [{ id: 'a', embedding: [1, 2] }];

async function create(name: string): Promise<void> {
  const body = { dimension: 2, shards: 1, index: { type: 'none' }, writes: 'leased' };
  expect(await send('PUT', `/collections/${name}`, body)).toMatchObject({ status: 201 });
}
async function handTo(name: string, to: string): Promise<void> {
  const answer = await send('POST', `/cluster/writers/${name}/transfer`, { to, timeoutMs: 60_000 });
  expect(answer).toMatchObject({ status: 200 });
}

test('a request that is repeated after a hand-over gets its first answer', async () => {
  await create('repeated');
  const query = 'consistency=quorum&timeoutMs=60000';
  const versions = new Set<string>();
  for (const to of ['n1', 'n2', 'n3']) {
    await handTo('repeated', to);
    // The first replica that answers makes the quorum. It is not always the writer.
    for (let times = 0; times < 8; times += 1) {
      const path = '/collections/repeated/vectors';
      const upsert = await send('POST', `${path}?${query}`, { vectors }, { 'idempotency-key': 'upsert' });
      const patch = await send(
        'PATCH',
        `${path}/a?${query}`,
        { metadata: {} },
        { 'idempotency-key': 'patch' },
      );
      expect([upsert, patch]).toMatchObject([{ status: 200 }, { status: 200 }]);
      versions.add((patch.body as { version: { text: string } }).version.text);
    }
  }
  expect(versions.size).toBe(1);
});
