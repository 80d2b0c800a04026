/** SQL writes to sharded collections. A node takes them only for the shards that it holds. */
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';

/** SQL: the names of the replicas of the key `id`, the primary first. */
export const replicasSql = (collection: string): string =>
  `(select m.replicas from pgquorum.shard_map m join pgquorum.collection c on c.name = m.collection
    where c.name = '${collection}' and m.shard = pgquorum.shard_of(id, c.shards, c.definition))`;

/** Inserts the rows `k1`, `k2` and so on, each on the primary of its shard. `embeddingSql` may use their number `i`. */
export async function insertOnPrimaries(
  cluster: Cluster,
  collection: string,
  count: number,
  embeddingSql = `'[1,2,3]'`,
): Promise<void> {
  await untilCreated(cluster, collection);
  await cluster.everywhere(
    `insert into ${collection} (id, embedding) select id, ${embeddingSql}
      from generate_series(1, ${count}) i, concat('k', i) id
      where ${replicasSql(collection)}[1] = (select name from pgquorum.node)`,
  );
}

/** The creation of a collection skips a node that is slow to answer. This waits until that node has caught up. */
export async function untilCreated(cluster: Cluster, collection: string): Promise<void> {
  const sql = `select from pgquorum.collection where name = '${collection}'`;
  await eventually(`every node has ${collection}`, async () =>
    (await cluster.everywhere(sql)).every((rows) => rows.length > 0),
  );
}

/** Returns false if the node refuses the write because it does not hold the shard. Throws any other error. */
export async function isAccepted(write: Promise<unknown>): Promise<boolean> {
  try {
    await write;
    return true;
  } catch (cause) {
    if ((cause as { code?: string }).code === 'PQ021') return false;
    throw cause;
  }
}
