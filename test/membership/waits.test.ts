/**
 * A node is added while a long statement on a large table holds the advisory lock for collections. Only the job may
 * wait for that lock. This file also tests joins that are cancelled, and a process that is stopped while it waits.
 */
import { expect, test } from '@jest/globals';
import { decideOn } from '#core/topology/control/store.pg.ts';
import { locks } from '#core/postgres/locks.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { followAdvice, untilHealthy, untilProblem } from '../health/health-fixture.ts';

const waitsSql = `select from pg_stat_activity
  where datname = current_database() and application_name = 'pgquorum initialize' and wait_event = 'advisory'`;

test('a join that waits for a lock registers no node if it is cancelled, and lets a gateway start', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1 });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await cluster.healthy();
  const { name, url, zone } = cluster.nodes[2]!;
  const holder = await cluster.session(0);
  let id: string;
  try {
    await holder.query(`select pg_advisory_lock(${locks.membership})`);
    ({ id } = (
      await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', { name, url, zone })
    ).job);
    await eventually('the job waits for the lock', async () => (await cluster.query(0, waitsSql)).length > 0);
    await cluster.call('DELETE', `/v1/jobs/${id}`);
  } finally {
    await holder.end();
  }
  expect(await cluster.finished(id, jobWait)).toMatchObject({ state: 'cancelled' });
  // Simulates a frozen job runner that wakes up after the cancellation, and still proposes to add the node.
  const late = { kind: 'add-node', name, url, zone, weight: 1, role: 'voter', attempt: id } as const;
  expect(await cluster.query(0, `select from pgquorum.topology_node where name = 'n3'`)).toEqual([]);
  await expect(decideOn(cluster.addresses(), late)).rejects.toMatchObject({ code: 'job_cancelled' });

  const changing = await cluster.session(0);
  await changing.query(`begin; select pg_advisory_xact_lock(${locks.collections})`);
  const { job } = await cluster.client().replication.addReplica({ name, url, zone });
  await eventually('it waits', async () => (await cluster.job(job.id)).error?.code === 'not_ready');
  await using gateway = await cluster.startGateway();
  expect((await gateway.send('GET', '/readyz')).status).toBe(200);
  expect((await cluster.job(job.id)).state).not.toBe('done');
  await changing.query('commit');
  expect(await cluster.finished(job.id, jobWait)).toMatchObject({ state: 'done' });
});

test('a node whose join was cancelled does not count for leases, and health tells how to remove it', async () => {
  // No replicator serves the new node.
  const replicatorEnv = { PGQUORUM_REPLICATOR_NODES: 'n1,n2,n3' };
  await using cluster = await startCluster({ spare: 1, servers: true, collections: ['docs'], replicatorEnv });
  const { gateway } = cluster;
  const { job } = await cluster.client().replication.addReplica({ name: 'n4', url: cluster.nodes[3]!.url });
  await untilProblem(gateway, { code: 'node_silent', node: 'n4' });
  await cluster.call('DELETE', `/v1/jobs/${job.id}`);
  expect(await cluster.finished(job.id, jobWait)).toMatchObject({ state: 'cancelled' });

  await cluster.servers[2]!.stop();
  await eventually('two of three voters grant a lease', async () => {
    const answer = await gateway.send('POST', '/v1/leases/job', { body: { holder: 'a' } });
    expect(answer.body).toMatchObject({ holder: 'a' });
    return true;
  });
  await cluster.servers[2]!.start();
  await followAdvice(gateway, { code: 'node_silent', node: 'n4' }, ({ call }) => call());
  await untilHealthy(gateway);
});

test('a replicator stops cleanly while it waits for its turn to read the new list of nodes', async () => {
  await using cluster = await startCluster({ children: 'replicators' });
  const holder = await cluster.session(0);
  await holder.query(`select pg_advisory_lock(${locks.membership})`);
  await cluster.client().replication.removeReplica('n3');
  const waits = async () => (await cluster.query(0, waitsSql)).length > 0;
  await eventually('the replicator waits for the lock', waits, jobWait);
  await cluster.replicator.stop();
  expect(cluster.replicator.log).toContain('"msg":"stopped"');
});
