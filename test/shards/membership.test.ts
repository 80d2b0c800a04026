/**
 * Nodes are added, removed and lost while users write on all of them, with a collection of which no node has all
 * shards. A new node must get its share, and no other shard may move. A node that leaves first hands over its shards.
 * The shards of a lost node are copied again. At the end everything is compared: each key must be only on the replicas
 * of its shard, with the same data.
 */
import { expect, test } from '@jest/globals';
import { newReplicas } from '#core/topology/replica-sets.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { placedExactly } from '../harness/checkers/placed.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { ShardUsers } from './users.ts';
import { insertOnPrimaries } from '../support/sharded-sql.ts';

const definition = {
  dimension: 8,
  shards: 6,
  replicationFactor: 2,
};

interface Shards {
  readonly items: readonly { readonly id: number; readonly replicas: readonly string[] }[];
}

const replicasOf = async (cluster: Cluster): Promise<(readonly string[])[]> =>
  (await cluster.call<Shards>('GET', '/v1/cluster/shards/docs')).items.map(({ replicas }) => replicas);

const removing = async (cluster: Cluster, path: string): Promise<string> =>
  eventually('the removal begins', async () => {
    const { status, body } = await cluster.gateway.send('DELETE', `/v1/replication/replicas/${path}`);
    return status === 202 ? (body as { job: { id: string } }).job.id : null;
  });

const weights = [1, 4, 2, 3];

/** The gateway and the replicators must agree on this placement. It uses a setting that is not the default. */
async function placedByRendezvous(cluster: Cluster): Promise<string[]> {
  const settings = { placement: 'rendezvous' } as const;
  const collection = { name: 'docs', definition: { ...testDefinition, shards: 6, replicationFactor: 2 } };
  return newReplicas(await cluster.topology(), collection, settings).map(setOf);
}
const setOf = (replicas: readonly string[]): string => replicas.toSorted().join();

test('a joining node takes its share by placement and weight, and a leaving node hands its shards over', async () => {
  await using cluster = await startCluster({
    spare: 1,
    weights: weights.slice(0, 3),
    // The mode `load` must do all that `on` does.
    env: { PGQUORUM_PLACEMENT: 'rendezvous', PGQUORUM_REBALANCE: 'load' },
    children: 'replicators',
  });
  const makeThem = async (): Promise<void> => {
    await cluster.insist('PUT', '/v1/collections/docs', definition);
    await cluster.insist('PUT', '/v1/collections/whole', { ...definition, shards: 2, replicationFactor: 3 });
  };
  await makeThem();
  await insertOnPrimaries(cluster, 'docs', 100, 'array_fill(i, array[8])::vector');
  const before = await replicasOf(cluster);
  expect(before.map(setOf)).toEqual(await placedByRendezvous(cluster));
  const users = new ShardUsers(cluster.nodes.slice(0, 3), 'docs');
  try {
    await eventually('users write', () => users.writes > 15);
    const { name, url, zone } = cluster.nodes[3]!;
    const added = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', {
      name,
      url,
      zone,
      weight: weights[3],
    });
    expect(await cluster.finished(added.job.id, jobWait)).toMatchObject({ state: 'done' });
    const taken = await eventually(
      'it has its shards',
      async () => {
        const { items } = await cluster.call<{ items: { state: string; result?: { shards: number } }[] }>(
          'GET',
          '/v1/jobs?kind=take-shards',
        );
        return items[0]?.state === 'done' ? items[0].result! : null;
      },
      longWait,
    );
    const grown = await replicasOf(cluster);
    // Four nodes form two replica sets. The set with the new node has the shards that rendezvous hashing gives it.
    const ofNew = (sets: readonly string[]) =>
      sets.map((replicaSet) => (replicaSet.includes(name) ? replicaSet : null));
    expect(ofNew(grown.map(setOf))).toEqual(ofNew(await placedByRendezvous(cluster)));
    expect(new Set(grown.map(setOf)).size).toBe(2);
    expect(taken.shards).toBeGreaterThan(0);

    // The same request to create the collection must still succeed after nodes were added.
    await makeThem();

    const id = await removing(cluster, 'n1');
    await eventually(
      'it has handed something over',
      async () =>
        (await replicasOf(cluster)).flat().filter((replica) => replica === 'n1').length <
        grown.flat().filter((replica) => replica === 'n1').length,
      { ...longWait, everyMs: 200 },
    );
    await cluster.replicator.kill();
    await cluster.replicator.start();
    expect(await cluster.finished(id, jobWait)).toMatchObject({ state: 'done' });
  } finally {
    await users.stop();
  }
  await makeThem();
  expect(users.refused.filter((code) => code !== 'PQ013' && code !== '40P01')).toEqual([]);
  const states = await placedExactly(cluster.nodes.slice(1), 'docs', definition);
  expect(users.missing(states)).toEqual([]);
  expect([...states.keys()].filter((key) => key.startsWith('k'))).toHaveLength(100);
  // The removed node has handed its rows over to the other nodes, and has deleted them.
  expect(await cluster.query(0, 'select count(*)::int as rows from docs')).toEqual([{ rows: 0 }]);
});

test('what a lost node held is filled anew from those that are left', async () => {
  await using cluster = await startCluster({ servers: true, replicators: 'each' });
  await cluster.call('PUT', '/v1/collections/docs', definition);
  await insertOnPrimaries(cluster, 'docs', 100, 'array_fill(i, array[8])::vector');
  await placedExactly(cluster.nodes, 'docs', definition);
  const users = new ShardUsers(cluster.nodes.slice(0, 2), 'docs');
  try {
    await eventually('users write', () => Promise.resolve(users.writes > 15));
    await cluster.servers[2]!.kill9();
    await cluster.replicators[2]!.stop();
    expect(await cluster.finished(await removing(cluster, 'n3?lost=true'), jobWait)).toMatchObject({
      state: 'done',
    });
  } finally {
    await users.stop();
  }
  const states = await placedExactly(cluster.nodes.slice(0, 2), 'docs', definition);
  expect(users.missing(states)).toEqual([]);
  expect([...states.keys()].filter((key) => key.startsWith('k'))).toHaveLength(100);
  expect((await replicasOf(cluster)).map((replicas) => replicas.toSorted())).toEqual(
    Array.from({ length: definition.shards }, () => ['n1', 'n2']),
  );
});

test('of two nodes one is lost, and the other one takes all shards in a new Raft group', async () => {
  await using cluster = await startCluster({ count: 2, servers: true, replicators: 'each' });
  await cluster.call('PUT', '/v1/collections/docs', { ...definition, replicationFactor: 1 });
  expect((await replicasOf(cluster)).flat()).toContain('n2');
  await cluster.servers[1]!.kill9();
  await cluster.replicators[1]!.stop();
  expect(await cluster.finished(await removing(cluster, 'n2?lost=true'), jobWait)).toMatchObject({
    state: 'done',
  });
  expect(await replicasOf(cluster)).toEqual(Array.from({ length: definition.shards }, () => ['n1']));
});
