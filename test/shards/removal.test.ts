/** A node that is being removed must not get any shards, whoever tries to move one there meanwhile. */
import { expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';

interface Asked {
  readonly job: { readonly id: string };
}

const definition = { dimension: 3, shards: 1 };

const replicasOf = async (cluster: Cluster): Promise<string[]> =>
  (await cluster.call<{ items: { replicas: string[] }[] }>('GET', '/v1/cluster/shards/docs')).items.flatMap(
    ({ replicas }) => replicas,
  );

/**
 * Starts the removal, which has to wait for a user's long transaction on the node. Calls `meanwhile` while it waits.
 */
async function removing<T>(
  cluster: Cluster,
  { name, url }: { readonly name: string; readonly url: string },
  meanwhile: () => Promise<T>,
): Promise<T> {
  const open = await cluster.session(url);
  await open.query(`begin; insert into whole (id, embedding) values ('late', '[1,2,3]')`);
  const { id } = (await cluster.call<Asked>('DELETE', `/v1/replication/replicas/${name}`)).job;
  await eventually(
    'the removal waits for the transaction',
    async () => (await cluster.job(id)).error?.code === 'table_busy',
    longWait,
  );
  const result = await meanwhile();
  await open.query('commit');
  await open.end();
  expect(await cluster.finished(id, jobWait)).toMatchObject({ state: 'done' });
  return result;
}

test('a shard is not moved to a node that is being removed', async () => {
  await using cluster = await startCluster();
  await cluster.call('PUT', '/v1/collections/docs', { ...definition, replicationFactor: 1 });
  await cluster.call('PUT', '/v1/collections/whole', definition);
  const vectors = [{ id: 'a', embedding: [1, 2, 3] }];
  await cluster.insist('POST', '/v1/collections/docs/vectors', { vectors });
  const [from] = await replicasOf(cluster);
  const leaving = cluster.nodes.find(({ name }) => name !== from && name !== 'n1')!;
  const asked = await removing(cluster, leaving, () =>
    cluster.gateway.send('POST', '/v1/cluster/shards/docs/0/move', { body: { from, to: leaving.name } }),
  );
  expect(asked).toMatchObject({ status: 409, body: { code: 'membership_busy' } });
  expect(await replicasOf(cluster)).toEqual([from]);
  expect((await cluster.gateway.send('GET', '/v1/collections/docs/vectors/a')).status).toBe(200);
});

test('a node that is removed while it still takes its share leaves nothing behind in the map', async () => {
  await using cluster = await startCluster({ spare: 1, tuning: { resyncKeysPerS: 100 } });
  await cluster.call('PUT', '/v1/collections/docs', { ...definition, shards: 12, replicationFactor: 1 });
  await cluster.call('PUT', '/v1/collections/whole', definition);
  const vectors = Array.from({ length: 200 }, (_, at) => ({ id: `k${at}`, embedding: [at + 1, 1, 1] }));
  await cluster.insist('POST', '/v1/collections/docs/vectors', { vectors });
  const added = cluster.nodes[3]!;
  const { job } = await cluster.call<Asked>('POST', '/v1/replication/replicas', {
    name: added.name,
    url: added.url,
    zone: added.zone,
  });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  const takenSql = 'select from pgquorum.shard_map where $1 = any (replicas)';
  await eventually(
    'it takes shards',
    async () => (await cluster.query(0, takenSql, [added.name])).length > 0,
    { everyMs: 20 },
  );
  // The removal begins while some shards are still being copied to the new node.
  await removing(cluster, added, () => new Promise((resolve) => setTimeout(resolve, 5000)));
  expect(await replicasOf(cluster)).not.toContain(added.name);
  const body = { embedding: [1, 1, 1], k: 200 };
  const found = await cluster.gateway.send('POST', '/v1/collections/docs/search', { body });
  expect((found.body as { matches: unknown[] }).matches).toHaveLength(200);
});
