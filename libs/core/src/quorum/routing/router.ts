/**
 * Finds a node for each item of a request. Writes, reads by id, searches, scans by filter, exports and calls about
 * conflicts all come through here.
 *
 * - Items with the same first node are sent there together.
 * - If a node fails, or cannot take the rows on which a write must build, its items go to the next nodes.
 * - If a node refuses the shard map (`stale-map`), the gateway reads the map again and retries.
 * - A write in a leased collection goes only to the writer of its shard. It waits while the shard changes its writer.
 * - If the table is locked on a node, its items go to the next nodes too. If no node can serve them, the items wait for
 *   the lock.
 * - If a node lacks the writes of a read token (`not_yet_visible`), its items go to the next nodes too. If no node can
 *   serve them, the items wait for those writes.
 * - Any other error fails only the items that were sent to that node.
 */
import { pauseForLock, type RoutedNode, type RoutedNodes } from '../../nodes/index.ts';
import type { ShardPlacement } from '../../topology/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { ShardMap } from '../../model/shards/entry.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, pause } from '../../platform/runtime.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import { timeOver, isOver, remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { otherWriterIn, requestError } from '../../postgres/request-error.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { staleMapTries } from '../replica/expected-topology.ts';
import type { Replicas } from '../replica/port.ts';
import { notYetVisible } from '../replica/token.ts';

/** The pause before the nodes are asked again for the writes of a read token. */
export const tokenPollMs = 20;

/** A node cannot take the newest rows of the node `source`, for example because only that node has a new column. */
export class TablesDiffer extends PgquorumError {
  readonly source: string;

  constructor(target: string, source: string, cause: PgquorumError) {
    super('replicas_unavailable', `node ${target} cannot take the rows of node ${source}: ${cause.detail}`, {
      cause,
    });
    this.source = source;
  }
}

export interface Routed {
  readonly shard: ShardNumber;
}

/** The routing state of a group of items that were sent to the same nodes. */
export interface RouteState<N extends RoutedNode = RoutedNode> {
  /** The collection, with the newest shard map that was read for these items. */
  readonly collection: CollectionRow;
  /** Nodes that failed, or that had none of the items. */
  readonly tried: ReadonlySet<N>;
  /** Nodes that refused the shard map. They are asked again with a newer map. */
  readonly refused: ReadonlySet<N>;
  readonly refusals: number;
  /** The last failure of a node. */
  readonly cause: unknown;
  /** The `table_busy` error of the first node whose table was locked. */
  readonly lock?: PgquorumError | undefined;
  /** A node has answered that it lacks the items. That answer is valid even if another node is locked. */
  readonly isAnswered?: true;
  /** One of the `tried` nodes lacks writes of the read token. */
  readonly isBehind?: boolean;
  /** The items have waited for the writes of the read token. A timeout is then reported as `not_yet_visible`. */
  readonly hasAwaitedWrites?: true;
}

/** The items to send to each node. Items for which no node is left have the key `undefined`. */
export type Assignment<T, N> = ReadonlyMap<N | undefined, readonly T[]>;

export type Route<T extends Routed, N extends RoutedNode = RoutedNode> =
  RouteByItem<T, N> | RouteByGroup<T, N>;

interface RouteByItem<T extends Routed, N extends RoutedNode> extends RouteWork<T, N> {
  /** The nodes that may serve an item, the best one first. */
  order(item: T, state: RouteState<N>): readonly N[];
}

/** For reads in which the best node for an item depends on the other items. */
interface RouteByGroup<T extends Routed, N extends RoutedNode> extends RouteWork<T, N> {
  readonly writes?: never;
  /** Chooses among the nodes that are not in `state.tried`. */
  assign(items: readonly T[], state: RouteState<N>): Assignment<T, N>;
}

interface RouteWork<T extends Routed, N extends RoutedNode> {
  readonly collection: CollectionRow;
  readonly deadline: Deadline;
  readonly writes?: true;
  /** If the table is locked on a node, the items wait there instead of going to another node. */
  readonly waitsForLock?: boolean;
  /** Resolves with the items for which the next node must be asked. */
  work(node: N, items: readonly T[], state: RouteState<N>): Promise<readonly T[]>;
  /**
   * Called with the items that no node has served. `node` is the node that returned the error, or null when no node was
   * left to ask. In that case `cause` is null if none of the nodes failed.
   */
  failed(items: readonly T[], cause: unknown, node: N | null): Promise<void> | void;
  /**
   * If set, a node that has refused the shard map is then asked for each shard separately, because its refusal does not
   * say which shards it lacks.
   */
  readonly partsRefused?: boolean;
}

/** The part of CollectionDirectory that finds a collection, and follows changes of its shard map. */
export interface Directory {
  get(name: string, deadline: Deadline): Promise<CollectionRow>;
  newerThan(collection: CollectionRow, deadline: Deadline): Promise<CollectionRow>;
  forget(name: string): void;
}

export interface RouterParts<N extends RoutedNode> {
  readonly replicas: Replicas<N>;
  readonly placement: ShardPlacement;
  readonly directory: Directory;
}

/**
 * Which replica gets upserts, deletes, and reads at ONE. Using the same replica for all of them lets a gateway read its
 * own writes, unless that replica is stale (`Router.freshFirst`). The primary of a leased shard is its writer. If no
 * replica is in the zone of the gateway, the primary counts as the nearest.
 */
export const usualReplica = ({ definition }: CollectionRow): 'primary' | 'nearest' =>
  definition.writes === 'leased' ? 'primary' : (definition.coordinator ?? 'nearest');

export class Router<N extends RoutedNode = RoutedNode> {
  readonly nodes: RoutedNodes<N>;
  readonly replicas: Replicas<N>;
  readonly placement: ShardPlacement;
  readonly directory: Directory;

  constructor(parts: RouterParts<N>) {
    this.nodes = parts.replicas.nodes;
    this.replicas = parts.replicas;
    this.placement = parts.placement;
    this.directory = parts.directory;
  }

  /**
   * The replicas of a shard, with the primary or the nearest first (`choice`). Nodes whose table is locked come later,
   * and down nodes last.
   */
  replicasOf(collection: CollectionRow, shard: ShardNumber, choice = usualReplica(collection)): N[] {
    const rank = (node: N): number => (node.isUp ? Number(node.locks.stopsWrites(collection.name)) : 2);
    return this.nodes
      .inOrder(this.placement.replicasOf(collection, shard), choice)
      .filter((node) => !this.nodes.lacks(node, collection.name))
      .sort((a, b) => rank(a) - rank(b));
  }

  /**
   * The nodes that may answer a read at ONE: the replicas, and the learners if every node holds the collection. A
   * learner comes first only for a gateway that has it in its zone, and no replica there. A gateway with a replica in
   * its zone writes there, and would not find its own writes on the learner.
   */
  readersOf(collection: CollectionRow, shard: ShardNumber): N[] {
    const { nodes } = this;
    const replicas = this.replicasOf(collection, shard);
    if (collection.map !== undefined || !nodes.all.some(({ isLearner }) => isLearner)) return replicas;
    const names = nodes.all.flatMap((node) =>
      node.isLearner && !nodes.lacks(node, collection.name) ? node.name : [],
    );
    const prefersLearner =
      usualReplica(collection) === 'nearest' && !replicas.some((node) => node.isUp && nodes.isNear(node));
    const isPreferred = (node: N): boolean => prefersLearner && nodes.isNear(node) && !nodes.isBehind(node);
    const rank = (node: N): number => (node.isUp ? Number(!isPreferred(node)) : 2);
    return [...replicas, ...nodes.inOrder(names, 'nearest')].sort((a, b) => rank(a) - rank(b));
  }

  /**
   * Returns these replicas of a shard, without those that are up and lag clearly more than another one that is up
   * (nodes/freshness.ts).
   */
  withoutStale(replicas: readonly N[], collection: CollectionRow, shard: ShardNumber): readonly N[] {
    const { freshness } = this.nodes;
    const nowMs = monotonicMs();
    if (freshness.isAllFresh(nowMs)) return replicas;
    const up = replicas.flatMap(({ name, isUp }) => (isUp ? name : []));
    const best = freshness.freshest(up, this.#replicasOfShard(collection, shard), nowMs);
    return replicas.filter(({ name, isUp }) => !isUp || best.includes(name));
  }

  /** The order for a read at ONE: the replicas that were not tried yet, with the stale ones after the fresh ones. */
  freshFirst(replicas: readonly N[], shard: ShardNumber, { collection, tried }: RouteState<N>): readonly N[] {
    const left = replicas.filter((node) => !tried.has(node));
    const kept = this.withoutStale(left, collection, shard);
    if (kept.length === left.length) return left;
    const rank = (node: N): number => (node.isUp ? Number(!kept.includes(node)) : 2);
    return left.toSorted((a, b) => rank(a) - rank(b));
  }

  /** The entries of the shard map for `shards`. Of the nodes `among`, each has only those that `withoutStale` keeps. */
  freshMap(collection: CollectionRow, shards: readonly ShardNumber[], among: readonly N[]): ShardMap {
    const wanted = new Set(shards);
    const entries = (collection.map ?? []).filter(({ shard }) => wanted.has(shard));
    if (this.nodes.freshness.isAllFresh(monotonicMs())) return entries;
    return entries.map((entry) => {
      const replicas = among.filter(({ name }) => entry.replicas.includes(name));
      const kept = this.withoutStale(replicas, collection, entry.shard);
      const stale = replicas.flatMap((node) => (kept.includes(node) ? [] : node.name));
      return { ...entry, replicas: entry.replicas.filter((name) => !stale.includes(name)) };
    });
  }

  /**
   * How old the node's rows of these shards may be, or 0 if they are fresh. Call this before the read: what the gateway
   * learns later says nothing about the rows that were read.
   */
  staleMs(node: N, collection: CollectionRow, shards: readonly ShardNumber[]): number {
    const { freshness } = this.nodes;
    const nowMs = monotonicMs();
    if (freshness.isAllFresh(nowMs)) return 0;
    const ageOf = (shard: ShardNumber) =>
      freshness.staleMs(node.name, this.#replicasOfShard(collection, shard), nowMs);
    return Math.max(0, ...[...new Set(shards)].map(ageOf));
  }

  #replicasOfShard(collection: CollectionRow, shard: ShardNumber) {
    return { collection: collection.name, replicas: this.placement.replicasOf(collection, shard) };
  }

  /** Resolves when each item is done or has failed. Rejects only when `failed` or `assign` throws. */
  run<T extends Routed>(items: readonly T[], route: Route<T, N>): Promise<void> {
    return this.#route(items, route, initialState(route.collection));
  }

  async #route<T extends Routed>(
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    await Promise.all(
      [...this.#assignItems(items, route, state)].flatMap(([node, group]) => {
        if (node === undefined) return [this.#waitOrFail(group, route, state)];
        const apart = route.partsRefused === true && state.refused.has(node);
        const parts = apart ? [...Map.groupBy(group, ({ shard }) => shard).values()] : [group];
        return parts.map((part) => this.#ask(node, part, route, state));
      }),
    );
  }

  #assignItems<T extends Routed>(
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Assignment<T, N> {
    if ('assign' in route) return route.assign(items, state);
    const writers = route.writes && state.collection.writers;
    const orderOf = (item: T): readonly N[] => {
      if (writers === undefined) return route.order(item, state);
      const writer = this.nodes.byName(writers.byShard[item.shard]?.node ?? '');
      return writer === undefined ? [] : [writer];
    };
    return Map.groupBy(items, (item) =>
      orderOf(item).find((node) => !state.tried.has(node) && !this.nodes.lacks(node, state.collection.name)),
    );
  }

  async #ask<T extends Routed>(
    node: N,
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    const next = { ...state, tried: new Set([...state.tried, node]) };
    let left: readonly T[];
    try {
      left = await route.work(node, items, state);
    } catch (cause) {
      if (hasCode(cause, 'table_busy'))
        return route.waitsForLock === true
          ? this.#awaitLock(items, route, { ...state, lock: cause })
          : this.#route(items, route, { ...next, lock: state.lock ?? cause });
      if (hasCode(cause, 'not_yet_visible')) return this.#route(items, route, { ...next, isBehind: true });
      const isElsewhere =
        isNodeFailure(cause) || isKind(cause, 'stale-leases') || cause instanceof TablesDiffer;
      const lacksWriter =
        isKind(cause, 'stale-map') || isElsewhere || (hasCode(cause, 'timeout') && !node.isUp);
      if (route.writes && state.collection.writers !== undefined && lacksWriter)
        return this.#awaitWriter(items, route, { ...state, cause });
      if (isKind(cause, 'stale-map') && state.refusals < staleMapTries)
        return this.#routeByNewerMap(node, items, route, state);
      if (isElsewhere) return this.#route(items, route, { ...next, cause });
      if (isKind(cause, 'stale-definition')) this.directory.forget(state.collection.name);
      const use = { collection: state.collection.name, access: route.writes ? 'write' : 'read' } as const;
      const lock = hasCode(cause, 'timeout') ? node.locks.errorFor(use) : undefined;
      if (lock !== undefined) return route.failed(items, state.lock ?? lock, node);
      if (state.hasAwaitedWrites && hasCode(requestError(cause), 'timeout'))
        return route.failed(items, notYetVisible(), node);
      return route.failed(items, cause, node);
    }
    if (left.length > 0) await this.#route(left, route, { ...next, isAnswered: true });
  }

  /**
   * Handles items for which no node is left. It is `async` so that an error of `failed` becomes a rejection. Otherwise
   * `#route` would end without handling the rejections of the groups that it has already sent.
   */
  async #waitOrFail<T extends Routed>(
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    if (route.writes && state.collection.writers !== undefined && state.tried.size === 0)
      return this.#awaitWriter(items, route, state);
    if (state.lock !== undefined && state.isAnswered === undefined)
      return this.#awaitLock(items, route, state);
    if (state.isBehind === true) return this.#awaitTokenWrites(items, route, state);
    await route.failed(items, noneLeft(state.cause), null);
  }

  /** Pauses for a table lock, and then tries all nodes again. Fails at the deadline. */
  async #awaitLock<T extends Routed>(
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    if (!(await pauseForLock(route.deadline))) return route.failed(items, state.lock, null);
    await this.#route(items, route, { ...state, tried: new Set(), lock: undefined, isBehind: false });
  }

  /** Pauses for the writes of the read token, and then tries all nodes again. Fails at the deadline. */
  async #awaitTokenWrites<T extends Routed>(
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    const { deadline } = route;
    if (remainingMs(deadline) <= tokenPollMs) return route.failed(items, notYetVisible(), null);
    await pause(tokenPollMs, deadline.signal);
    if (isOver(deadline)) return route.failed(items, notYetVisible(), null);
    await this.#route(items, route, { ...initialState<N>(state.collection), hasAwaitedWrites: true });
  }

  /** Reads the writers of the shards again, and retries. Fails at the deadline. */
  async #awaitWriter<T extends Routed>(
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    let collection: CollectionRow;
    try {
      if (isOver(route.deadline)) throw timeOver(route.deadline);
      collection = await this.directory.newerThan(state.collection, route.deadline);
    } catch (cause) {
      const isLate = isOver(route.deadline) || hasCode(cause, 'timeout');
      return route.failed(items, isLate ? noWriter(state, items[0]!) : cause, null);
    }
    await this.#route(items, route, { ...state, collection, tried: new Set() });
  }

  async #routeByNewerMap<T extends Routed>(
    node: N,
    items: readonly T[],
    route: Route<T, N>,
    state: RouteState<N>,
  ): Promise<void> {
    let collection: CollectionRow;
    try {
      collection = await this.directory.newerThan(state.collection, route.deadline);
    } catch (cause) {
      return route.failed(items, cause, null);
    }
    const refused = new Set([...state.refused, node]);
    await this.#route(items, route, { ...state, collection, refused, refusals: state.refusals + 1 });
  }
}

function initialState<N extends RoutedNode>(collection: CollectionRow): RouteState<N> {
  return { collection, tried: new Set(), refused: new Set(), refusals: 0, cause: null };
}

function noneLeft(cause: unknown): PgquorumError | null {
  if (cause === null || cause instanceof TablesDiffer) return cause;
  return hasCondition(cause, 'lease_epoch_unknown')
    ? new PgquorumError(
        'fenced',
        'no node with the shard knows this epoch of the lease; nothing was written',
        { cause },
      )
    : new PgquorumError('replicas_unavailable', 'no node with the shard could serve the request', { cause });
}

function noWriter({ collection: { name, writers }, cause }: RouteState, { shard }: Routed): PgquorumError {
  if (hasCondition(cause, 'lease_epoch_unknown')) return noneLeft(cause)!;
  // The node has confirmed that it writes the request's shards. So if the error names another writer, a foreign key or
  // a trigger has changed a row of another shard.
  const other = otherWriterIn(cause);
  if (other !== null)
    return new PgquorumError(
      'writer_elsewhere',
      `a foreign key or a trigger of ${name} changes rows that another node writes: ${other}; transfer the ` +
        'shards of these tables to one node',
      { cause },
    );
  const writer = writers?.byShard[shard]?.node;
  const why =
    writer === undefined ? 'no node holds its lease' : `${writer} holds its lease, but is down or not ready`;
  return new PgquorumError('writer_elsewhere', `shard ${shard} of ${name} got no writer in time: ${why}`, {
    cause,
  });
}

/** Resolves when enough of the asked nodes have answered, or when all have. */
export function enough(asked: readonly Promise<unknown>[], isEnough: () => boolean): Promise<void> {
  return new Promise((resolve) => {
    const check = (): void => {
      if (isEnough()) resolve();
    };
    for (const request of asked) request.then(check, check);
    void Promise.allSettled(asked).then(() => resolve());
  });
}

/**
 * Whether a query to several nodes should go on without this node. A node that joins may have no tables yet, and one
 * that leaves may lose them at any moment.
 */
export const cannotAnswer = (node: RoutedNode, cause: unknown): boolean =>
  isNodeFailure(cause) || hasCode(cause, 'overloaded') || node.isAside;
