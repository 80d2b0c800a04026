/** Unusual writes to leased collections, and writes that name unusual leases. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { Writers } from './holders/writers.ts';
import { leaseCluster } from './stores.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await leaseCluster();
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
});

const send = (method: string, path: string, body?: object, headers: Record<string, string> = {}) =>
  cluster.gateway.send(method, `/v1${path}`, { body, headers });
const vectors = [{ id: 'a', embedding: [1, 2] }];

async function create(name: string): Promise<void> {
  const body = { dimension: 2, shards: 1, writes: 'leased' };
  expect(await send('PUT', `/collections/${name}`, body)).toMatchObject({ status: 201 });
}
async function handTo(name: string, to: string): Promise<void> {
  await using writers = new Writers(cluster);
  await writers.handTo(name, to);
}

test('a request that is repeated after a hand-over gets its first answer', async () => {
  await create('repeated');
  const query = 'consistency=quorum&timeoutMs=60000';
  const versions = new Set<string>();
  for (const to of ['n1', 'n2', 'n3']) {
    await handTo('repeated', to);
    // The first replica that answers completes the quorum, and that is not always the writer. So try several times.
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

test('a write whose foreign key reaches a shard of another writer says so', async () => {
  for (const place of [0, 1, 2])
    await cluster.gateway.sql(
      place,
      `create table parent (id text primary key);
       create table child (id text primary key, parent text references parent on delete cascade)`,
    );
  for (const name of ['parent', 'child']) {
    const attached = await send('POST', `/collections/${name}/attach`, {
      table: `public.${name}`,
      shards: 1,
    });
    const { job } = attached.body as { job: { id: string } };
    await eventually(`${name} is attached`, async () => {
      return ((await send('GET', `/jobs/${job.id}`)).body as { state: string }).state === 'done';
    });
    expect(await send('PATCH', `/collections/${name}`, { writes: 'leased' })).toMatchObject({ status: 200 });
    await handTo(name, 'n1');
  }
  await cluster.gateway.sql(0, `insert into parent values ('a'); insert into child values ('b', 'a')`);
  await handTo('child', 'n2');
  // The timeout may also expire in the middle of an attempt. The answer is then a plain timeout, so this retries.
  const { body } = await eventually('the delete is refused', async () => {
    const answer = await send('DELETE', '/collections/parent/vectors/a?timeoutMs=2000');
    return answer.status === 503 && answer;
  });
  expect(body).toMatchObject({
    code: 'writer_elsewhere',
    detail: expect.stringMatching(/foreign key.*shard 0 of collection child is written on node n2/),
  });
  await handTo('child', 'n1');
  expect(await send('DELETE', '/collections/parent/vectors/a?timeoutMs=60000')).toMatchObject({
    status: 200,
  });
});

test('a write cannot name a lease of pgquorum itself', async () => {
  await create('named');
  const lease = 'pgquorum:shard:named:0:0;1';
  expect(
    await send('POST', '/collections/named/vectors?timeoutMs=2000', { vectors }, { lease }),
  ).toMatchObject({
    status: 400,
    body: { detail: expect.stringContaining('reserved') },
  });
});
