/**
 * Moves one shard from a node to another: planned -> copying -> verifying -> switching -> cleaning -> done. Writes
 * continue during the whole move. The mover (mover.pg.ts) decides when a move runs.
 *
 * The state of a move is read from the shard map itself. So any process can continue after a kill at any step, and two
 * processes that run the same step do no harm:
 * - planned: the entry names the old replicas, and the new ones in `next`. Replication to the target starts first. The
 *   target gets the role `joining` before anything is copied (copy-shard.ts explains the rule).
 * - switching: the target becomes a replica, and the old replica becomes `leaving`. From then on, the old replica
 *   refuses requests of gateways that have the old epoch, and the gateways turn to the new replica.
 * - cleaning: the replicator of the old replica deletes the rows that all replicas have
 *   (replication/purging/cleaner.pg.ts). The old replica goes on replicating until it is released (former-replicas.ts).
 *
 * If the move is cancelled before the switch, the map becomes as it was before, and what the target has copied is
 * deleted there. After the switch there is nothing to cancel.
 */
import { edgesFor, openEdges } from '../../nodes/index.ts';
import { entryOf, type Topology } from '../../topology/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { until } from '../../platform/loops.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { changeEntry, requireAdopted } from './change.ts';
import { hasBegun, isSwitched, type ShardChange } from '../plan/planner.ts';
import { replaced, type ShardEntry } from '../../model/shards/entry.ts';
import {
  copyLeftovers,
  copyShard,
  sourcesOf,
  verifyShard,
  type CopyPlace,
  type ShardCopyOptions,
} from './copy-shard.ts';
import type { ShardCluster, ShardCopier, ShardPlace } from './port.ts';

export type MovePhase = 'planned' | 'copying' | 'verifying' | 'switching' | 'cleaning' | 'done';

export interface MoveOptions {
  readonly shards: ShardCluster;
  readonly copier: ShardCopier;
  readonly move: ShardChange;
  readonly by?: string | undefined;
  readonly signal: AbortSignal;
  /** The position that an earlier run has reached in the copy. */
  readonly copied: CopyPlace | null;
  readonly onPhase: (phase: MovePhase, copied: CopyPlace | null) => Promise<void>;
}

const pollEveryMs = 200;
const edgesWithinMs = 30_000;

/** Resolves when the new node is a replica and the old one is not any more. Returns the new entry. */
export async function switchShard(options: MoveOptions): Promise<ShardEntry> {
  const { shards, move, onPhase, signal } = options;
  const topology = await shards.topology();
  let entry = entryOf(topology, placeOf(move));
  if (isSwitched(entry, move)) return entry;
  await onPhase('planned', options.copied);
  entry = await plan(options, topology, entry);
  await requireAdopted(shards, entry);
  if (move.to !== null) await copyTo({ ...options, entry, target: move.to });
  signal.throwIfAborted();
  await onPhase('switching', null);
  failpoint('shard-verified');
  return changeEntry(shards, {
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

async function plan(options: MoveOptions, topology: Topology, entry: ShardEntry): Promise<ShardEntry> {
  const { shards, move, by, signal } = options;
  if (move.to !== null && !shards.nodes.some(({ name }) => name === move.to))
    throw new PgquorumError('node_not_found', `node ${move.to}`);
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
      // The run that planned the move may have ended before it had reconciled the nodes.
      await shards.reconcile();
      return entry;
    }
    throw new PgquorumError(
      'stale_shard_map',
      `shard ${move.shard} of ${move.collection} is already being moved`,
    );
  }
  const { collection, shard, epoch, replicas } = entry;
  const needed = edgesFor(topology, { kind: 'change-shard', collection, shard, epoch, replicas, next });
  if (!(await openEdges(shards, needed, { withinMs: edgesWithinMs, signal, by })))
    throw new PgquorumError(
      'not_ready',
      `the edges of ${move.to} have not opened yet: pgquorum status says why`,
    );
  const planned = await changeEntry(shards, {
    ...options,
    from: entry,
    to: { replicas: entry.replicas, next },
    needed: move.to === null ? [] : [move.to],
  });
  failpoint('shard-planned');
  return planned;
}

async function copyTo(copying: MoveOptions & ShardCopyOptions): Promise<void> {
  const { onPhase, copied } = copying;
  await onPhase('copying', copied);
  // If all replicas are lost forever, copy whatever the other nodes still have of the shard.
  if (sourcesOf(copying).length === 0) return copyLeftovers(copying);
  const all = await copyShard(copying, copied, (at) => onPhase('copying', at));
  await onPhase('verifying', all);
  await verifyShard(copying);
}

/**
 * Call this after `switchShard`. Resolves when the old replica has nothing of the shard any more. A node that has left
 * the cluster has nothing to delete.
 */
export async function awaitCleaning(
  options: Pick<MoveOptions, 'shards' | 'move' | 'signal' | 'onPhase'>,
): Promise<void> {
  const { shards, move, signal, onPhase } = options;
  failpoint('shard-switched');
  await onPhase('cleaning', null);
  if (shards.nodes.some(({ name }) => name === move.from)) {
    const entry = entryOf(await shards.topology(), placeOf(move));
    await using reached = await shards.reach([move.from!]);
    const [old] = reached.live;
    if (old === undefined) throw new PgquorumError('node_unreachable', `node ${move.from}`);
    // Checks the epoch too: a node that was down during the switch still has the role `replica`.
    const isCleaned = async (): Promise<boolean> => {
      const now = await old.stateOf(entry);
      // The collection was dropped, the data was deleted, or the node is a replica again.
      return now === null || (now.epoch >= entry.epoch && now.role !== 'leaving' && now.role !== 'joining');
    };
    await until(isCleaned, { everyMs: pollEveryMs, signal });
  }
  await onPhase('done', null);
}

/** Restores the map as it was before the move, unless the shard was already switched. */
export async function cancelMove({ shards, move }: Pick<MoveOptions, 'shards' | 'move'>): Promise<void> {
  const entry = entryOf(await shards.topology(), placeOf(move));
  if (hasBegun(entry, move))
    await changeEntry(shards, { from: entry, to: { replicas: entry.replicas, next: null } });
}
