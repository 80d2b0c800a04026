/** Collections whose shards are on some of the nodes only. */
import type pg from 'pg';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import type { ShardMap } from '#core/model/shards/entry.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import { untilCreated } from '../support/sharded-sql.ts';

export type ShardedCluster = Cluster & { readonly clients: readonly pg.Client[] };

/** Four nodes, and a session of a user on each. */
export async function shardedCluster(options: ClusterOptions = {}): Promise<ShardedCluster> {
  const cluster = await startCluster({ count: 4, ...options });
  const clients = await Promise.all(cluster.places.map((at) => cluster.session(at)));
  return Object.assign(cluster, { clients });
}

/** By default, each shard is on two nodes. */
export async function createSharded(
  cluster: Cluster,
  name: string,
  definition?: Partial<CollectionDefinition>,
): Promise<ShardMap> {
  await cluster.create(name, { replicationFactor: 2, ...definition });
  await untilCreated(cluster, name);
  return cluster.map(name);
}

interface Holders {
  shard: number;
  readonly rows: string[];
  readonly versions: string[];
}

/** Maps each key to the names of the nodes that have its row, and of those that have its version. */
export async function assignedTo(cluster: Cluster, name: string): Promise<Map<string, Holders>> {
  const found = await cluster.everywhere<{ id: string; shard: number | null; hasRow: boolean }>(
    `select id, v.shard, t.id is not null as "hasRow" from ${name} t full join pgquorum.version_${name} v using (id)`,
  );
  const all = new Map<string, Holders>();
  for (const [at, { name: node }] of cluster.members.entries())
    for (const { id, shard, hasRow } of found[at]!) {
      const holders = all.get(id) ?? { shard: -1, rows: [], versions: [] };
      all.set(id, holders);
      if (hasRow) holders.rows.push(node);
      if (shard !== null) holders.versions.push(node);
      holders.shard = shard ?? holders.shard;
    }
  return all;
}

/** Waits until the row and version of every key are on exactly the replicas of its shard. A move may be under way. */
export async function untilPlaced(cluster: Cluster, name: string): Promise<void> {
  await eventually(
    'each key is on the replicas of its shard',
    async () => {
      const sql = 'select replicas from pgquorum.shard_map where collection = $1 order by shard';
      const map = await cluster.query<{ replicas: string[] }>(cluster.places[0]!, sql, [name]);
      for (const [key, { shard, rows, versions }] of await assignedTo(cluster, name)) {
        const replicas = map[shard]?.replicas.toSorted().join() ?? '';
        if (versions.join() !== replicas || (rows.length > 0 && rows.join() !== replicas))
          throw new Error(JSON.stringify({ key, replicas, rows, versions }));
      }
      return true;
    },
    { everyMs: 200 },
  );
}

/** For tests that share a cluster: each collection that is left keeps the replicators busy. */
export async function dropCollections(cluster: Cluster): Promise<void> {
  for (const { name } of await cluster.query<{ name: string }>(0, 'select name from pgquorum.collection'))
    await cluster.call('DELETE', `/v1/collections/${name}`);
}
