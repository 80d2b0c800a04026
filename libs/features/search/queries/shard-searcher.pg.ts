/**
 * Chooses the nodes for a group of searches, and collects their rows for searcher.pg.ts. The router
 * (routing/router.ts) fails over, follows shards that move, and waits for table locks and for the writes of a read
 * token.
 *
 * If every node holds every shard, one node is asked. Otherwise the gateway asks the smallest set of live nodes that
 * together have all shards. Each shard is part of at most one answer, and a node returns only rows of the shards that
 * it is asked for. So no row is returned twice, and rows that a node should not have are never returned. Such rows
 * belong to a shard that moved away, or were written by SQL on a node without the shard.
 */
import type { Node } from '#core/nodes/index.pg.ts';
import type { OnSecondRead } from '#core/nodes/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { shardsFrom } from '#core/model/placement/partitioning.ts';
import { coverShards } from '#core/model/shards/cover.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import { requestError } from '#core/postgres/request-error.ts';
import type { ReplicaRouter } from '#core/quorum/index.pg.ts';
import type { Assignment, Routed, RouteState } from '#core/quorum/index.ts';
import type { SearchMemory } from '../codes/memory.pg.ts';
import { anyShard, NodeSearcher, type FoundRows } from './node-searcher.pg.ts';
import type { Search } from './statement.ts';

export interface SearchedShards {
  readonly answers: readonly FoundRows[];
  readonly shardsSearched: number;
}

const wholeCollection: readonly Routed[] = [{ shard: anyShard }];

export class ShardSearcher {
  readonly #router: ReplicaRouter;
  readonly #memory: SearchMemory;
  readonly #nodeSearcher: NodeSearcher;

  constructor(router: ReplicaRouter, memory: SearchMemory, onSecondRead?: OnSecondRead) {
    this.#router = router;
    this.#memory = memory;
    this.#nodeSearcher = new NodeSearcher(router, memory, onSecondRead);
  }

  /** For a collection without a shard map. All searches of `part` must have the same read token. */
  async searchWhole(
    collection: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchedShards> {
    const answers: FoundRows[] = [];
    let order: readonly Node[] = [];
    await this.#router.run(wholeCollection, {
      collection,
      deadline,
      order: ({ shard }, state) => {
        // Each call of `anyOrder` rotates the nodes. If a failover did so too, every search could begin with the node
        // that fails.
        if (state.tried.size === 0) order = this.#nodesFor(collection);
        return this.#router.freshFirst(order, shard, state);
      },
      work: async (node) => {
        answers.push(await this.#nodeSearcher.ask(node, collection, part, { shards: null, deadline }));
        return [];
      },
      failed: (_items, cause) => {
        if (cause !== null && !hasCode(cause, 'replicas_unavailable'))
          throw requestError(cause, collection.name);
        throw new PgquorumError('replicas_unavailable', 'no node could serve the request', { cause });
      },
    });
    return { answers, shardsSearched: collection.table.shards };
  }

  /** For a collection with a shard map. All searches of `part` must have the same read token and `allowPartial`. */
  async searchSharded(
    collection: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchedShards> {
    const { allowPartial } = part[0]!.request;
    const allShards = shardsFrom(collection.table, 0).map((shard) => ({ shard }));
    const checkMissing = (count: number): void => {
      if (count > 0 && !allowPartial) throw shardsUnavailable(count, allShards.length);
    };
    const answers: (FoundRows & { readonly firstShard: ShardNumber })[] = [];
    let shardsSearched = 0;
    await this.#router.run(allShards, {
      collection,
      deadline,
      assign: (items, state) => {
        // Another collection of this name has other rows, and may have more shards than are being searched.
        if (state.collection.epoch !== collection.epoch)
          throw new PgquorumError(
            'stale_shard_map',
            `collection ${collection.name} was dropped and created again during the search`,
          );
        const assignment = this.#assignShards(items, state);
        // Spare the nodes a search whose result could not be complete.
        if (state.tried.size === 0) checkMissing(assignment.get(undefined)?.length ?? 0);
        return assignment;
      },
      work: async (node, items, state) => {
        const shards = items.map(({ shard }) => shard);
        const answer = await this.#nodeSearcher.ask(node, state.collection, part, { shards, deadline });
        answers.push({ ...answer, firstShard: shards[0]! });
        shardsSearched += shards.length;
        return [];
      },
      failed: (_items, cause) => {
        // Only shards without a replica that answers may be missing, not those whose replicas are locked or behind.
        if (cause !== null && !hasCode(cause, 'replicas_unavailable'))
          throw requestError(cause, collection.name);
      },
    });
    checkMissing(allShards.length - shardsSearched);
    // The order of the nodes in a result does not depend on which node was faster.
    return { answers: answers.toSorted((a, b) => a.firstShard - b.firstShard), shardsSearched };
  }

  /** While the gateway loads the codes of the first node, it prefers an equally good node whose codes it has. */
  #nodesFor({ name }: CollectionRow): Node[] {
    const { nodes } = this.#router;
    const order = nodes.anyOrder(name);
    const [first] = order;
    if (first === undefined || !this.#memory.isLoading(first, name)) return order;
    const ready = order.find(
      (node) =>
        node.zone === first.zone &&
        node.isUp &&
        !node.isLate &&
        !node.isAside &&
        !nodes.isBehind(node) &&
        !this.#memory.isLoading(node, name),
    );
    return ready === undefined ? order : [ready, ...order.filter((node) => node !== ready)];
  }

  /**
   * Assigns the shards to as few nodes as possible. Nodes that are late or locked, that have not caught up after being
   * down, or that have refused the map, are only asked for shards that no other node has. A stale replica is not
   * asked for a shard that a fresher one has, even if that one is late.
   */
  #assignShards(
    items: readonly Routed[],
    { collection, tried, refused }: RouteState<Node>,
  ): Assignment<Routed, Node> {
    const { nodes } = this.#router;
    const candidates = this.#nodesFor(collection).filter((node) => node.isUp && !tried.has(node));
    const avoided = candidates.filter(
      (node) =>
        refused.has(node) || node.isLate || nodes.isBehind(node) || node.locks.stopsWrites(collection.name),
    );
    const willing = candidates.filter((node) => !refused.has(node));
    const cover = coverShards(
      this.#router.freshMap(
        collection,
        items.map(({ shard }) => shard),
        willing,
      ),
      candidates.map(({ name }) => name),
      new Set(avoided.map(({ name }) => name)),
    );
    const nodeOfShard = new Map<ShardNumber, Node>();
    for (const node of candidates)
      for (const shard of cover.nodes.get(node.name) ?? []) nodeOfShard.set(shard, node);
    return Map.groupBy(items, ({ shard }) => nodeOfShard.get(shard));
  }
}

const shardsUnavailable = (missing: number, total: number): PgquorumError =>
  new PgquorumError(
    'replicas_unavailable',
    `${missing} of ${total} shards have no available replica; to search only the other shards, ` +
      'send "allowPartial": true',
  );
