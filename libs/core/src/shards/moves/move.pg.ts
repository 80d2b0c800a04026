/**
 * Moves one shard from a node to another: planned -> copying -> verifying -> switching -> cleaning -> done. Writes
 * continue during the whole move. The mover (mover.pg.ts) decides when a move runs.
 *
 * The state of a move is read from the shard map itself. So any process can continue after a kill at any step, and two
 * processes that do the same do no harm:
 * - planned: the entry names the old replicas, and the new ones in `next`. The target gets the role `joining` before
 *   anything is copied (copy-shard.pg.ts explains the rule).
 * - switching: the target becomes a replica, and the old replica becomes `leaving`. From then on, the old replica
 *   refuses gateways because of the epoch, and they go to the new one.
 * - cleaning: the replicator of the old replica deletes what all replicas have (replication/purging/cleaner.pg.ts). If
 *   users still write there, these are normal writes, and they are deleted there in the same way.
 *
 * If the move is cancelled before the switch, the map becomes as it was before, and what the target has copied is
 * deleted there. After the switch there is nothing to cancel.
 */
import type { Paces } from '../../platform/bandwidth/pace.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { until } from '../../platform/loops.ts';
import { shardConnection } from '../../collections/shard-map.pg.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { TopologyStore } from '../../cluster/control/store.pg.ts';
import { changeEntry, newestEntry, type ShardPlace, requireAdopted } from './change.pg.ts';
import { hasBegun, isSwitched, type ShardChange } from '../plan/planner.ts';
import { replaced, type ShardEntry, type ShardRole } from '../../model/shards/entry.ts';
import { copyLeftovers, copyShard, verifyShard, type CopyPlace } from './copy-shard.pg.ts';

export type MovePhase = 'planned' | 'copying' | 'verifying' | 'switching' | 'cleaning' | 'done';

export interface MoveOptions {
  readonly cluster: string;
  /** All members. */
  readonly nodes: readonly ClusterNode[];
  readonly move: ShardChange;
  readonly by?: string | undefined;
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly keysPerSecond?: number;
  readonly paces?: Paces | undefined;
  /** The position of an earlier run in the copy. */
  readonly copied: CopyPlace | null;
  readonly onPhase: (phase: MovePhase, copied: CopyPlace | null) => Promise<void>;
}

const pollEveryMs = 200;

/** Resolves when the new node is a replica and the old one is not any more. Returns the new entry. */
export async function switchShard(options: MoveOptions): Promise<ShardEntry> {
  const { move, onPhase, signal } = options;
  const place = placeOf(move);
  let entry = await newestEntry(options.nodes, place);
  if (isSwitched(entry, move)) return entry;
  await onPhase('planned', options.copied);
  entry = await plan(options, entry);
  await requireAdopted(options.nodes, entry);
  if (move.to !== null) await copyTo(options, { place, entry, to: move.to });
  signal.throwIfAborted();
  await onPhase('switching', null);
  failpoint('shard-verified');
  return changeEntry({
    ...options,
    from: entry,
    to: { replicas: entry.next!, next: null },
    ...(move.to === null ? {} : { needed: [move.to], newReplica: move.to }),
  });
}

const placeOf = ({ collection, shard }: ShardChange): ShardPlace => ({
  collection,
  shard: shard as ShardNumber,
});

const nodeOf = (nodes: readonly ClusterNode[], name: string): ClusterNode => {
  const found = nodes.find((node) => node.name === name);
  if (found === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
  return found;
};

async function plan(options: MoveOptions, entry: ShardEntry): Promise<ShardEntry> {
  const { move, nodes } = options;
  if (move.to !== null) nodeOf(nodes, move.to);
  const next = replaced(entry.replicas, move.from, move.to);
  const misses =
    (move.from !== null && !entry.replicas.includes(move.from)) ||
    (move.to !== null && entry.replicas.includes(move.to));
  if (misses || next.length === 0)
    throw new PgquorumError(
      'invalid_request',
      `shard ${move.shard} of ${move.collection} is held by ${entry.replicas.join(', ')}: move it from one of ` +
        'them to a node that does not hold it',
    );
  if (entry.next !== null) {
    if (hasBegun(entry, move)) {
      // The run that planned it may have ended before it had told the nodes.
      await using store = new TopologyStore(nodes);
      await store.reconcileNodes();
      return entry;
    }
    throw new PgquorumError(
      'stale_shard_map',
      `shard ${move.shard} of ${move.collection} is already being moved`,
    );
  }
  const planned = await changeEntry({
    ...options,
    from: entry,
    to: { replicas: entry.replicas, next },
    needed: move.to === null ? [] : [move.to],
  });
  failpoint('shard-planned');
  return planned;
}

async function copyTo(
  options: MoveOptions,
  { place, entry, to }: { readonly place: ShardPlace; readonly entry: ShardEntry; readonly to: string },
): Promise<void> {
  const { nodes, onPhase, copied } = options;
  const copying = {
    ...options,
    place,
    epoch: entry.epoch,
    target: nodeOf(nodes, to),
    sources: entry.replicas.flatMap((name) => nodes.find((node) => node.name === name) ?? []),
  };
  await onPhase('copying', copied);
  // All replicas are lost forever. What other nodes still have of the shard is all that is left.
  if (copying.sources.length === 0) return copyLeftovers(copying);
  const all = await copyShard(copying, copied, (at) => onPhase('copying', at));
  await onPhase('verifying', all);
  await verifyShard(copying);
}

/**
 * Call it after the switch. Resolves when the old replica has nothing of the shard any more. A node that is not a
 * member any more has nothing to delete.
 */
export async function awaitCleaning(
  options: Pick<MoveOptions, 'nodes' | 'move' | 'signal' | 'onPhase'>,
): Promise<void> {
  const { nodes, move, signal, onPhase } = options;
  failpoint('shard-switched');
  await onPhase('cleaning', null);
  const old = nodes.find((node) => node.name === move.from);
  if (old !== undefined) await untilCleaned(old, await newestEntry(nodes, placeOf(move)), signal);
  await onPhase('done', null);
}

/** Also waits for a node that was down during the switch and still has the role of a replica. */
async function untilCleaned(old: ClusterNode, entry: ShardEntry, signal: AbortSignal): Promise<void> {
  await withConnection(old.address, shardConnection, async (client) => {
    const isCleaned = async (): Promise<boolean> => {
      const { rows } = await client.query<{ role: ShardRole; known: boolean }>(
        'select role, epoch >= $3::bigint as known from pgquorum.shard_role where collection = $1 and shard = $2',
        [entry.collection, entry.shard, entry.epoch],
      );
      // The collection was dropped, the data was deleted, or the node is a replica again.
      const [now] = rows;
      return now === undefined || (now.known && now.role !== 'leaving' && now.role !== 'joining');
    };
    await until(isCleaned, { everyMs: pollEveryMs, signal });
  });
}

/** Restores the map as it was before the move, unless the shard was already switched. */
export async function cancelMove(options: Pick<MoveOptions, 'nodes' | 'move'>): Promise<void> {
  const { move, nodes } = options;
  const place = placeOf(move);
  const entry = await newestEntry(nodes, place);
  if (hasBegun(entry, move))
    await changeEntry({ nodes, from: entry, to: { replicas: entry.replicas, next: null } });
}
