/**
 * Moves shards when nodes are added or removed. Each round reads the current map and plans what is left to do,
 * including moves that have already begun. So any process can continue after an interruption. Moves by other jobs that
 * conflict with this are undone in the map, and their jobs plan them again.
 */
import type { Paces } from '../../platform/bandwidth/pace.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { removeReplicaJob } from '../../cluster/topology/replica-request.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import { jobWaits, type JobWork } from '../../jobs/job.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { ShardPlacement, type PlacementSettings } from '../../cluster/topology/shard-placement.ts';
import { newestTopology } from '../../cluster/control/store.pg.ts';
import { collectionNamed } from '../../cluster/topology/topology.ts';
import { changeEntry, newestMaps } from './change.pg.ts';
import type { ShardEntry, ShardMap } from '../../model/shards/entry.ts';
import { shardConnection } from '../../collections/shard-map.pg.ts';
import { takeShardsJob, type ShardChange, type TakeShardsJob } from './move-request.ts';
import type { CopyPlace } from './copy-shard.pg.ts';
import { rebalanceJob } from './rebalance-job.ts';
import { modeOf, type RebalanceSettings } from '../plan/state.ts';
import { cancelMove, switchShard } from './move.pg.ts';
import { inTheWay, movesFrom, movesTo, type Preference } from './spread.ts';

export interface SpreadOptions {
  readonly cluster: string;
  /** All members that are not lost. */
  readonly nodes: readonly ClusterNode[];

  readonly placement: PlacementSettings;
  readonly keysPerSecond: number;
  readonly paces: Paces;
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly onSwitched?: (done: number, total: number) => Promise<void>;
}

export type SpreadWorkOptions = Pick<
  SpreadOptions,
  'cluster' | 'placement' | 'keysPerSecond' | 'paces' | 'logger'
> &
  RebalanceSettings;

/** For a job that continues the copy of a shard where its last run has stopped. */
export interface ChangeTracker<C extends ShardChange> {
  readonly placeOf: (move: C) => CopyPlace | null;
  readonly onCopied: (move: C, place: CopyPlace) => Promise<void>;
  readonly onSwitched: (move: C) => Promise<void>;
}

/** Several moves run at once, because a move spends most of its time waiting for logs. */
const atOnceMax = 4;
const failuresMax = 20;

/** Moves the shards to the node that placement assigns to it. */
export async function takeShards(options: SpreadOptions, node: string): Promise<void> {
  const topology = await newestTopology(options.nodes);
  const preference = await preferenceOf(options, { but: null, with: node });
  await repeat(options, node, ({ map }) => {
    const replicationFactor = collectionNamed(topology, map[0]!.collection).live?.definition
      .replicationFactor;
    return replicationFactor === undefined ? [] : movesTo(node, { map, replicationFactor }, preference);
  });
}

/** Moves all shards away from the node. The node may be lost, and then it is not in `nodes`. */
export async function giveShards(options: SpreadOptions, node: string): Promise<void> {
  const preference = await preferenceOf(options, { but: node, with: null });
  await repeat(options, node, ({ map }) => movesFrom(node, { map }, preference));
}

/** Undoes the moves away from the node that have begun but were not switched yet. */
export async function takeBackMoves(options: SpreadOptions, node: string): Promise<void> {
  const maps = await newestMaps(options.nodes);
  for (const entry of [...maps.values()].flat())
    if (entry.next !== null && entry.replicas.includes(node)) await undo(options, entry);
}

async function repeat(
  options: SpreadOptions,
  node: string,
  plan: (collection: { readonly map: ShardMap }) => ShardChange[],
): Promise<void> {
  for (;;) {
    const maps = [...(await newestMaps(options.nodes)).values()];
    const changes = maps.flatMap((map) => plan({ map }));
    const blocked = maps.flatMap((map) => inTheWay(map, node, changes));
    for (const entry of blocked) await undo(options, entry);
    if (blocked.length > 0) continue;
    if (changes.length === 0) return;
    await runChanges(options, changes);
  }
}

export const undo = (options: SpreadOptions, entry: ShardEntry): Promise<ShardEntry> =>
  changeEntry({
    ...options,

    from: entry,
    to: { replicas: entry.replicas, next: null },
  });

/** Each change must be for another shard. */
export async function runChanges<C extends ShardChange>(
  options: SpreadOptions,
  changes: readonly C[],
  tracker?: ChangeTracker<C>,
): Promise<void> {
  const waiting = [...changes];
  const failures: unknown[] = [];
  let done = 0;
  const worker = async (): Promise<void> => {
    for (let move = waiting.shift(); move !== undefined; move = waiting.shift()) {
      options.signal.throwIfAborted();
      try {
        await switchShard({
          ...options,
          move,
          copied: tracker?.placeOf(move) ?? null,
          onPhase: async (_, place) => (place === null ? undefined : tracker?.onCopied(move, place)),
        });
        done += 1;
        await tracker?.onSwitched(move);
        await options.onSwitched?.(done, changes.length);
      } catch (cause) {
        const failure = await failureOf(options, move, cause);
        if (failure === null) continue;
        failures.push(failure);
        // A problem with one shard does not stop the others. But if a node is down, the remaining moves are not tried.
        if (failures.length > failuresMax || isAway(failure)) waiting.length = 0;
      }
    }
  };
  await settled(Array.from({ length: atOnceMax }, worker));
  // Prefer an error that may go away. Then the job runs again and does all that is left.
  if (failures.length > 0) throw failures.find((one) => isAway(one) || mayPass(one)) ?? failures[0];
}

/**
 * Returns null if there is nothing to move any more. If the error will not go away, this undoes the move, because
 * writes to a moving shard also go to its new replicas.
 */
async function failureOf(options: SpreadOptions, move: ShardChange, cause: unknown): Promise<unknown> {
  if (!isPgquorumError(cause) || mayPass(cause)) return cause;
  if (cause.code === 'membership_busy')
    return new PgquorumError('not_ready', `${cause.message}: another node will be chosen`, { cause });
  if (cause.code === 'collection_not_found') {
    const isLeft = (await newestMaps(options.nodes)).has(move.collection);
    return isLeft
      ? new PgquorumError('not_ready', `${cause.message}: the collection is being created or dropped`, {
          cause,
        })
      : null;
  }
  await cancelMove({ ...options, move });
  return cause;
}

const mayPass = (cause: unknown): boolean => isPgquorumError(cause) && cause.entry.retry;

const isAway = (cause: unknown): boolean =>
  isUnreachable(cause) || (isPgquorumError(cause) && cause.code === 'replicas_unavailable');

/** Makes a job wait however long a node is down. No other job would continue the shards that have moved halfway. */
export function waitIfAway(cause: unknown): never {
  if (!isAway(cause)) throw cause;
  throw jobWaits('a node is away: the job continues when that node is back', cause);
}

/** Uses the members that are neither joining nor leaving. */
async function preferenceOf(
  { nodes, placement }: SpreadOptions,
  given: { readonly but: string | null; readonly with: string | null },
): Promise<Preference> {
  const { settled } = await lookAtMembers(nodes);
  const usable = nodes.filter(
    (node) =>
      node.name !== given.but && (node.name === given.with || settled.some((one) => one.node === node)),
  );
  const placed = new ShardPlacement(usable, placement);
  return ({ collection, shard }) => placed.nodesOf(collection, shard);
}

export interface MemberLook {
  readonly node: ClusterNode;
  readonly isUp: boolean;
}

export interface MembersLook {
  /**
   * The members that are neither joining nor leaving, and whose removal was not requested. A node that cannot be asked
   * is included, and counts as down.
   */
  readonly settled: readonly MemberLook[];
  /** True if a job is moving shards because a node was added or is being removed. */
  readonly moving: boolean;
  /** The id of a rebalance that has not ended. */
  readonly rebalancing: string | null;
}

export async function lookAtMembers(nodes: readonly ClusterNode[]): Promise<MembersLook> {
  const looks = await Promise.all(nodes.map(lookAt));
  const going = new Set(looks.flatMap((look) => look.going));
  return {
    settled: looks.filter(({ settled, node }) => settled && !going.has(node.name)),
    moving: looks.some(({ moving }) => moving),
    rebalancing: looks.find(({ rebalancing }) => rebalancing !== null)?.rebalancing ?? null,
  };
}

interface Look extends MemberLook, Pick<MembersLook, 'moving' | 'rebalancing'> {
  readonly settled: boolean;
  /** Names of nodes whose removal was requested on this node. */
  readonly going: readonly string[];
}

const lookSql = `
  select n.joining_since is null
  and not exists (select from pgquorum.member m where m.number = n.number and (m.change is not null or m.retired)) as
  settled,
    exists (select from pgquorum.job j where j.kind in ('${takeShardsJob.kind}', '${removeReplicaJob.kind}')
    and j.state in ('waiting', 'running')) as moving,
    (select j.id from pgquorum.job j where j.kind = '${rebalanceJob.kind}'
      and j.state in ('waiting', 'running') limit 1)
    as rebalancing,
    array(select j.arguments ->> 'node' from pgquorum.job j where j.kind = '${removeReplicaJob.kind}'
    and j.state in ('waiting', 'running')) as going
  from pgquorum.node n`;

async function lookAt(node: ClusterNode): Promise<Look> {
  const idle = { moving: false, rebalancing: null, going: [] };
  try {
    return await withConnection(node.address, shardConnection, async (client) => {
      const { rows } = await client.query<Omit<Look, keyof MemberLook>>(lookSql);
      return { node, isUp: true, ...(rows[0] ?? { ...idle, settled: false }) };
    });
  } catch (cause) {
    if (isUnreachable(cause)) return { node, isUp: false, settled: true, ...idle };
    throw cause;
  }
}

/** The job `take-shards` runs on the node that was added. */
export const takeShardsWork =
  (options: SpreadWorkOptions): JobWork<TakeShardsJob> =>
  async (job, { nodes }) => {
    const { node } = job.arguments;
    let { taken } = job.checkpoint ?? { taken: 0 };
    // Once it has begun, it finishes in any mode.
    if (job.checkpoint === null) {
      if (modeOf(await newestTopology(nodes), options) !== 'on') return { node, shards: 0 };
      await job.report({ done: 0, unit: 'shards' }, { taken });
    }
    await takeShards(
      {
        ...options,
        nodes,

        signal: job.signal,
        onSwitched: (done, total) => {
          taken += 1;
          // When the job runs again, it plans again. This number only shows that it makes progress.
          return job.report({ done, total, unit: 'shards' }, { taken });
        },
      },
      node,
    ).catch(waitIfAway);
    return { node, shards: taken };
  };
