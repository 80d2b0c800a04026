/** Clusters of several replica sets, each node with a server of its own. */
import { expect } from '@jest/globals';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import type { StartedJob } from '../../libs/client/index.ts';
import { slotsHaveReaders } from '../harness/checkers/cluster.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import type { Run } from '../harness/run.ts';
import { jobWait, resizeWait } from '../harness/faults/topology.ts';

/** Four shards are the fewest with which each of three sets gets one. */
export const docs = { dimension: 3, shards: isLong ? 8 : 4, replicationFactor: 3 } as const;
export const rowsOf = (prefix: string, count: number) =>
  Array.from({ length: count }, (_, at) => ({ id: `${prefix}${at}`, embedding: [at + 1, 1, 1] }));

// All processes share one machine. A busy moment should not start an election.
const env = { PGQUORUM_ELECTION_TIMEOUT_MS: '3000' };

export async function startWithDocs(options: ClusterOptions): Promise<Cluster> {
  const cluster = await startCluster({
    servers: true,
    children: 'replicators',
    ...options,
    env: { ...env, ...options.env },
  });
  await cluster.client().collections.put('docs', docs);
  await cluster.ready();
  return cluster;
}

export async function done(cluster: Cluster, started: Promise<Partial<StartedJob>>): Promise<void> {
  expect(await cluster.finished((await started).job!.id, resizeWait)).toMatchObject({ state: 'done' });
}

export async function resize(cluster: Cluster, count: number): Promise<void> {
  const { length } = cluster.places;
  const places = Array.from({ length: count }, (_, place) => place);
  const add = places.slice(length).map((place) => cluster.address(place));
  const remove = cluster.members.slice(count).map(({ name }) => name);
  await done(cluster, cluster.client().replication.resize({ add, remove }));
  cluster.places = places;
}

/** Waits until each node has these numbers of full and thin edges, and the slots for them. */
export async function untilEdges(cluster: Cluster, full: number, thin = 0): Promise<void> {
  const sql = `select count(*) filter (where read_kind = 'full')::int as full,
    count(*) filter (where read_kind = 'thin')::int as thin from pgquorum.source where log <> 'capture'`;
  await eventually(
    'the edges are those of the sets',
    async () => {
      expect((await cluster.everywhere(sql)).flat()).toEqual(cluster.places.map(() => ({ full, thin })));
      return true;
    },
    jobWait,
  );
  await slotsHaveReaders({ cluster } as Run);
}
