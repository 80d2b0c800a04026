/**
 * A node is added while a long statement on a large table holds the advisory lock for collections. Only the job may
 * wait for that lock. This file also tests joins that are cancelled.
 */
import { expect, test } from '@jest/globals';
import { decideOn } from '#core/cluster/control/store.pg.ts';
import { locks } from '#core/postgres/locks.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { startServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Cluster as Library } from '../../apps/library/src/cluster.ts';
import { startCluster, type Cluster, type JobBody } from '../harness/cluster.ts';
import { startGateway } from '../support/gateway-fixture.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem } from '../health/health-fixture.ts';

/** Starts a job while another session holds the advisory lock for collections on n1. Starts a gateway meanwhile. */
async function changeWhileHeld(cluster: Cluster, method: string, path: string, body?: object): Promise<void> {
  const holder = await cluster.session(0);
  try {
    await holder.query(`begin; select pg_advisory_xact_lock(${locks.collections})`);
    const { job } = await cluster.call<{ job: { id: string } }>(method, path, body);
    await eventually('it waits', async () => (await cluster.job(job.id)).error?.code === 'not_ready');
    const nodes = cluster.nodes.slice(0, 2);
    await using gateway = await startGateway({ nodes, cluster: cluster.name });
    expect((await gateway.send('GET', '/readyz')).status).toBe(200);
    expect((await cluster.job(job.id)).state).not.toBe('done');
    await holder.query('commit');
    expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
  } finally {
    await holder.end();
  }
}

test('a gateway starts while a node waits to be added', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1 });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  const { name, url, zone } = cluster.nodes[2]!;
  await changeWhileHeld(cluster, 'POST', '/v1/replication/replicas', { name, url, zone });
});

test('a join that is cancelled while it waits for a lock registers no node', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1 });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await eventually(
    'the replicator has started',
    async () => (await healthOf(cluster.gateway)).status === 'healthy',
  );
  const { name, url, zone } = cluster.nodes[2]!;
  const holder = await cluster.session(0);
  let id: string;
  try {
    await holder.query(`select pg_advisory_lock(${locks.membership})`);
    ({ id } = (
      await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', { name, url, zone })
    ).job);
    const waitsSql = `select from pg_stat_activity
      where datname = current_database() and application_name = 'pgquorum initialize' and wait_event = 'advisory'`;
    await eventually('the job waits for the lock', async () => (await cluster.query(0, waitsSql)).length > 0);
    await cluster.call('DELETE', `/v1/jobs/${id}`);
  } finally {
    await holder.end();
  }
  expect(await cluster.finished(id)).toMatchObject({ state: 'cancelled' });
  // Simulates a frozen job runner that wakes up after the cancellation, and still proposes to add the node.
  const late = { kind: 'add-node', name, url, zone, weight: 1, role: 'voter', attempt: id } as const;
  const nodes = cluster.nodes.slice(0, 2).map((node) => ({ ...node, weight: 1 }));
  expect(await cluster.query(0, `select from pgquorum.topology_node where name = 'n3'`)).toEqual([]);
  await expect(decideOn(nodes, late)).rejects.toMatchObject({ code: 'job_cancelled' });
});

test('a node whose join was cancelled does not count for leases, and health tells how to remove it', async () => {
  await using servers = await startServers({ count: 1 });
  await using fourth = await freshNodes({ count: 1 });
  await using others = await freshNodes({ count: 2 });
  const nodes = [...others.nodes, { name: 'n3', url: servers.nodes[0]!.url, zone: 'z3' }].map(
    ({ name, url, zone }) => ({
      name,
      url,
      zone,
    }),
  );
  const { cluster } = others;
  await using gateway = await startGateway({ nodes, cluster });
  await using replicator = new Library({ cluster, nodes, serves: ['n1', 'n2', 'n3'] });
  await replicator.start();
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3, shards: 4 } });
  const { body } = await gateway.send('POST', '/v1/replication/replicas', {
    body: { name: 'n4', url: fourth.nodes[0]!.url },
  });
  const job = `/v1/jobs/${(body as { job: JobBody }).job.id}`;
  await untilProblem(gateway, { code: 'node_silent', node: 'n4' });
  await gateway.send('DELETE', job);
  await eventually(
    'it is cancelled',
    async () => ((await gateway.send('GET', job)).body as JobBody).state === 'cancelled',
  );

  await servers.nodes[0]!.stop();
  await eventually('two of three voters grant a lease', async () => {
    const answer = await gateway.send('POST', '/v1/leases/job', { body: { holder: 'a' } });
    expect(answer.body).toMatchObject({ holder: 'a' });
    return true;
  });
  await servers.nodes[0]!.start();
  await followAdvice(gateway, { code: 'node_silent', node: 'n4' }, ({ call }) => call());
  await untilHealthy(gateway);
});
