/**
 * A node counts as a replica of a shard from the time when a move of the shard to the node is planned, until a decision
 * releases the node. During that time it replicates to the current replicas. So writes that it has accepted while it
 * was cut off still reach them.
 *
 * Invariant: a node is released only if it refuses writes to the shard, has deleted its rows, and the current replicas
 * have applied its change log. The node deletes a row only when all replicas have that row
 * (replication/purging/cleaner.pg.ts). A node that has rows again, because it was restored from a backup, becomes a
 * replica again.
 */
import { shardMaps, type Topology } from '../../topology/index.ts';
import { everAssigned, assignedTo, shardText, type ShardEntry } from '../../model/shards/entry.ts';
import { drain } from '../../replication/index.ts';
import type { ShardCluster, ShardReplica } from './port.ts';

const drainMs = 5000;

/** Whether the node is a former replica of any shard. */
export const isFormerReplica = (topology: Topology, name: string): boolean =>
  [...shardMaps(topology).values()].some((map) => map.some(({ former }) => former?.includes(name)));

/**
 * Releases the node `own` from shards that it has cleaned, and makes it a replica again of shards of which it has rows.
 * The node must be reconciled with `topology`, so that it has its shard roles and the triggers that refuse writes.
 */
export async function reconcileFormer(
  cluster: ShardCluster,
  {
    own,
    topology,
    signal,
  }: { readonly own: ShardReplica; readonly topology: Topology; readonly signal: AbortSignal },
): Promise<void> {
  const { name } = own;
  const leftovers = new Map((await own.leftovers()).map((left) => [shardText(left), left]));
  const entries = [...shardMaps(topology).values()].flat();
  const strays = entries.filter(
    (entry) => leftovers.get(shardText(entry))?.epoch === entry.epoch && !everAssigned(entry).includes(name),
  );
  if (strays.length > 0) await cluster.decide({ kind: 'hold-shards', name, shards: strays.map(placeOf) });

  const cleaned = entries.filter(
    (entry) => entry.former?.includes(name) === true && !leftovers.has(shardText(entry)),
  );
  if (cleaned.length === 0) return;
  await using reached = await cluster.reach(cleaned.flatMap(assignedTo));
  const lags = await drain([own], reached.live, { withinMs: drainMs, signal });
  const hasLog = (other: string): boolean =>
    reached.live.some((replica) => replica.name === other) && !lags.some(({ target }) => target === other);
  const shards = cleaned.filter((entry) => assignedTo(entry).every(hasLog)).map(placeOf);
  if (shards.length > 0) await cluster.decide({ kind: 'release-shards', name, shards });
}

const placeOf = ({ collection, shard, epoch }: ShardEntry) => ({ collection, shard, epoch });
