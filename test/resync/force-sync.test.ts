/**
 * A sync on request. A node has lost data without noticing. The route and its job must restore it, while users write
 * and processes die.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { whileWriting } from '../collections/schema-drift/users.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';

/** Enough keys for more than two batches of the copy. */
const lostKeys = 1000;
const keysPerSecond = 120;
/** The number of keys that whileWriting writes on two nodes. */
const writtenKeys = 40;

const count = async (gateway: TestGateway, node: number, from: string): Promise<number> =>
  (await gateway.sql<{ count: number }>(node, `select count(*)::int as count from ${from}`))[0]!.count;

/** Requests the sync of the second node, whose replicator dies while it copies. */
async function syncWithDeath({ gateway, replicator }: Cluster): Promise<object> {
  const resyncing = async (): Promise<number | null> =>
    metricIn(await metricsAt(metricsPortIn(replicator.log)), 'pgquorum_edge_resyncing', {
      origin: 'n1',
      target: 'n2',
    });
  const answer = await gateway.send('POST', '/v1/replication/replicas/n2/sync');
  expect(answer.status).toBe(202);
  const { job } = answer.body as { job: { id: string } };
  expect(job).toEqual({ id: job.id, state: 'waiting', progress: { done: 0, total: null, unit: 'keys' } });
  await eventually(
    'some keys are copied',
    async () => (await count(gateway, 1, 'pgquorum.resync where copied > 0')) > 0,
  );
  await replicator.kill();
  const [copying] = await gateway.sql<{ copied: number }>(
    1,
    `select r.copied::int as copied from pgquorum.resync r join pgquorum.source s using (origin, log)
      where s.state = 'resync' and r.phase = 'copying'`,
  );
  const left = lostKeys + writtenKeys - copying!.copied;
  expect(left).toBeGreaterThan(writtenKeys);
  const startedMs = performance.now();
  await replicator.start();
  await eventually('the metric says that it copies', async () => (await resyncing()) === 1);
  const done = await eventually('the job is done', async () => {
    const { body } = await gateway.send('GET', `/v1/jobs/${job.id}`);
    return (body as { state: string }).state === 'done' ? (body as { result: object }) : null;
  });
  // The copy must not have been faster than its rate limit.
  expect(performance.now() - startedMs).toBeGreaterThan((left / keysPerSecond) * 1000);
  await eventually('the metric says that it does not', async () => (await resyncing()) === 0);
  return done.result;
}

test('a requested sync copies all states from all others while users write and its replicator is killed', async () => {
  await using cluster = await startCluster({
    count: 2,
    collections: { docs: { shards: 4 } },
    children: 'replicators',
    tuning: { resyncKeysPerS: keysPerSecond },
    replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
  });
  const { gateway } = cluster;
  await gateway.sql(
    0,
    `insert into docs (id, embedding) select 'k' || n, '[1,2,3]' from generate_series(1, ${lostKeys}) n`,
  );
  const lost = `docs where id like 'k%'`;
  await eventually('all is there', async () => (await count(gateway, 1, lost)) === lostKeys);
  await whileWriting(cluster.nodes, 'docs', async () => {
    await eventually(
      'users have written all their keys',
      async () => (await count(gateway, 0, 'pgquorum.version_docs')) === lostKeys + writtenKeys,
    );
    // Simulates a node that never received the changes: it has neither the rows nor their versions.
    await gateway.sql(
      1,
      `set pgquorum.apply = 'on'; delete from ${lost}; delete from pgquorum.version_${lost}; reset pgquorum.apply`,
    );
    expect(await count(gateway, 1, lost)).toBe(0);
    expect(await syncWithDeath(cluster)).toEqual({ node: 'n2', from: ['n1'] });
    expect(await count(gateway, 1, lost)).toBe(lostKeys);
  });
  await cluster.converged('docs');
  expect(
    await gateway.sql(
      1,
      `select body ->> 'happened' as happened, body ->> 'reason' as reason from pgquorum.event
          where type = 'resync' order by arrival`,
    ),
  ).toEqual([
    { happened: 'started', reason: 'a sync was requested' },
    { happened: 'finished', reason: 'a sync was requested' },
  ]);

  using client = new GrpcClient(gateway.gateway.grpcPort);
  expect(await client.call('Replication', 'SyncReplica', { node: 'n1' })).toMatchObject({ kind: 'sync' });
  expect(await gateway.send('POST', '/v1/replication/replicas/n9/sync')).toMatchObject({
    status: 404,
    body: { code: 'node_not_found' },
  });
});
