/**
 * Finds rows by a filter across the nodes, a page at a time, and counts them. Lists, exports, and deletes and patches
 * by filter all read through here.
 *
 * Each node is asked only for the shards that the router assigns to it, and confirms afterwards that it still holds
 * them. If a node fails or a shard has moved, the next replica is asked. A shard that no replica answers for is an
 * error. Nothing is held open between two pages: the last key is enough to continue, on any gateway.
 */
import type pg from 'pg';
import { onFirst, type Node } from '../nodes/index.pg.ts';
import type { CollectionRow } from '../tables/catalog.pg.ts';
import { hasDemand, isMet, shortfallOf, type Demand } from '../model/consistency.ts';
import { zonesIn } from '../nodes/index.ts';
import { shardOf, shardsFrom } from '../model/placement/partitioning.ts';
import type { ShardNumber } from '../model/versioning/version.ts';
import type { Consistency } from '../platform/config/choices.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import type { Deadline } from '../postgres/deadline.ts';
import { requestError } from '../postgres/request-error.ts';
import { forUsers } from '../postgres/session.pg.ts';
import {
  checkConfirmed,
  checkStillHeld,
  isReached,
  readExpecting,
  type ReplicaRouter,
} from '../quorum/index.pg.ts';
import {
  expectAssigned,
  notYetVisible,
  replicaLists,
  type Routed,
  type RouteState,
  type Token,
} from '../quorum/index.ts';
import {
  countRows,
  countValues,
  indexesFor,
  readPage,
  sortIds,
  type Page,
  type PageWanted,
  type Selection,
  type ValueCount,
} from './page.pg.ts';

/**
 * For facets: a node that counts only some of the shards returns up to this many values of a field, because a value
 * that is rare there may be frequent elsewhere.
 */
export const valuesMax = 10_000;

export interface Scan extends Pick<Selection, 'filter'> {
  readonly collection: CollectionRow;
  readonly deadline: Deadline;
  /** Default: all. */
  readonly shards?: readonly ShardNumber[];
  /** Only replicas that have the writes of this token are read. */
  readonly token?: Token | null;
  /**
   * At QUORUM and ALL, as many replicas are read as the level needs, and a page has each row that passes the filter on
   * any of them. The values of a row may come from an outdated replica.
   */
  readonly level?: Consistency;
  /** The rows will be written. So no learner is read, which could lack this gateway's own writes. */
  readonly feedsWrite?: boolean;
  /** Beyond ONE: the replicas that are read must also be this many, and in this many zones. */
  readonly demand?: Demand | undefined;
  /** At ONE, this is called for each part of the result that comes from a stale replica. */
  readonly onStale?: (staleMs: number) => void;
}

type Read<T> = (client: pg.PoolClient, collection: CollectionRow, selection: Selection) => Promise<T>;

interface Answer<T> {
  readonly node: Node;
  readonly found: T;
}

export class RowScanner {
  readonly #router: ReplicaRouter;

  constructor(router: ReplicaRouter) {
    this.#router = router;
  }

  async count(scan: Omit<Scan, 'level'>): Promise<number> {
    const answers = await this.#ask(scan, countRows);
    return answers.reduce((sum, { found }) => sum + found, 0);
  }

  /** Returns the counts of each node that was asked. Each node counts only the shards that were assigned to it. */
  async countValues(scan: Omit<Scan, 'level'>, field: string, limit: number): Promise<ValueCount[][]> {
    const all = scan.shards?.length ?? scan.collection.table.shards;
    const answers = await this.#ask(scan, (client, collection, selection) =>
      countValues(client, collection, {
        ...selection,
        field,
        limit: selection.shards.length === all ? limit : valuesMax,
      }),
    );
    return answers.map(({ found }) => found);
  }

  /** The page may have fewer rows than the limit, or none, although more follow. */
  async page(scan: Scan & Omit<PageWanted, keyof Selection>): Promise<Page> {
    const { limit, collection, shards: all = shardsFrom(collection.table, 0) } = scan;
    const answers = await this.#ask(scan, (client, current, selection) => {
      // Ask each node for a little more than its share of the rows, so that one round usually fills the page.
      const share = Math.min(limit, Math.ceil((1.2 * limit * selection.shards.length) / all.length) + 10);
      return readPage(client, current, { ...scan, ...selection, limit: share });
    });
    return answers.length === 1 ? answers[0]!.found : this.#merge(scan, answers);
  }

  /**
   * Merges the pages of several nodes. The result stops at the lowest key at which one of the pages ends, because that
   * page's node may have more rows right after this key.
   */
  async #merge(scan: Scan & Pick<PageWanted, 'limit'>, answers: readonly Answer<Page>[]): Promise<Page> {
    const { collection, deadline, limit } = scan;
    const byId = new Map(answers.flatMap(({ found }) => found.rows.map((row) => [row.id, row] as const)));
    const ends = answers.flatMap(({ found }) => found.next ?? []);
    const ids = [...new Set([...byId.keys(), ...ends])];
    const nodes = answers.map(({ node }) => node);
    const sorted =
      ids.length < 2 ? ids : await onFirst(nodes, deadline, (client) => sortIds(client, collection, ids));
    checkOneOrder(collection, sorted, answers);
    const end = sorted.findIndex((id) => ends.includes(id));
    const rows = (end < 0 ? sorted : sorted.slice(0, end + 1)).flatMap((id) => byId.get(id) ?? []);
    return rows.length > limit
      ? { rows: rows.slice(0, limit), next: rows[limit - 1]!.id }
      : { rows, next: sorted[end] ?? null };
  }

  /**
   * Runs `read` on enough replicas of each shard. At ONE, each shard is part of exactly one answer. Waits until a
   * replica has the writes of the token.
   */
  async #ask<T>(scan: Scan, read: Read<T>): Promise<Answer<T>[]> {
    const {
      collection,
      deadline,
      level = 'one',
      demand = {},
      shards = shardsFrom(collection.table, 0),
    } = scan;
    const { nodes } = this.#router;
    const answers: Answer<T>[] = [];
    const answered = new Map(shards.map((shard) => [shard, new Set<string>()]));
    const zoneOf = zonesIn(nodes);
    const routed = shards.map((shard) => ({ shard }));
    await this.#router.run(routed, {
      collection,
      deadline,
      order: ({ shard }, state) => this.#order(shard, { level, feedsWrite: scan.feedsWrite }, state),
      work: async (node, items, { collection: current }) => {
        const asked = items.map(({ shard }) => shard);
        const staleMs = level === 'one' ? this.#router.staleMs(node, current, asked) : 0;
        const found = await this.#readOn(node, { ...scan, collection: current }, items, read);
        if (staleMs > 0) scan.onStale?.(staleMs);
        answers.push({ node, found });
        // Only the current replicas of a shard count for the level. The nodes that the shard is moving to do not have
        // all of its rows yet.
        return items.filter(({ shard }) => {
          const sets = replicaLists(current, shard, nodes).slice(0, 1);
          const names = answered.get(shard)!.add(node.name);
          return !isMet(level, sets, names) || shortfallOf(demand, sets, names, zoneOf) !== null;
        });
      },
      failed: (_items, cause) => {
        throw cause === null ? tooFew(level, demand) : requestError(cause, collection.name);
      },
    });
    return answers;
  }

  /**
   * At ONE the replica on which this gateway writes comes first, unless it is stale. At QUORUM and ALL the order is
   * the same for all shards, so that fewer nodes have to scan the table.
   */
  #order(
    shard: ShardNumber,
    { level, feedsWrite }: Pick<Scan, 'level' | 'feedsWrite'>,
    state: RouteState<Node>,
  ): readonly Node[] {
    const router = this.#router;
    if (level === 'one' && feedsWrite !== true)
      return router.freshFirst(router.readersOf(state.collection, shard), shard, state);
    const replicas = router.replicasOf(state.collection, shard);
    if (level === 'one') return router.freshFirst(replicas, shard, state);
    const { all } = this.#router.nodes;
    const rank = (node: Node): number => all.indexOf(node) + (node.isUp ? 0 : all.length);
    return replicas.toSorted((a, b) => rank(a) - rank(b));
  }

  /** Throws `not_yet_visible` if the node lacks writes of the token. */
  async #readOn<T>(
    node: Node,
    scan: Scan & Pick<PageWanted, 'byVersions'>,
    items: readonly Routed[],
    read: Read<T>,
  ): Promise<T> {
    const { collection, deadline, filter, token = null, level = 'one' } = scan;
    const shards = items.map(({ shard }) => shard);
    const named = token?.writes.filter(({ id }) => shards.includes(shardOf(id, collection.table))) ?? [];
    const expected = level === 'one' ? null : expectAssigned(collection, items, this.#router.nodes);
    const [reached, found] = await node.read(
      { collection: collection.name, access: 'read' },
      deadline,
      async (client) => {
        const purpose = 'limit' in scan ? 'page' : 'count';
        const indexes = scan.byVersions ? null : await indexesFor(client, collection, filter, purpose);
        return readExpecting(client, expected, () => [
          token === null ? Promise.resolve(true) : isReached(client, collection, token, named),
          read(client, collection, { filter, shards, indexes }),
          checkStillHeld(client, collection, shards),
          level === 'one' ? Promise.resolve() : checkConfirmed(client, node),
        ]);
      },
      forUsers,
    );
    if (!reached) throw notYetVisible();
    return found;
  }
}

const tooFew = (level: Consistency, demand: Demand): PgquorumError =>
  new PgquorumError(
    'replicas_unavailable',
    `a shard has fewer available replicas than consistency=${level} needs to find its rows` +
      (hasDemand(demand) ? ', with the copies and zones that are asked for' : ''),
  );

/**
 * Throws if the nodes sort keys differently, for example because their default collations differ. Pages would then
 * silently skip rows.
 */
function checkOneOrder(
  { name }: CollectionRow,
  sorted: readonly string[],
  answers: readonly Answer<Page>[],
): void {
  const places = new Map(sorted.map((id, at) => [id, at]));
  for (const { node, found } of answers) {
    const ids = [...found.rows.map(({ id }) => id), ...(found.next === null ? [] : [found.next])];
    if (ids.some((id, at) => at > 0 && places.get(id)! < places.get(ids[at - 1]!)!))
      throw new PgquorumError(
        'not_supported',
        `node ${node.name} sorts the keys of ${name} differently than another node; give the key columns the same ` +
          'collation on all nodes',
      );
  }
}
