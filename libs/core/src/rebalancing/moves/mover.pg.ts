/**
 * The mover brings the shard map to a goal. In each round it asks the planner (plan/planner.ts), and executes the
 * planned steps. Jobs use it, and so does the leader for shards with too few replicas.
 *
 * Invariant: only the holder of the lease `pgquorum:shard-mover` begins moves. A more urgent task takes the lease away.
 * The moves of the former holder then stay in the map, and that holder continues them when it has the lease again.
 *
 * The lease keeps tasks from working against each other. The safety of the data does not depend on it: each change of
 * the map names the epoch on which it is based (change.ts). So a rollback needs no lease.
 */
import { newestTopology, TopologyStore } from '../../topology/index.pg.ts';
import { ownLeases } from '../../leases/index.pg.ts';
import type { LeaseStore, WriterLease } from '../../leases/index.ts';
import { shardMaps, type PlacementSettings, type Topology } from '../../topology/index.ts';
import { jobWaits } from '../../jobs/job.ts';
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { hasCode, hasRetryCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import {
  planRollback,
  planRound,
  type ClusterFacts,
  type EntryUpdate,
  type Goal,
  type Round,
  type ShardChange,
} from '../plan/planner.ts';
import { changeEntry } from './change.ts';
import type { CopyPlaces } from './jobs.ts';
import { cancelMove, switchShard } from './move.ts';
import type { ShardCluster } from './port.ts';
import { shardCopier, shardsOn } from './shards.pg.ts';
import { KeptConnections } from '../../postgres/kept-connections.pg.ts';

export const moverLease = 'pgquorum:shard-mover';

/** The tasks that can hold the lease, the most urgent one first. The name of a holder begins with its task. */
const tasks = [
  'lost-node',
  'leaving-node',
  'move-shard',
  'take-shards',
  'change-factor',
  'repair',
  'rebalance',
  'planning',
] as const;

export interface MoverSettings {
  readonly cluster: string;
  readonly placement: PlacementSettings;
  readonly keysPerSecond: number;
  readonly limiters: Limiters;
  readonly logger: Logger;
}

export interface MoverOptions extends MoverSettings {
  readonly task: (typeof tasks)[number];
  /** The id of the job, or the name of the leader. */
  readonly owner: string;
  /** All nodes that are not lost. */
  readonly nodes: readonly ClusterNode[];
  readonly signal: AbortSignal;
  /** Who asked for the moves. Recorded in the history of the cluster's decisions. */
  readonly by?: string | undefined;
}

export const copyKey = ({ collection, shard, to }: ShardChange): string => `${collection} ${shard} ${to}`;

export interface MoveTracker {
  /** The positions of the shard copies that have begun. The mover resumes from these positions, and updates them. */
  readonly copies?: CopyPlaces;
  readonly onRound?: (topology: Topology) => Promise<void>;
  readonly onCopied?: () => Promise<void>;
  /** `left` counts the shards that have a further move ahead, as far as that is planned. */
  readonly onSwitched?: (move: ShardChange, left: number) => Promise<void>;
}

/** Several moves run at once, because a move spends most of its time waiting for replication to catch up. */
const atOnceMax = 4;
const failuresMax = 20;
const ttlMs = 15_000;

export class Mover implements AsyncDisposable {
  readonly #options: MoverOptions;
  readonly #shards: ShardCluster;
  readonly #leases: LeaseStore;
  #held: {
    readonly lease: WriterLease;
    readonly lost: AbortController;
    readonly signal: AbortSignal;
  } | null = null;

  constructor(options: MoverOptions) {
    this.#options = options;
    this.#shards = shardsOn(options.nodes);
    this.#leases = ownLeases({ ...options, node: { name: `${options.task} ${options.owner}` }, ttlMs });
  }

  /**
   * Resolves when the goal is reached. It takes the lease only if there is something to do, and then keeps it until
   * `release`. Throws `jobWaits` if the lease is held for a task that is at least as urgent, or if it is lost.
   */
  async run(goal: Goal, tracker: MoveTracker = {}): Promise<void> {
    await using kept = new KeptConnections();
    const shards = shardsOn(this.#options.nodes, kept);
    for (;;) {
      const facts = await this.#readFacts(kept);
      await tracker.onRound?.(facts.topology);
      const round = planRound(goal, facts);
      const { updates, moves } = round;
      if (updates.length + moves.length === 0) return;
      if (this.#held === null) await this.acquire();
      else if (updates.length > 0) await this.update(updates);
      else await this.#moveAll(goal, round, { ...tracker, shards });
    }
  }

  /** Takes the mover's lease. Returns a signal that aborts with the caller's signal, or when the lease is lost. */
  async acquire(): Promise<AbortSignal> {
    while (this.#held === null) {
      const outcome = await this.#leases
        .tryAcquire(moverLease, { signal: this.#options.signal })
        .catch((cause: unknown) => {
          if (!hasCode(cause, 'lease_lost', 'lease_ttl_too_short')) throw cause;
          throw jobWaits('the nodes answer too slowly for the lease that is needed to move shards', cause);
        });
      if (outcome.kind === 'granted') {
        const { lease } = outcome;
        const lost = new AbortController();
        lease.signal.addEventListener('abort', () => lost.abort(leaseLost()), { once: true });
        this.#held = { lease, lost, signal: AbortSignal.any([this.#options.signal, lost.signal]) };
        break;
      }
      const { holder, epoch } = outcome.by;
      if (tasks.findIndex((task) => holder.startsWith(`${task} `)) <= tasks.indexOf(this.#options.task))
        throw jobWaits(`other shards are being moved (${holder}): the job continues afterwards`);
      await this.#leases.release(moverLease, epoch);
    }
    return this.#held.signal;
  }

  /** The caller must have the lease. */
  async update(updates: readonly EntryUpdate[]): Promise<void> {
    for (const update of updates) {
      await this.#checkLease();
      await this.#updateEntry(update, this.#held!.signal);
    }
  }

  async rollBack(goal: Parameters<typeof planRollback>[0]): Promise<void> {
    for (const update of planRollback(goal, await newestTopology(this.#options.nodes)))
      await this.#updateEntry(update);
  }

  async release(): Promise<void> {
    await this.#held?.lease.release();
    this.#held = null;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.release();
    await this.#leases.close();
  }

  async #readFacts(kept: KeptConnections): Promise<ClusterFacts> {
    const { nodes, placement } = this.#options;
    await using store = new TopologyStore(nodes, kept);
    // Reconciles the nodes first: a node must know that it has become a replica before the shard's entry changes again
    // (`shardRoleAfter`).
    if (this.#held !== null) await store.reconcileNodes();
    const reachable = (await store.members()).map(({ name }) => name);
    return { topology: await store.read(), reachable, placement, nowMs: wallClockMs() };
  }

  /**
   * Throws if the lease is lost. This asks the nodes, because the signal of the lease aborts only some seconds after
   * the lease was taken away.
   */
  async #checkLease(): Promise<void> {
    const { lease, lost, signal } = this.#held!;
    if (!signal.aborted && (await lease.check()).kind === 'fenced') lost.abort(leaseLost());
    signal.throwIfAborted();
  }

  async #updateEntry({ entry, replicas }: EntryUpdate, signal?: AbortSignal): Promise<void> {
    await changeEntry(this.#shards, { from: entry, to: { replicas, next: null }, signal });
  }

  async #moveAll(
    goal: Goal,
    { moves, later = 0 }: Round,
    { shards, ...tracker }: MoveTracker & { readonly shards: ShardCluster },
  ): Promise<void> {
    const { signal } = this.#held!;
    const { copies = {} } = tracker;
    const waiting = [...moves];
    const failures: unknown[] = [];
    let left = moves.length + later;
    const moveOne = async (move: ShardChange): Promise<void> => {
      const key = copyKey(move);
      await this.#checkLease();
      await switchShard({
        shards,
        copier: shardCopier({ ...this.#options, signal }),
        by: this.#options.by,
        signal,
        move,
        copied: copies[key] ?? null,
        onPhase: async (_, place) => {
          if (place === null) return;
          copies[key] = place;
          await tracker.onCopied?.();
        },
      });
      delete copies[key];
      await tracker.onSwitched?.(move, (left -= 1));
    };
    const worker = async (): Promise<void> => {
      for (let move = waiting.shift(); move !== undefined; move = waiting.shift()) {
        try {
          await moveOne(move);
        } catch (cause) {
          signal.throwIfAborted();
          const failure = await this.#failureOf(goal, move, cause);
          if (failure === null) continue;
          failures.push(failure);
          // A problem with one shard does not stop the others. If a node is down, the remaining moves are not tried.
          const isNodeDown = isUnreachable(failure) || hasCode(failure, 'replicas_unavailable');
          if (failures.length > failuresMax || isNodeDown) waiting.length = 0;
        }
      }
    };
    await awaitAll(Array.from({ length: atOnceMax }, worker));
    // Prefer a temporary error. Then the job runs again and does all that is left.
    if (failures.length > 0)
      throw failures.find((failure) => isUnreachable(failure) || hasRetryCode(failure)) ?? failures[0];
  }

  /**
   * Returns the error to report for a failed move, or null if the collection was dropped. If the error will not go
   * away, this rolls the move back, because writes to a moving shard also go to its new replicas.
   */
  async #failureOf(goal: Goal, move: ShardChange, cause: unknown): Promise<unknown> {
    const { nodes } = this.#options;
    if (!isPgquorumError(cause) || cause.entry.retry) return cause;
    if (cause.code === 'membership_busy' && goal.kind !== 'move')
      return new PgquorumError('not_ready', `${cause.message}: another node will be chosen`, { cause });
    // Replication slots become free in a moment, when the edges of earlier moves close. If they do not, an operator
    // must allow more slots.
    if (cause.code === 'too_few_slots' && goal.kind !== 'move') return jobWaits(cause.detail, cause);
    // A copy can fail in several ways when its table is dropped.
    if (!shardMaps(await newestTopology(nodes)).has(move.collection)) return null;
    if (cause.code === 'collection_not_found')
      return new PgquorumError('not_ready', `${cause.message}: the collection is being created or dropped`, {
        cause,
      });
    await cancelMove({ shards: this.#shards, move });
    return cause;
  }
}

const leaseLost = (): PgquorumError =>
  jobWaits('the lease that is needed to move shards was lost, or taken for a more urgent task');
