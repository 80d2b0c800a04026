/**
 * The second half of a write at QUORUM or ALL: one node, the coordinator, has committed the write, and the gateway
 * waits here until enough replicas of its shard have it. QUORUM needs a majority of them, the coordinator included.
 * While a shard moves, it has two sets of replicas, and the level must be met in both. coordination.ts calls
 * `replicate`, transactions call `awaitLog`, and reads that repair replicas call `replicateFrom`.
 *
 * A write with a demand for copies or zones (demands.ts) waits here in the same way, also at ONE.
 *
 * A replica that counts towards the level has "acked" the write. Invariant: its state of the key includes the write and
 * is on disk, and it has checked in its own transaction that it expects the same replicas as the gateway. (The
 * state of a key is its row, its version and its conflicts. Merging a state twice does no harm.)
 *
 * There are three ways in which another replica acks:
 *
 *   by the log               The change log brings every write to every replica anyway. If it has been fast lately, the
 *                            gateway only waits a short time for the nearest replicas. This is the usual way.
 *   by the committed state   If the log is known to be slow, the commit of an upsert or delete returns the key's
 *                            state, and the gateway sends that to the replicas at once.
 *   by a state read later    If neither has met the level, or the write is from an earlier try, the gateway reads the
 *                            state from the coordinator or from another replica, and sends it. Only this is retried.
 *
 * Then the leases of the write are confirmed, if it has any. Nothing here undoes a write. If there are too few acks
 * at the deadline, the acknowledgement says so, and the change log still brings the write to the other replicas.
 */
import { roundTripTo, type RoutedNode } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { leaseOfShard, shardLease } from '../../tables/writers.ts';
import { keyText } from '../../model/changes/change.ts';
import { shardsFrom } from '../../model/placement/partitioning.ts';
import { everyReplica, requiredOf, type ReplicaLists } from '../../model/consistency.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { deadlineIn, isOver, remainingMs, within, type Deadline } from '../../postgres/deadline.ts';
import { staleMapTries, replicaLists } from '../replica/expected-topology.ts';
import type { LogLatency } from '../replica/log-latency.ts';
import type { Patient } from '../replica/port.ts';
import { enough, type Router } from '../routing/router.ts';
import {
  acknowledgementOf,
  addAck,
  areEnough,
  keysBelowLevel,
  type Acknowledgement,
  type Acks,
  type CommittedWrite,
  type LevelContext,
  type Obstacle,
  type PendingKey,
} from './acknowledgement.ts';
import { demandCheckOf, demandImpossible } from './demands.ts';
import type { Fencing } from './fencing.ts';
import { StateTransfer, type StateSource, type TransferContext } from './state-transfer.ts';

/** The pause before a write is sent again to a replica that was unavailable. */
const resendPauseMs = 100;
const doubtPollMs = 10;
/** A round of `awaitLog` lasts `ms`, plus `roundTrips` round trips. After a pause, the replicas are chosen again. */
const logRound = { ms: 500, roundTrips: 4, pauseMs: 50 };

interface ReplicateOptions {
  /** Whether the replicas must report it if another version of the key wins against the write. */
  readonly wantsWinners?: boolean;
  /** A request id that the replicas must remember, so that a retry finds the write on any majority. */
  readonly request?: string | undefined;
}

/** The way that is tried first for the writes of one coordinator. See the top of this file. */
type Way =
  | { readonly kind: 'log'; readonly coordinator: RoutedNode }
  | { readonly kind: 'committed-state'; readonly source: StateSource }
  | { readonly kind: 'state-read-later' };

/** The gateway waits until the change log has brought these writes of `source` to `node`. */
interface LogWait {
  readonly node: RoutedNode;
  readonly source: RoutedNode;
  readonly keys: readonly PendingKey[];
}

interface LogOptions {
  /** If set, a write counts only if its dots have this node number. */
  readonly confirming?: Promise<number | null> | undefined;
  /** If set, the replicas wait however slow the log is, until this returns true. */
  readonly isEnough?: () => boolean;
}

interface SendPlan {
  /** The sources that a round tries, the best one first. */
  readonly sourcesOf: (pending: readonly PendingKey[], round: number) => readonly StateSource[];
  readonly ifUnavailable: 'retry' | 'give-up';
}

/** Each round of sending passes this state to the next. */
interface SendProgress {
  /** The keys that have too few acks. */
  pending: readonly PendingKey[];
  /** Has the newest shard map that was read. */
  context: TransferContext;
  /** How many rounds in a row have ended because a node refused the shard map. */
  staleMaps: number;
}

interface Parts {
  readonly router: Router;
  readonly fencing: Fencing;
  readonly logger: Logger;
  /** For the error after `awaitLog`: a sentence if Kafka keeps the commits of this node from the others, or null. */
  readonly whyNotInKafka?: (node: string) => Promise<string | null>;
}

export class QuorumReplicator {
  readonly #router: Router;
  readonly #fencing: Fencing;
  readonly #logger: Logger;
  readonly whyNotInKafka: NonNullable<Parts['whyNotInKafka']>;

  constructor(parts: Parts) {
    this.whyNotInKafka = parts.whyNotInKafka ?? (() => Promise.resolve(null));
    this.#fencing = parts.fencing;
    this.#router = parts.router;
    this.#logger = parts.logger;
  }

  // Before the commit.

  /** Throws `fenced` if a majority of the nodes says that the lease that the request names is over. */
  async checkFence({ fence, level }: Pick<LevelContext, 'fence' | 'level'>): Promise<void> {
    if (fence !== undefined && level !== 'one') await this.#fencing.checkLease(fence);
  }

  /**
   * Returns why the level or the demand cannot be reached, or null if enough replicas are up. If a needed node was
   * marked as down only a moment ago, waits until it is clear whether that node is really down.
   */
  async whyUnreachable(context: LevelContext, shard: ShardNumber): Promise<PgquorumError | null> {
    const { collection, level, deadline } = context;
    const checkDemand = demandCheckOf(context, this.#router.nodes);
    if (level === 'one' && checkDemand === undefined) return null;
    const impossible = this.whyImpossible(context, [shard]);
    if (impossible !== null) return impossible;
    const currentSets = (): ReplicaLists => replicaLists(collection, shard, this.#router.nodes);
    const writable = (): Set<string> =>
      new Set(this.#nodesOf(currentSets()).flatMap((node) => (node.takesWrites ? node.name : [])));
    const areEnoughUp = (): boolean =>
      areEnough(level, { sets: currentSets(), acked: writable(), checkDemand });
    const isAvailabilityKnown = (): boolean =>
      areEnoughUp() || !this.#nodesOf(currentSets()).some((node) => node.isInDoubt);
    if (!isAvailabilityKnown()) {
      const patience = { everyMs: doubtPollMs, withinMs: remainingMs(deadline), signal: deadline.signal };
      await until(isAvailabilityKnown, patience).catch(() => undefined); // the caller is gone
    }
    if (areEnoughUp()) return null;
    const sets = currentSets();
    const shortfall = checkDemand?.(sets, writable());
    const tooFew =
      shortfall == null
        ? `fewer replicas of the shard are available than the ${requiredOf(level, sets)} that ` +
          `consistency=${level} needs`
        : `the available replicas of the shard give only ${shortfall}`;
    return new PgquorumError('replicas_unavailable', `${tooFew}; this try has written nothing`);
  }

  /** Returns an error if even all replicas of one of the shards cannot meet the demand. Default: all shards. */
  whyImpossible(context: LevelContext, shards?: readonly ShardNumber[]): PgquorumError | null {
    const { collection } = context;
    const checkDemand = demandCheckOf(context, this.#router.nodes);
    if (checkDemand === undefined) return null;
    for (const shard of shards ?? shardsFrom(collection.table, 0)) {
      const sets = replicaLists(collection, shard, this.#router.nodes);
      const shortfall = checkDemand(sets, new Set(everyReplica(sets)));
      if (shortfall !== null) return demandImpossible(collection.name, shortfall);
    }
    return null;
  }

  /** Whether a commit on this node should return the states of its keys, because the change log is slow. */
  needsCommittedState(context: LevelContext, node: RoutedNode, shard: ShardNumber): boolean {
    const { collection, level } = context;
    const checkDemand = demandCheckOf(context, this.#router.nodes);
    if (level === 'one' && checkDemand === undefined) return false;
    const sets = replicaLists(collection, shard, this.#router.nodes);
    const acks = { sets, acked: new Set([node.name]), checkDemand };
    return !areEnough(level, acks) && this.#replicasToAwait(node, acks, level).length === 0;
  }

  // After the commit.

  /** Brings writes to as many replicas as the level and the demand need. Returns how far each has come, by id. */
  async replicate(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    { wantsWinners, request }: ReplicateOptions = {},
  ): Promise<Map<string, Acknowledgement>> {
    const { collection, level } = context;
    const checkDemand = demandCheckOf(context, this.#router.nodes);
    const waits = level !== 'one' || checkDemand !== undefined;
    const keys = new Map<string, PendingKey>();
    for (const { kind, id, shard, dots, coordinator } of writes) {
      // The coordinator of a write that was only found may no longer have it. So it is asked like any replica.
      const acked = new Set(kind === 'new' || !waits ? [coordinator] : []);
      const sets = replicaLists(collection, shard, this.#router.nodes);
      keys.set(id, {
        id,
        shard,
        dots,
        request,
        acked,
        sets,
        checkDemand,
        winners: wantsWinners ? new Map() : undefined,
      });
    }
    if (waits) {
      const groups = [...Map.groupBy(writes, groupNameOf).values()];
      await Promise.all(groups.map((group) => this.#replicateGroup(context, group, keys)));
    }
    return this.#acknowledgeUnderLeases(context, writes, keys);
  }

  /**
   * Like `replicate`, but only waits for the change log, and never sends states. Used for the writes of a transaction,
   * which each replica must apply together. The caller must have checked that their nodes have a confirmed identity.
   */
  async awaitLog(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    { checksLeases }: { readonly checksLeases: boolean },
  ): Promise<Map<string, Acknowledgement>> {
    const { nodes } = this.#router;
    const { level, deadline } = context;
    let { collection } = context;
    const checkDemand = demandCheckOf(context, nodes);
    const keys = writes.map(({ kind, id, shard, dots, coordinator }) => {
      const acked = new Set(kind === 'new' ? [coordinator] : []);
      return {
        id,
        shard,
        dots,
        coordinator,
        acked,
        checkDemand,
        sets: replicaLists(collection, shard, nodes),
      };
    });
    // Replicas with another shard map refuse to answer.
    const reloadSets = async (): Promise<void> => {
      collection = await this.#reloadCollection(collection, deadline);
      for (const key of keys) key.sets = replicaLists(collection, key.shard, nodes);
    };
    const isEnough = (): boolean => keys.every((key) => areEnough(level, key));
    const runRound = async (round: number): Promise<boolean> => {
      if (round > 0) await reloadSets();
      if (isOver(deadline)) return true;
      const roundMs = logRound.ms + logRound.roundTrips * Math.max(...nodes.full.map(roundTripTo));
      const roundEnd = deadlineIn(Math.min(roundMs, remainingMs(deadline)));
      await this.#waitForLog({ collection, deadline: roundEnd }, this.#waitsOnAll(level, keys), { isEnough });
      return isEnough();
    };
    if (!(await until(runRound, { everyMs: logRound.pauseMs, deadline }))) await reloadSets();
    const keysById = new Map(keys.map((key) => [key.id, key]));
    if (checksLeases) return this.#acknowledgeUnderLeases(context, writes, keysById);
    return acknowledgementsOf(context, writes, keysById);
  }

  /**
   * Sends the states of keys from one node to the other replicas. Resolves when each key has reached its level, when no
   * more replicas can be reached, or at the deadline. `acked` of each key then names the nodes that have it. Never
   * rejects.
   */
  replicateFrom(node: RoutedNode, keys: readonly PendingKey[], context: TransferContext): Promise<void> {
    return this.#sendInRounds(context, keys, {
      sourcesOf: () => [{ kind: 'replica', node }],
      ifUnavailable: 'give-up',
    });
  }

  /** Replicates writes that have the same coordinator. */
  async #replicateGroup(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    keysById: ReadonlyMap<string, PendingKey>,
  ): Promise<void> {
    const keys = writes.map(({ id }) => keysById.get(id)!);
    const way = this.#chooseFirstWay(writes);
    switch (way.kind) {
      case 'log':
        await this.#waitForNearest(context, way.coordinator, writes, keys);
        return this.#sendStates(context, writes[0]!, keys);
      case 'committed-state':
        return this.#sendStates(context, writes[0]!, keys, way.source);
      case 'state-read-later':
        return this.#sendStates(context, writes[0]!, keys);
    }
  }

  #chooseFirstWay(writes: readonly CommittedWrite[]): Way {
    // `unchanged` names the values that a patch has not touched. They are sent only to a replica that lacks them.
    const { kind, coordinator, unchanged } = writes[0]!;
    const node = this.#router.nodes.byName(coordinator);
    if (kind === 'found' || node === undefined) return { kind: 'state-read-later' };
    const returned = writes.flatMap(({ state }) => state ?? []);
    if (returned.length === 0) return { kind: 'log', coordinator: node };
    const states = new Map(returned.map((state) => [keyText(state.key), state]));
    return { kind: 'committed-state', source: { kind: 'commit', node, unchanged, states } };
  }

  // By the log.

  /** Waits for the change log until the deadline at most, and adds the replicas that it has reached to the acks. */
  async #waitForLog(
    { collection, deadline }: Pick<LevelContext, 'collection' | 'deadline'>,
    waits: readonly LogWait[],
    { confirming, isEnough }: LogOptions,
  ): Promise<void> {
    if (waits.length === 0) return;
    const patient: Patient | undefined = isEnough && new Set();
    const arrivals = waits.map(async ({ node, source, keys }) => {
      const [confirmedNumber, arrived] = await Promise.all([
        confirming,
        this.#router.replicas.of(node).awaitWrites(source, { collection, keys }, patient),
      ]);
      for (const key of keys) {
        const isConfirmed =
          confirming === undefined || key.dots.every(({ origin }) => origin === confirmedNumber);
        if (arrived.has(key) && isConfirmed) addAck(key, node.name, arrived.get(key));
      }
    });
    const ended: Promise<unknown> =
      isEnough === undefined ? Promise.all(arrivals) : enough(arrivals, isEnough);
    await within(deadline, ended).catch(() => undefined); // the result is in `key.acked`
    patient?.forEach((giveUp) => giveUp());
  }

  /** For writes that cannot be sent directly: a wait on each replica that is up, and lacks a key below its level. */
  #waitsOnAll(
    level: Consistency,
    keys: readonly (PendingKey & { readonly coordinator: string })[],
  ): LogWait[] {
    const { nodes } = this.#router;
    const belowLevel = keysBelowLevel(level, keys);
    return nodes.all.flatMap((node) => {
      const lacks = ({ sets, acked }: PendingKey): boolean =>
        node.isUp && everyReplica(sets).includes(node.name) && !acked.has(node.name);
      const byCoordinator = Map.groupBy(belowLevel.filter(lacks), ({ coordinator }) => coordinator);
      return [...byCoordinator].map(([name, lacked]) => ({
        node,
        source: nodes.byName(name) ?? node,
        keys: lacked,
      }));
    });
  }

  /**
   * For writes that can also be sent directly: waits only for the nearest replicas. The wait ends after a few times the
   * usual lag: between 50 ms and a second, plus round trips (`patienceMs` in quorum/replica/log-latency.ts).
   */
  #waitForNearest(
    context: LevelContext,
    source: RoutedNode,
    writes: readonly CommittedWrite[],
    keys: readonly PendingKey[],
  ): Promise<void> {
    const pairs = keys.flatMap((key) =>
      this.#replicasToAwait(source, key, context.level).map((node) => ({ node, key })),
    );
    const byNode = Map.groupBy(pairs, ({ node }) => node);
    const waits = [...byNode].map(([node, own]) => ({ node, source, keys: own.map(({ key }) => key) }));

    // A replica recognizes a write by its dot: the coordinator's node number and a counter. A node that was restored
    // from a backup may use a dot twice. So an arrival counts only if the coordinator's number is confirmed. After each
    // start of a server, the replicator process confirms it by comparing the database with what the other nodes
    // remember of it (membership/identity/identity.pg.ts).
    const mustAsk = waits.length > 0 && writes.some((write) => write.isConfirmed !== true);
    const confirming = mustAsk
      ? this.#router.replicas.of(source).confirmedNumber(context.deadline)
      : undefined;
    return this.#waitForLog(context, waits, { confirming });
  }

  /**
   * Returns the replicas that the coordinator's change log reaches soonest, as many as the level and the demand need.
   * Returns none if too few replicas get the log fast enough.
   */
  #replicasToAwait(
    coordinator: RoutedNode,
    { sets, acked, checkDemand }: Acks,
    level: Consistency,
  ): RoutedNode[] {
    const latencyOf = (node: RoutedNode): LogLatency =>
      this.#router.replicas.of(node).latencyFrom(coordinator);
    const candidates = this.#nodesOf(sets)
      .filter((node) => !acked.has(node.name) && node.isUp && latencyOf(node).isFast(monotonicMs()))
      .toSorted((a, b) => latencyOf(a).usualMs - latencyOf(b).usualMs);
    const expected = { sets, acked: new Set([...acked, ...candidates.map(({ name }) => name)]), checkDemand };
    if (!areEnough(level, expected)) return [];
    // Leave out each replica that the others can replace, the slowest first. A slow one stays if its zone is needed.
    for (const { name } of candidates.toReversed()) {
      expected.acked.delete(name);
      if (!areEnough(level, expected)) expected.acked.add(name);
    }
    return candidates.filter(({ name }) => expected.acked.has(name));
  }

  // By the committed state, and by a state read later. They differ only in the source of the state.

  /** Sends the states of those keys of a group that still have too few acks. `write` is any write of the group. */
  async #sendStates(
    context: LevelContext,
    write: CommittedWrite,
    keys: readonly PendingKey[],
    committedState?: StateSource,
  ): Promise<void> {
    const belowLevel = keysBelowLevel(context.level, keys);
    if (belowLevel.length === 0 || isOver(context.deadline)) return;
    const coordinator = this.#coordinatorAsSource(write);
    await this.#sendInRounds(context, belowLevel, {
      sourcesOf: (pending, round) => {
        const best = round === 0 ? (committedState ?? coordinator) : coordinator;
        // If the coordinator has failed, its log may have brought the write to another replica before.
        const peers = this.#peersAsSources(write, pending[0]!.sets);
        return best === null ? peers : [best, ...peers];
      },
      ifUnavailable: 'retry',
    });
  }

  /** Returns null if the coordinator has left the cluster. */
  #coordinatorAsSource({ kind, coordinator, unchanged }: CommittedWrite): StateSource | null {
    const node = this.#router.nodes.byName(coordinator);
    if (node === undefined) return null;
    return kind === 'new' ? { kind: 'coordinator', node, unchanged } : { kind: 'replica', node };
  }

  #peersAsSources({ coordinator }: CommittedWrite, sets: ReplicaLists): StateSource[] {
    const peers = this.#router.nodes.inOrder(everyReplica(sets).filter((name) => name !== coordinator));
    return peers.filter((node) => node.isUp).map((node) => ({ kind: 'replica', node }));
  }

  /** Repeats rounds until the deadline: at once with a newer shard map, and after a pause if a node was unavailable. */
  async #sendInRounds(context: TransferContext, keys: readonly PendingKey[], plan: SendPlan): Promise<void> {
    const { deadline } = context;
    const progress: SendProgress = { pending: keys, context, staleMaps: 0 };
    const runRound = async (round: number): Promise<boolean> => {
      const end = await this.#trySources(plan.sourcesOf(progress.pending, round), progress);
      switch (end) {
        case 'finished':
          return true;
        case 'stale-map': {
          const collection = await this.#reloadCollection(progress.context.collection, deadline);
          progress.context = { ...context, collection };
          progress.staleMaps += 1;
          return false;
        }
        case 'unavailable':
          progress.staleMaps = 0;
          return plan.ifUnavailable === 'give-up';
      }
    };
    await until(runRound, { everyMs: () => (progress.staleMaps > 0 ? 0 : resendPauseMs), deadline });
  }

  /**
   * One round. A transfer takes the states from one source, and sends them in parallel to all replicas that are up and
   * have not acked yet. The source acks if it has the write, and so does each replica that merges the state.
   *
   * Returns `finished` if another round cannot help: the level is met, the time is over, or the refusals are final.
   */
  async #trySources(sources: readonly StateSource[], progress: SendProgress): Promise<'finished' | Obstacle> {
    const { context } = progress;
    const parts = { router: this.#router, logger: this.#logger };
    const isBlockedBy = (obstacle: Obstacle): boolean =>
      progress.pending.some((key) => key.obstacles?.has(obstacle));
    for (const key of progress.pending) key.obstacles?.clear();

    for (const source of sources) {
      await new StateTransfer(parts, context, source, progress.pending).run();
      progress.pending = keysBelowLevel(context.level, progress.pending);
      if (progress.pending.length === 0 || isOver(context.deadline)) return 'finished';
      if (isBlockedBy('stale-map') && progress.staleMaps < staleMapTries) return 'stale-map';
    }
    return isBlockedBy('unavailable') ? 'unavailable' : 'finished';
  }

  // After the replication.

  /**
   * Makes the acknowledgements, with a refusal for each write whose lease is over. There may be two leases: one that
   * the request names, and in a leased collection that of the shard's only writer. The coordinator has checked them,
   * but may not have heard of a successor. So a majority is asked now, after the replication: whoever gets the lease
   * later will find the write (fencing.ts).
   */
  async #acknowledgeUnderLeases(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    keys: ReadonlyMap<string, PendingKey>,
  ): Promise<Map<string, Acknowledgement>> {
    const { collection, level, fence, onTimeout, deadline } = context;
    const acknowledgements = acknowledgementsOf(context, writes, keys);
    const isLeased = collection.writers !== undefined;
    if (level === 'one' || (fence === undefined && !isLeased)) return acknowledgements;
    const successful = writes.filter(
      ({ id }) => acknowledgements.get(id)!.kind !== 'not-met' || onTimeout === 'degrade',
    );
    if (successful.length === 0) return acknowledgements;

    let refusals = await this.#findRefusals(context, successful, acknowledgements);
    if (isLeased && refusals.size > 0) {
      // A refusal may be needless for two reasons. The collection may no longer be leased. And a write that was found
      // counts if the current writer has it, but the level may have been met without asking that node.
      const current = await this.#reloadCollection(collection, deadline);
      const foundWrites = successful.filter(({ id, kind }) => kind === 'found' && refusals.has(id));
      await Promise.all(
        foundWrites.map(async ({ id, shard }) => {
          const writer = current.writers?.byShard[shard]?.node;
          if (writer === undefined) return;
          acknowledgements.set(
            id,
            await this.#askWriter(context, writer, keys.get(id)!, acknowledgements.get(id)!),
          );
        }),
      );
      if (current.writers === undefined || foundWrites.length > 0)
        refusals = await this.#findRefusals(
          { ...context, collection: current },
          successful,
          acknowledgements,
        );
    }
    for (const [id, refusal] of refusals) acknowledgements.set(id, { ...acknowledgements.get(id)!, refusal });
    return acknowledgements;
  }

  /** Reads the leases from a majority. Returns the errors of the writes that must not be acknowledged, by id. */
  async #findRefusals(
    { collection, fence }: LevelContext,
    writes: readonly CommittedWrite[],
    acknowledgements: ReadonlyMap<string, Acknowledgement>,
  ): Promise<Map<string, PgquorumError>> {
    const isLeased = collection.writers !== undefined;
    const fencedWrites = writes.map(({ id, shard, generation }) => ({
      acks: acknowledgements.get(id)!.acks,
      writer: isLeased
        ? { resource: leaseOfShard(collection, shard), own: shardLease(collection, shard), generation }
        : undefined,
    }));
    const errors = await this.#fencing.confirmLeases(fence, fencedWrites);
    const refusals = new Map<string, PgquorumError>();
    for (const [index, error] of errors.entries()) {
      if (error !== null) refusals.set(writes[index]!.id, error);
    }
    return refusals;
  }

  /**
   * Reads the key's state from the shard's writer, and adds that node to the acknowledgement if the state includes the
   * write. If the key is still below its level, this also sends the state to the other replicas.
   */
  async #askWriter(
    context: LevelContext,
    writer: string,
    key: PendingKey,
    acknowledgement: Acknowledgement,
  ): Promise<Acknowledgement> {
    const { acks } = acknowledgement;
    if (acks.includes(writer)) return acknowledgement;
    const node = this.#router.nodes.byName(writer);
    if (node?.isUp === true) await this.replicateFrom(node, [key], context);
    return key.acked.has(writer) ? { ...acknowledgement, acks: [...acks, writer] } : acknowledgement;
  }

  /** Reads the collection and its shard map again. If no node can be asked, the caller goes on with the old one. */
  #reloadCollection(collection: CollectionRow, deadline: Deadline): Promise<CollectionRow> {
    return this.#router.directory.newerThan(collection, deadline).catch(() => collection);
  }

  #nodesOf(sets: ReplicaLists): RoutedNode[] {
    return everyReplica(sets).flatMap((name) => this.#router.nodes.byName(name) ?? []);
  }
}

/** Writes that were found are also grouped by shard, because their shards may have moved since, to different nodes. */
const groupNameOf = ({ kind, coordinator, shard }: CommittedWrite): string =>
  kind === 'new' ? coordinator : `${coordinator} ${shard}`;

function acknowledgementsOf(
  { level }: LevelContext,
  writes: readonly CommittedWrite[],
  keys: ReadonlyMap<string, PendingKey>,
): Map<string, Acknowledgement> {
  return new Map(
    writes.map(({ id, coordinator }) => [id, acknowledgementOf(keys.get(id)!, level, coordinator)]),
  );
}
