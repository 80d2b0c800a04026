/** The cluster for tests that take leases away: each node has its own server, and a replicator that can be killed. */
import { expect } from '@jest/globals';
import { readMemberStatus } from '#core/topology/control/tables.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../../harness/cluster.ts';

export async function startLeaseCluster(options: ClusterOptions = {}): Promise<Cluster> {
  const cluster = await startCluster({
    servers: true,
    replicators: 'each',
    children: 'replicators',
    ...options,
  });
  for (const { name } of options.regions ? cluster.nodes : [])
    for (const link of cluster.regions.linksOf(name)) link.hidesClose = true;
  await isWhole(cluster);
  return cluster;
}

/** Waits until all nodes follow one leader, have caught up with the leases, and count as up for the gateways. */
export async function isWhole(cluster: Cluster): Promise<void> {
  await eventually(
    'all nodes take part',
    async () => {
      const views = await Promise.all(
        cluster.nodes.map((node) => withConnection(node, { application: 'a test' }, readMemberStatus)),
      );
      expect(views).toMatchObject(views.map(() => ({ isRunning: true, leader: views[0]!.leader ?? 'any' })));
      const sql = 'select from pgquorum.topology where current_since = pg_postmaster_start_time()';
      expect((await cluster.everywhere(sql)).flat()).toHaveLength(views.length);
      for (const { gateway } of cluster.gateways)
        expect((await gateway.send('GET', '/v1/cluster/nodes')).body).toMatchObject({
          items: views.map(() => ({ breaker: 'closed' })),
        });
      return true;
    },
    { ...longWait, everyMs: 250 },
  );
}

export async function createCollection({ gateway }: Cluster, name: string, more: object): Promise<void> {
  const body = { dimension: 2, conflicts: { strategy: 'vector-clock' }, ...more };
  expect(await gateway.send('PUT', `/v1/collections/${name}`, { body })).toMatchObject({ status: 201 });
}
