/** The guarantee "fenced" for a write that is on its way. routes.test.ts has the other fenced writes. */
import { expect, test } from '@jest/globals';
import pg from 'pg';
import type { LeaseInfo } from '#core/topology/lease-names.ts';
import { eventually } from '#testing/wait.ts';
import { leaseCluster } from './stores.ts';

test('a write is not acknowledged if its lease has a new holder when it reaches a majority', async () => {
  await using cluster = await leaseCluster();
  const { gateway } = cluster;
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 2, shards: 2 } });
  const acquire = async (holder: string): Promise<LeaseInfo> => {
    const answer = await gateway.send('POST', '/v1/leases/overtaken', { body: { holder, ttlMs: 600_000 } });
    expect(answer).toMatchObject({ status: 200 });
    return answer.body as LeaseInfo;
  };
  await using beside = await cluster.startGateway({ PGQUORUM_ZONE: gateway.nodes[0]!.zone });
  const upsert = (level: string, headers: Record<string, string> = {}) =>
    beside.send(
      'POST',
      `/v1/collections/docs/vectors?consistency=${level}&coordinator=nearest&timeoutMs=120000`,
      {
        body: { vectors: [{ id: 'overtaken', embedding: [1, 2], metadata: { level } }] },
        headers,
      },
    );
  expect(await upsert('all')).toMatchObject({ status: 200 });
  const old = await acquire('a');
  await using locks = new AsyncDisposableStack();
  for (const { url } of gateway.nodes.slice(1)) {
    const client = locks.adopt(new pg.Client(url), (it) => it.end());
    await client.connect();
    await client.query(`begin; select from docs where id = 'overtaken' for update`);
  }
  const writing = upsert('quorum', { lease: `overtaken;${old.epoch}` });
  await eventually('n1 has committed the write', async () => {
    const written = `select from docs where id = 'overtaken' and metadata ->> 'level' = 'quorum'`;
    return (await gateway.sql(0, written)).length > 0;
  });
  await gateway.send('DELETE', `/v1/leases/overtaken?epoch=${old.epoch}`);
  await acquire('b');
  await locks.disposeAsync();
  expect(await writing).toMatchObject({ status: 409, body: { code: 'fenced' } });
});
