/**
 * Empties a node before it leaves the cluster. Deletes its remaining rows of shards that other nodes hold. A row stays
 * only if a replica has not received it yet, or if a user's foreign key prevents the delete.
 */
import type pg from 'pg';
import { listCollections } from '../../tables/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { cleanShard, shardsToClean } from '../../replication/index.pg.ts';
import { adoptEntries } from '../../tables/shard-map.pg.ts';
import { newestMaps } from './shards.pg.ts';

const withinMs = 30_000;
const everyMs = 200;

/** The node must already be closed to writes. Throws `not_ready` if rows are left. */
export async function emptyNode(
  node: ClusterNode,
  others: readonly ClusterNode[],
  signal: AbortSignal,
): Promise<void> {
  const all = [node, ...others];
  await using sessions = new Sessions(all, { application: 'pgquorum shards', answerWithinMs: 60_000 });
  await sessions.onAll();
  const client = await sessions.on(node.name);
  await adoptEntries(client, node.name, [...(await newestMaps(all)).values()].flat());
  let left: string[] = [];
  const isEmpty = async (): Promise<boolean> => {
    left = await cleanOnce(client, sessions);
    return left.length === 0;
  };
  if (!(await until(isEmpty, { everyMs, withinMs, signal })))
    throw new PgquorumError(
      'not_ready',
      `not all replicas have all rows of ${[...new Set(left)].join(', ')} that ${node.name} has`,
    );
}

/** Returns the names of collections of which the node still has data. */
async function cleanOnce(client: pg.Client, sessions: Sessions<ClusterNode>): Promise<string[]> {
  const left: string[] = [];
  for (const { name, table, map } of await listCollections(client)) {
    if (map === undefined) continue;
    for (const shard of await shardsToClean(client, table)) {
      const entry = map.find((candidate) => candidate.shard === shard);
      const replica = (holding: string) => sessions.onIfUp(holding);
      if (
        entry === undefined ||
        !(await cleanShard({ client, table, entry, replica, isPermanent: true })).empty
      )
        left.push(name);
    }
  }
  return left;
}
