/**
 * Cancels the removal of a node after the node was closed to writes and the runner of the job died. The node must work
 * again like the others, and can be removed later, by one of two jobs that were started at the same moment. The node is
 * added and removed through gRPC.
 */
import { expect, test } from '@jest/globals';
import { jobWait } from '../harness/faults/topology.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const closedSql = `select from pg_trigger where tgname = 'pgquorum_refuse'`;
const insert = (id: string): string => `insert into docs (id, embedding) values ('${id}', '[1,2,3]')`;

/** Simulates two gateways that start a job at the same moment: each checks for other jobs, and then starts its own. */
async function startAnother(cluster: Cluster): Promise<string> {
  const rows = await cluster.query<{ id: string }>(
    1,
    `insert into pgquorum.job (kind, arguments, progress, on_cancel)
      values ('remove-replica', '{"node":"n3","lost":false,"topics":"keep"}',
      '{"done":0,"total":null,"unit":"steps"}', 'rollback') returning id`,
  );
  return rows[0]!.id;
}

test('a removal that is cancelled leaves the node as it was, and beyond the last step is refused', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1 });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
  const ask = async (name: string, request: object): Promise<string> =>
    ((await grpc.call('Replication', name, request)) as { id: string }).id;
  const { name, url, zone } = cluster.nodes[2]!;
  expect(await cluster.finished(await ask('AddReplica', { name, url, zone }), jobWait)).toMatchObject({
    state: 'done',
    result: { node: 'n3' },
  });
  await cluster.query(2, insert('before'));

  await cluster.replicator.stop();
  const cancelled = await ask('RemoveReplica', { node: 'n3' });
  await cluster.replicator.dies('removal-closed');
  expect(await cluster.query(2, closedSql)).toHaveLength(1);
  await expect(cluster.query(2, insert('refused'))).rejects.toMatchObject({ code: 'PQ013' });
  expect(await cluster.gateway.send('DELETE', `/v1/jobs/${cancelled}`)).toMatchObject({
    status: 202,
    body: { job: { id: cancelled, state: 'running' } },
  });
  await cluster.replicator.start();
  expect(await cluster.finished(cancelled, jobWait)).toMatchObject({ state: 'cancelled' });
  expect(await cluster.query(2, closedSql)).toEqual([]);
  for (const node of [0, 1, 2])
    expect(await cluster.query(node, 'select number from pgquorum.member where change is not null ')).toEqual(
      [],
    );
  await cluster.query(2, insert('open'));
  await cluster.converged('docs', [0, 1, 2]);
  await eventually('it is one of them', async () => {
    const { items } = await cluster.call<{ items: { id: string; status: string }[] }>(
      'GET',
      '/v1/replication/replicas',
    );
    return items.find((replica) => replica.id === 'n3')?.status === 'active';
  });

  await cluster.replicator.stop();
  const jobs = [await ask('RemoveReplica', { node: 'n3' })];
  await cluster.replicator.dies('job-checkpointed', { time: 2 });
  jobs.push(await startAnother(cluster));
  await cluster.replicator.start();
  const ended = [];
  for (const id of jobs) ended.push(await cluster.finished(id, jobWait));
  expect(ended.map(({ state }) => state).toSorted()).toEqual(['done', 'failed']);
  const failed = ended.find(({ state }) => state === 'failed')!;
  expect(['membership_busy', 'node_removed', 'node_not_found']).toContain(failed.error?.code);
  const done = ended.find(({ state }) => state === 'done')!;
  expect(done.result).toEqual({ node: 'n3', lost: false });
  const kept = [];
  for (const node of [0, 1])
    kept.push(...(await cluster.query(node, 'select on_cancel from pgquorum.job where id = $1', [done.id])));
  expect(kept).toEqual([{ on_cancel: 'refused' }]);
  expect(
    (await cluster.query<{ id: string }>(0, 'select id from docs order by id')).map(({ id }) => id),
  ).toEqual(['before', 'open']);
});
