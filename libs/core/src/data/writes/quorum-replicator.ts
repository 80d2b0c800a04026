/**
 * The second half of a write at QUORUM or ALL. One node, the coordinator, has committed the write. The change log is
 * bringing it to the other replicas of its shard, and this class waits until enough of them have it. If the log is slow
 * or stands still, this class sends the state of the key directly, without the values that a patch has left unchanged.
 *
 * A replica counts towards the level on two conditions. First, it expects the same set of replicas as the gateway,
 * which it checks in its own transaction. Second, its state of the key includes the write, and is on disk. Nothing here
 * undoes a write: a write is valid from its first commit. If too few replicas answer in time, the change log still
 * brings it to the others.
 */
import type { RoutedNode } from '../../cluster/nodes/index.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { shardLease } from '../../collections/writers.ts';
import { keyText, type WriteChange } from '../../model/changes/change.ts';
import { covers } from '../../model/clocks/clock.ts';
import { dotText, sameDot } from '../../model/clocks/dot.ts';
import { isMet, everyReplica, requiredOf, type ReplicaLists } from '../../model/consistency.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import { isOver, remainingMs, within, type Deadline } from '../../postgres/deadline.ts';
import { staleMapTries, expectHolders, replicaLists } from '../../replica/expected-topology.ts';
import type { LogLatency } from '../../replica/log-latency.ts';
import type { Winner, Arrived } from '../../replica/port.ts';
import { keyOf, type Unchanged } from '../../replica/writes.ts';
import { classifyFailure, RowsNeeded } from '../../replication/index.ts';
import { enough, type Router } from '../routing/router.ts';
import {
  acknowledgedBy,
  type Acknowledgement,
  type CommittedWrite,
  type LevelContext,
  type PendingKey,
} from './acknowledgement.ts';
import { awaitLog } from './await-log.ts';
import type { Fencing } from './fencing.ts';

/** Sends the states of keys to a node, in one transaction. */
type Send = (node: RoutedNode, keys: readonly PendingKey[]) => Promise<Arrived>;

type Sending = Omit<LevelContext, 'onTimeout'>;

/** A node to read the states from. */
interface Source {
  readonly node: RoutedNode;
  /** True if this node committed the writes of this request. That commit has already checked the topology. */
  readonly hasCommitted?: boolean;
  /** States that were already read from this node after it committed the writes. */
  readonly known?: ReadonlyMap<string, WriteChange> | undefined;
  readonly unchanged?: Unchanged | undefined;
}

/** Records that a node has the write. If another write wins on that node, also records that winner. */
function addHolder(key: PendingKey, { name }: RoutedNode, winner: Winner | null | undefined): void {
  key.holders.add(name);
  key.locks?.delete(name);
  if (winner != null) key.winners?.set(name, winner);
}

/** Whether the state contains the request id, so that a node that merges the state can recognize a retry. */
const namesRequest = ({ version, losers, requests }: WriteChange, request: string | undefined): boolean =>
  request === undefined ||
  [version, ...losers.map(({ loser }) => loser), ...requests].some((one) => one.request === request);

const lacking = (level: Consistency, keys: readonly PendingKey[]): PendingKey[] =>
  keys.filter(({ sets, holders }) => !isMet(level, sets, holders));

/** Records on the key whether the failure is worth a retry: a failed node, a locked table, or an outdated shard map. */
function recordFailure(key: PendingKey, node: RoutedNode, cause: unknown): void {
  key.isLost ||= isNodeFailure(cause) || hasCode(cause, 'table_busy');
  key.isRefused ||= isKind(cause, 'stale-map');
  if (hasCode(cause, 'table_busy')) (key.locks ??= new Map()).set(node.name, cause);
}

export class QuorumReplicator {
  readonly #router: Router;
  readonly #fencing: Fencing;
  readonly #logger: Logger;

  constructor(parts: { readonly router: Router; readonly fencing: Fencing; readonly logger: Logger }) {
    this.#fencing = parts.fencing;
    this.#router = parts.router;
    this.#logger = parts.logger;
  }

  /**
   * Called before anything is written. Throws `fenced` if a majority of the nodes says that the lease of the request is
   * over.
   */
  async checkFence({ fence, level }: Pick<LevelContext, 'fence' | 'level'>): Promise<void> {
    if (fence !== undefined && level !== 'one') await this.#fencing.before(fence);
  }

  /**
   * Called before anything is written. Returns why the level cannot be reached, or null if enough replicas are up. If a
   * needed node was marked as down only a moment ago, waits until it is clear whether that node is really down.
   */
  async unreachable(
    { collection, level, deadline }: LevelContext,
    shard: ShardNumber,
  ): Promise<PgquorumError | null> {
    if (level === 'one') return null;
    const { nodes } = this.#router;
    const sets = (): ReplicaLists => replicaLists(collection, shard, nodes);
    const replicas = (): RoutedNode[] => everyReplica(sets()).flatMap((name) => nodes.byName(name) ?? []);
    const areUp = (): boolean =>
      isMet(
        level,
        sets(),
        new Set(replicas().flatMap(({ takesWrites, name }) => (takesWrites ? [name] : []))),
      );
    const isKnown = (): boolean => areUp() || !replicas().some(({ isInDoubt }) => isInDoubt);
    if (!isKnown())
      await until(isKnown, {
        everyMs: doubtPollMs,
        withinMs: remainingMs(deadline),
        signal: deadline.signal,
      }).catch(() => undefined); // the caller is gone
    if (areUp()) return null;
    return new PgquorumError(
      'replicas_unavailable',
      `fewer replicas of the shard are available than the ${requiredOf(level, sets())} that consistency=${level} ` +
        'needs; nothing was written',
    );
  }

  /** Whether the gateway will have to send a new write of this node to the replicas, because the change log is slow. */
  sendsState({ collection, level }: LevelContext, node: RoutedNode, shard: ShardNumber): boolean {
    if (level === 'one') return false;
    const key = { sets: replicaLists(collection, shard, this.#router.nodes), holders: new Set([node.name]) };
    return !isMet(level, key.sets, key.holders) && this.#deliveredByLog(node, key, level).length === 0;
  }

  /**
   * Returns the nearest replicas to which the change log will soon deliver the writes of `source`, as many as the
   * consistency level needs. Returns none if too few replicas get the log fast enough. The lag of the log differs
   * between replicas.
   */
  #deliveredByLog(
    source: RoutedNode,
    { sets, holders }: Pick<PendingKey, 'sets' | 'holders'>,
    level: Consistency,
  ): RoutedNode[] {
    const latencyOf = (node: RoutedNode): LogLatency => this.#router.replicas.of(node).latencyFrom(source);
    const coming = everyReplica(sets)
      .filter((name) => !holders.has(name))
      .flatMap((name) => this.#router.nodes.byName(name) ?? [])
      .filter((node) => node.isUp && latencyOf(node).isFast(monotonicMs()));
    const chosen: RoutedNode[] = [];
    const had = new Set(holders);
    for (const node of coming.toSorted((a, b) => latencyOf(a).usualMs - latencyOf(b).usualMs)) {
      if (isMet(level, sets, had)) break;
      chosen.push(node);
      had.add(node.name);
    }
    return isMet(level, sets, had) ? chosen : [];
  }

  /** Waits for the change log to deliver writes to other replicas, and adds those replicas to the holders. */
  async #waitForLog(
    source: RoutedNode,
    keys: readonly PendingKey[],
    { collection, deadline, level, isConfirmed }: LevelContext & { readonly isConfirmed: boolean },
  ): Promise<void> {
    const waits = keys.flatMap((key) =>
      this.#deliveredByLog(source, key, level).map((node) => ({ node, key })),
    );
    if (waits.length === 0) return;
    const confirmed = isConfirmed ? undefined : this.#router.replicas.of(source).confirmedNumber(deadline);
    const arriving = [...Map.groupBy(waits, ({ node }) => node)].map(async ([node, ofNode]) => {
      const some = ofNode.map(({ key }) => key);
      const [number, arrived] = await Promise.all([
        confirmed,
        this.#router.replicas.of(node).awaitWrites(source, { collection, keys: some }),
      ]);
      for (const key of some)
        if (arrived.has(key) && (isConfirmed || key.dots.every(({ origin }) => origin === number)))
          addHolder(key, node, arrived.get(key));
    });
    await within(deadline, Promise.all(arriving)).catch(() => undefined); // the result is in `key.holders`
  }

  /** Replicates writes from their coordinators to the other replicas. Returns the nodes that have each write. */
  async replicate(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    { wantsWinners, request }: Pick<PendingKey, 'request'> & { wantsWinners?: boolean } = {},
  ): Promise<Map<string, Acknowledgement>> {
    const { collection, level } = context;
    const spreading = new Map(
      writes.map((write): [string, PendingKey] => {
        const { id, shard, dots, coordinator, fresh } = write;
        // For a repeated write beyond ONE, ask the nodes which of them have it. At ONE, one node's record is enough.
        const holders = new Set(fresh || level === 'one' ? [coordinator] : []);
        const sets = replicaLists(collection, shard, this.#router.nodes);
        return [
          id,
          { id, shard, dots, request, holders, sets, winners: wantsWinners ? new Map() : undefined },
        ];
      }),
    );
    if (level !== 'one') {
      // Repeated writes are grouped by shard, because their shards may have moved since, each to different nodes.
      const together = Map.groupBy(writes, ({ coordinator, fresh, shard }) =>
        fresh ? coordinator : `${coordinator} ${shard}`,
      );
      await Promise.all(
        [...together.values()].map((group) =>
          this.#replicateAll(
            context,
            group,
            group.map(({ id }) => spreading.get(id)!),
          ),
        ),
      );
    }
    return this.#confirmLeases(context, writes, spreading);
  }

  /**
   * Like `replicate`, but only waits for the change log, and never sends states. Used for the writes of a transaction,
   * which each replica must apply together.
   */
  async awaitLog(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    { checksLeases }: { readonly checksLeases: boolean },
  ): Promise<Map<string, Acknowledgement>> {
    const spreading = await awaitLog(this.#router, context, writes);
    if (checksLeases) return this.#confirmLeases(context, writes, spreading);
    return acknowledgements(context, writes, spreading);
  }

  async #confirmLeases(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    spreading: ReadonlyMap<string, PendingKey>,
  ): Promise<Map<string, Acknowledgement>> {
    const { collection, level } = context;
    const acknowledged = acknowledgements(context, writes, spreading);
    if (level === 'one' || (context.fence === undefined && collection.writers === undefined))
      return acknowledged;
    const newer = (): Promise<CollectionRow> => this.#newerThan(collection, context.deadline);
    const isOn = async (name: string, { id }: CommittedWrite): Promise<boolean> => {
      const [node, key] = [this.#router.nodes.byName(name), spreading.get(id)!];
      if (node?.isUp === true) await this.replicateFrom(node, [key], context);
      return key.holders.has(name);
    };
    return confirmLeases({ ...context, fencing: this.#fencing, newer, isOn }, writes, acknowledged);
  }

  /** Replicates the writes of one coordinator. If a replica is unreachable, retries until the deadline. */
  async #replicateAll(
    context: LevelContext,
    writes: readonly CommittedWrite[],
    spreading: readonly PendingKey[],
  ): Promise<void> {
    const { level, deadline } = context;
    const { nodes } = this.#router;
    const { coordinator, fresh, unchanged } = writes[0]!;
    const first = nodes.byName(coordinator);
    const states = writes.flatMap(({ state }) => state ?? []);
    const known =
      states.length === 0 ? undefined : new Map(states.map((state) => [keyText(state.key), state]));
    const isConfirmed = writes.every((write) => write.isConfirmed === true);
    if (first !== undefined && fresh && known === undefined)
      await this.#waitForLog(first, spreading, { ...context, isConfirmed });
    const left = lacking(level, spreading);
    if (left.length === 0 || isOver(deadline)) return;
    // If the coordinator is gone, another replica may have the states.
    const sourcesOf = ([key]: readonly PendingKey[], round: number): Source[] => {
      const committed = fresh
        ? { hasCommitted: true, known: round === 0 ? known : undefined, unchanged }
        : {};
      const others = nodes.inOrder(everyReplica(key!.sets).filter((name) => name !== coordinator));
      return [
        ...(first === undefined ? [] : [{ node: first, ...committed }]),
        ...others.filter(({ isUp }) => isUp).map((node) => ({ node })),
      ];
    };
    await this.#sendInRounds(left, context, { sourcesOf, waitsForLost: true });
  }

  /**
   * Sends the states of keys from one node to the other replicas. Resolves when each key has reached its level, when no
   * more replicas can be reached, or at the deadline. `holders` of each key then names the nodes that have it. Never
   * rejects.
   */
  replicateFrom(node: RoutedNode, keys: readonly PendingKey[], sending: Sending): Promise<void> {
    return this.#sendInRounds(keys, sending, { sourcesOf: () => [{ node }], waitsForLost: false });
  }

  /**
   * Sends states in rounds. A round tries one source node after the other. The next round begins at once if a node has
   * a newer shard map, and after a pause if a node could not be reached.
   */
  async #sendInRounds(
    keys: readonly PendingKey[],
    sending: Sending,
    {
      sourcesOf,
      waitsForLost,
    }: {
      readonly sourcesOf: (left: readonly PendingKey[], round: number) => readonly Source[];
      readonly waitsForLost: boolean;
    },
  ): Promise<void> {
    const { level, deadline } = sending;
    let [left, collection, refusals] = [keys, sending.collection, 0];
    const isDone = async (round: number): Promise<boolean> => {
      for (const key of left) key.isLost = key.isRefused = false;
      for (const source of sourcesOf(left, round)) {
        await this.#sendFrom(source, left, { ...sending, collection });
        left = lacking(level, left);
        if (left.length === 0 || isOver(deadline)) return true;
        if (refusals < staleMapTries && left.some(({ isRefused }) => isRefused)) {
          refusals += 1;
          collection = await this.#newerThan(collection, deadline);
          return false;
        }
      }
      refusals = 0;
      return !waitsForLost || !left.some(({ isLost }) => isLost);
    };
    await until(isDone, { everyMs: () => (refusals > 0 ? 0 : lostPauseMs), deadline });
  }

  /** Reads the states from the source, and sends them once. */
  async #sendFrom(source: Source, keys: readonly PendingKey[], sending: Sending): Promise<void> {
    const { collection, deadline } = sending;
    const states = await this.#statesOf(source, keys, sending);
    for (const [key, { version, seen }] of states) {
      const isOther = key.winners !== undefined && !sameDot(version.dot, key.dots[0]!);
      addHolder(key, source.node, isOther ? { version, seen: seen ?? version.clock } : null);
    }
    let whole: Promise<typeof states> | undefined;
    // The states may leave out unchanged values. A replica that needs the whole rows gets them in a second call of its
    // own, so that it need not wait for another replica that does not answer.
    const send: Send = async (node, some) => {
      const sendFrom = (from: typeof states): Promise<Arrived> =>
        this.#router.replicas.of(node).mergeStates(
          collection,
          some.map((key) => from.get(key)!),
          deadline,
          some.filter(({ winners }) => winners !== undefined),
        );
      try {
        return await sendFrom(states);
      } catch (cause) {
        if (!(cause instanceof RowsNeeded)) throw cause;
        const found = await (whole ??= this.#statesOf({ ...source, unchanged: undefined }, keys, sending));
        if (!some.every((key) => found.has(key))) throw cause;
        return sendFrom(found);
      }
    };
    // Errors are ignored, because `holders` of each key shows which nodes have it.
    await within(deadline, this.#send([...states.keys()], send, sending)).catch(() => undefined);
  }

  /** Returns the states of the keys on the source node. Leaves out a key if the source lacks its write. */
  async #statesOf(
    source: Source,
    keys: readonly PendingKey[],
    sending: Sending,
  ): Promise<ReadonlyMap<PendingKey, WriteChange>> {
    const { known, node } = source;
    const { collection } = sending;
    const textOf = ({ id }: PendingKey): string => keyText(keyOf(collection, id));
    const isKnown = (key: PendingKey): boolean =>
      known?.has(textOf(key)) === true && namesRequest(known.get(textOf(key))!, key.request);
    const states = keys.every(isKnown) ? known! : await this.#read(source, keys, sending);
    const found = new Map<PendingKey, WriteChange>();
    for (const key of keys) {
      const state = states.get(textOf(key));
      const seen = state?.seen ?? state?.version.clock;
      if (seen === undefined || !key.dots.every((dot) => covers(seen, dot))) continue;
      // The state must name the request, unless it comes from the coordinator. If the coordinator does not remember the
      // request, a trigger has skipped the write, and no node remembers it.
      const isCoordinator = key.dots.some(({ origin }) => this.#router.nodes.nameOf(origin) === node.name);
      if (isCoordinator || namesRequest(state!, key.request)) found.set(key, state!);
    }
    return found;
  }

  /** Returns an empty map if the states cannot be read. */
  async #read(
    { node, hasCommitted = false, unchanged }: Source,
    keys: readonly PendingKey[],
    { collection, deadline }: Sending,
  ): Promise<ReadonlyMap<string, WriteChange>> {
    try {
      return await this.#router.replicas.of(node).readStates({
        table: collection.table,
        keys: keys.map(({ id }) => keyOf(collection, id)),
        // Only the node that committed the writes is known to have them on disk. Another node may have applied them
        // without having flushed yet.
        durable: new Set(hasCommitted ? keys.flatMap(({ dots }) => dots.map(dotText)) : []),
        deadline,
        expected: hasCommitted ? null : expectHolders(collection, keys, this.#router.nodes),
        unchanged,
        request: keys[0]?.request,
      });
    } catch (cause) {
      for (const key of keys) {
        recordFailure(key, node, cause);
        key.wasStranded ||= hasCommitted;
      }
      this.#logger.debug({ err: cause, node: node.name }, 'a write could not be read for its replication');
      return new Map();
    }
  }

  /** Sends states to the replicas that lack them. Each node gets its states in one transaction. */
  async #send(keys: readonly PendingKey[], send: Send, { collection, level }: Sending): Promise<void> {
    const { nodes } = this.#router;
    const due = keys.flatMap((key) => {
      key.sets = replicaLists(collection, key.shard, nodes);
      const names = everyReplica(key.sets).filter((name) => !key.holders.has(name));
      const up = names.flatMap((name) => nodes.byName(name) ?? []).filter((node) => node.takesWrites);
      key.isLost ||= up.length < names.length;
      return up.map((node) => ({ node, key }));
    });
    const deliver = async (node: RoutedNode, some: readonly PendingKey[]): Promise<unknown> => {
      try {
        const arrived = await send(node, some);
        for (const key of some) addHolder(key, node, arrived.get(key));
      } catch (cause) {
        // Send the keys one by one, so that a row that the node can never accept does not block the others. Applying
        // the change log does the same.
        if (some.length > 1 && classifyFailure(cause).kind === 'poison')
          return Promise.all(some.map((key) => deliver(node, [key])));
        for (const key of some) recordFailure(key, node, cause);
        const about = { err: cause, node: node.name, collection: collection.name };
        this.#logger.debug(about, 'a replica did not accept a write');
      }
      return undefined;
    };
    const sent = [...Map.groupBy(due, ({ node }) => node)]
      .map(([node, ofNode]) => ({ node, some: ofNode.map(({ key }) => key) }))
      .filter(({ some }) => lacking(level, some).length > 0)
      .map(({ node, some }) => deliver(node, some));
    await enough(sent, () => lacking(level, keys).length === 0);
  }

  /**
   * Reloads the collection with its shard map. If no node can be asked, returns the given collection, and the caller
   * retries with it.
   */
  #newerThan(collection: CollectionRow, deadline: Deadline): Promise<CollectionRow> {
    return this.#router.directory.newerThan(collection, deadline).catch(() => collection);
  }
}

const acknowledgements = (
  { level }: LevelContext,
  writes: readonly CommittedWrite[],
  spreading: ReadonlyMap<string, PendingKey>,
): Map<string, Acknowledgement> =>
  new Map(
    writes.map(({ id, coordinator }) => {
      const { holders, sets, locks, winners, wasStranded } = spreading.get(id)!;
      return [id, { ...acknowledgedBy(holders, { level, sets, coordinator, locks }), winners, wasStranded }];
    }),
  );

/** The pause before a write is sent again to a replica that could not be reached. */
const lostPauseMs = 100;
const doubtPollMs = 10;

/*
 * The last step of a write beyond ONE: confirms the caller's lease, and the lease of the shard's writer (fencing.ts).
 */

export interface Confirming extends LevelContext {
  readonly fencing: Fencing;
  /** Reads the collection again. */
  readonly newer: () => Promise<CollectionRow>;
  /** Whether this node has the write on disk. */
  readonly isOn: (node: string, write: CommittedWrite) => Promise<boolean>;
}

/** Adds a refusal to the acknowledgements of writes whose lease is over. */
async function confirmLeases(
  confirming: Confirming,
  writes: readonly CommittedWrite[],
  acknowledged: Map<string, Acknowledgement>,
): Promise<Map<string, Acknowledgement>> {
  const { collection, fence, onTimeout, fencing, newer } = confirming;
  const done = writes.filter(({ id }) => acknowledged.get(id)!.met || onTimeout === 'degrade');
  if (done.length === 0) return acknowledged;
  const refusalsIn = ({ writers }: CollectionRow) =>
    fencing.after(
      fence,
      done.map(({ id, shard, generation }) => ({
        acks: acknowledged.get(id)!.acks,
        writer: writers === undefined ? undefined : { resource: shardLease(collection, shard), generation },
      })),
    );
  let refusals = await refusalsIn(collection);
  if (collection.writers !== undefined && refusals.some((refusal) => refusal !== null)) {
    // Read the collection again: the writers' leases may have ended because the collection is no longer leased.
    const now = await newer();
    const repeated = done.filter(({ fresh }, at) => !fresh && refusals[at] !== null);
    await Promise.all(
      repeated.map((write) => askWriter({ ...confirming, collection: now }, write, acknowledged)),
    );
    if (now.writers === undefined || repeated.length > 0) refusals = await refusalsIn(now);
  }
  for (const [at, { id }] of done.entries())
    if (refusals[at] !== null) acknowledged.set(id, { ...acknowledged.get(id)!, refusal: refusals[at]! });
  return acknowledged;
}

/**
 * Adds the shard's writer to the acknowledgements if it has the write. A repeated write counts only if the writer has
 * it, but the quorum may have been reached without the writer.
 */
async function askWriter(
  { collection, isOn }: Confirming,
  write: CommittedWrite,
  acknowledged: Map<string, Acknowledgement>,
): Promise<void> {
  const writer = collection.writers?.byShard[write.shard]?.node;
  const before = acknowledged.get(write.id)!;
  if (writer !== undefined && !before.acks.includes(writer) && (await isOn(writer, write)))
    acknowledged.set(write.id, { ...before, acks: [...before.acks, writer] });
}
