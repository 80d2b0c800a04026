/**
 * Moves one shard from a node to another: planned -> copying -> verifying -> switching -> cleaning -> done. Writes
 * continue during the whole move.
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
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { defineJob, type JobWork } from '../../jobs/job.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { until } from '../../platform/loops.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { TopologyStore } from '../../cluster/control/store.pg.ts';
import { changeEntry, newestEntry, type ShardPlace, requireCarriedOut } from './change.pg.ts';
import type { MoveArguments, ShardChange } from './move-request.ts';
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

const lookEveryMs = 200;

/** Resolves when the old replica has nothing of the shard any more. */
export async function moveShard(options: MoveOptions): Promise<void> {
  const entry = await switchShard(options);
  failpoint('shard-switched');
  await options.onPhase('cleaning', null);
  await cleaned(options, entry);
  await options.onPhase('done', null);
}

/** Resolves when the new node is a replica and the old one is not any more. Returns the new entry. */
export async function switchShard(options: MoveOptions): Promise<ShardEntry> {
  const { move, onPhase, signal } = options;
  const place = { collection: move.collection, shard: move.shard as ShardNumber };
  let entry = await newestEntry(options.nodes, place);
  if (isSwitched(entry, move)) return entry;
  await onPhase('planned', options.copied);
  entry = await plan(options, entry);
  await requireCarriedOut(options.nodes, entry);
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

const isSwitched = ({ replicas }: ShardEntry, { from, to }: ShardChange): boolean =>
  (to === null || replicas.includes(to)) && (from === null || !replicas.includes(from));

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
    if (entry.next.join() === next.join()) {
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
 * Also waits for a node that was down during the switch and still has the role of a replica. A node that is not a
 * member any more has nothing to delete.
 */
export async function cleaned(
  { nodes, move, signal }: Pick<MoveOptions, 'nodes' | 'move' | 'signal'>,
  entry: ShardEntry,
): Promise<void> {
  const old = nodes.find((node) => node.name === move.from);
  if (old === undefined) return;
  const options = { application: 'pgquorum shards', answerWithinMs: 30_000 };
  await withConnection(old.address, options, async (client) => {
    const isCleaned = async (): Promise<boolean> => {
      const { rows } = await client.query<{ role: ShardRole; known: boolean }>(
        'select role, epoch >= $3::bigint as known from pgquorum.shard_role where collection = $1 and shard = $2',
        [entry.collection, entry.shard, entry.epoch],
      );
      // The collection was dropped, the data was deleted, or the node is a replica again.
      const [now] = rows;
      return now === undefined || (now.known && now.role !== 'leaving' && now.role !== 'joining');
    };
    await until(isCleaned, { everyMs: lookEveryMs, signal });
  });
}

/** Restores the map as it was before the move, unless the shard was already switched. */
export async function cancelMove(options: Pick<MoveOptions, 'nodes' | 'move'>): Promise<void> {
  const { move, nodes } = options;
  const place = { collection: move.collection, shard: move.shard as ShardNumber };
  const entry = await newestEntry(nodes, place);
  if (entry.next === null || entry.next.join() !== replaced(entry.replicas, move.from, move.to).join())
    return;
  await changeEntry({
    ...options,
    from: entry,
    to: { replicas: entry.replicas, next: null },
  });
}

export interface MoveJob {
  readonly arguments: MoveArguments;
  readonly unit: 'keys';
  readonly checkpoint: { readonly phase: MovePhase; readonly copied: CopyPlace | null };
  readonly result: ShardChange;
}
export const moveJob = defineJob<MoveJob>({ kind: 'move-shard', unit: 'keys', rollsBack: true });

export const moveWork =
  (options: {
    readonly cluster: string;
    readonly logger: Logger;
    readonly keysPerSecond: number;
    readonly paces: Paces;
  }): JobWork<MoveJob> =>
  async (job, { nodes }) => {
    const { by, ...move } = job.arguments;
    const before = job.checkpoint;
    const { signal } = job;
    const onPhase = (phase: MovePhase, copied: CopyPlace | null): Promise<void> =>
      job.report({ done: copied?.keys ?? before?.copied?.keys ?? 0, unit: 'keys' }, { phase, copied });
    // This includes a job that was cancelled while no process ran it.
    if (job.isRollback) await cancelMove({ nodes, move });
    else
      await moveShard({
        ...options,
        by,
        nodes,
        move,

        signal,
        copied: before?.copied ?? null,
        onPhase,
      }).catch(async (cause: unknown) => {
        // An error that will not go away ends the job. Undo the move here, because nobody else would.
        if (isPgquorumError(cause) && !cause.entry.retry) await cancelMove({ nodes, move });
        throw cause;
      });
    return move;
  };
