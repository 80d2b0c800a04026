/**
 * Reads by id. At ONE, the first live node of the shard that knows the key answers. The first node is the one on which
 * this gateway writes, unless that node has failed or is stale. If a replica in the gateway's zone does not know the
 * key, other zones are not asked. For other levels see level-reader.ts.
 */
import { firstAnswer, type Attempt, type OnSecondRead, type RoutedNode } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { isKind } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import type { StoredRow } from '../replica/port.ts';
import { checkTokenOf, notYetVisible, type Token } from '../replica/token.ts';
import type { KeyItem } from '../replica/writes.ts';
import { tokenPollMs, usualReplica, type Router } from '../routing/router.ts';
import type { LevelContext } from '../writes/acknowledgement.ts';
import type { ParsedItem } from '../writes/item.ts';
import { isNotFound } from '../writes/request.ts';
import type { Locate } from '../writes/write-executor.ts';
import type { LevelReader } from './level-reader.ts';
import { notThere, resultOf, type ReadResult, type StoredVector } from './stored-vector.ts';

/**
 * If a node has not answered a read after this time, the node is probed. If it does not answer the probe within the
 * same time, it counts as stalled, and another node is read. A node that is only slow is awaited, because others may
 * not have the latest writes yet.
 */
const stalledMs = 250;
/** The shorter wait for a node that has already been silent for `stalledMs`. */
const knownStalledMs = 25;

export interface ReadCallOptions {
  readonly deadline: Deadline;
  readonly siblings: boolean;
  readonly columns?: boolean | undefined;
  readonly token: Token | null;
  readonly level: Consistency;
}

export class Reader {
  readonly #router: Router;
  readonly #levels: LevelReader;
  readonly #onSecondRead: OnSecondRead | undefined;

  constructor(options: {
    readonly router: Router;
    readonly levels: LevelReader;
    readonly onSecondRead?: OnSecondRead;
  }) {
    this.#router = options.router;
    this.#onSecondRead = options.onSecondRead;
    this.#levels = options.levels;
  }

  async get(collection: CollectionRow, item: KeyItem, options: ReadCallOptions): Promise<StoredVector> {
    const [found] = await this.getAll(collection, [{ ok: true, item }], options);
    if (found === undefined) throw new PgquorumError('internal', 'a read gave no result');
    if ('error' in found) throw found.error;
    return found;
  }

  async getAll(
    collection: CollectionRow,
    parsed: readonly ParsedItem<KeyItem>[],
    options: ReadCallOptions,
  ): Promise<ReadResult[]> {
    const items = parsed.flatMap((parsedItem) => (parsedItem.ok ? [parsedItem.item] : []));
    const found = await this.#untilSeen(collection, items, options);
    return parsed.map((parsedItem) =>
      parsedItem.ok ? found.get(parsedItem.item.id)! : { id: parsedItem.id, error: parsedItem.error },
    );
  }

  /**
   * Finds a node that has each key, for deletes whose coordinator lacks the key (writes/write-executor.ts). At ONE, no
   * node is asked.
   */
  async locate(
    { collection, deadline, level }: LevelContext,
    missed: readonly ParsedItem<KeyItem>[],
  ): ReturnType<Locate> {
    if (level === 'one' || missed.length === 0) return { preferred: new Map(), unknown: [] };
    const found = await this.getAll(collection, missed, {
      deadline,
      siblings: false,
      token: null,
      level: 'quorum',
    });
    return {
      preferred: new Map(found.flatMap((result) => ('error' in result ? [] : [[result.id, result.node]]))),
      unknown: found.flatMap((result) => ('error' in result && !isNotFound(result) ? [result] : [])),
    };
  }

  /** Reads the keys. With a token, waits until its writes have arrived. */
  async #untilSeen(
    collection: CollectionRow,
    items: readonly KeyItem[],
    options: ReadCallOptions,
  ): Promise<Map<string, ReadResult>> {
    const { token, level, deadline } = options;
    if (token !== null) checkTokenOf(token, collection.name);
    const all = new Map<string, ReadResult>();
    let waiting = items;
    const areSeen = async (): Promise<boolean> => {
      const reading =
        level === 'one'
          ? this.#atOne(collection, waiting, options)
          : this.#levels.read(collection, waiting, { ...options, level });
      const found = await reading.catch((cause: unknown) => {
        if (all.size > 0 && hasCode(cause, 'timeout')) return new Map<string, ReadResult>();
        throw cause;
      });
      // If the time runs out in a later try, `not_yet_visible` remains the answer.
      for (const [id, result] of found)
        if (!(all.has(id) && 'error' in result && hasCode(result.error, 'timeout'))) all.set(id, result);
      waiting = waiting.filter(({ id }) => isNotYetVisible(all.get(id)!));
      return waiting.length === 0;
    };
    await until(areSeen, { everyMs: tokenPollMs, deadline, reserveMs: 0 });
    return all;
  }

  /** Reads each key from the first node of its shard that knows it. */
  async #atOne(
    collection: CollectionRow,
    items: readonly KeyItem[],
    options: ReadCallOptions,
  ): Promise<Map<string, ReadResult>> {
    const found = new Map<string, ReadResult>();
    /** Why nodes returned no row for a key: the key is `unknown`, or the node is `behind` the token's writes. */
    const answered = new Map<KeyItem, 'unknown' | 'behind'>();
    /** The keys that a replica in this zone has reported as unknown. */
    const unknownHere = new Set<KeyItem>();
    /** For each unknown key, the `staleMs` of the freshest node that has reported it. */
    const unknownFor = new Map<KeyItem, number>();
    const { nodes } = this.#router;
    await this.#router.run(items, {
      collection,
      deadline: options.deadline,
      // Nodes that refused the shard map come last: the map may name a node that has not copied the shard yet.
      order: (item, state) =>
        this.#router
          .freshFirst(this.#router.readersOf(state.collection, item.shard), item.shard, state)
          .filter((node) => nodes.isNear(node) || !unknownHere.has(item))
          .filter((node) => !node.isLearner || answered.get(item) !== 'unknown')
          .toSorted((a, b) => Number(state.refused.has(a)) - Number(state.refused.has(b))),
      partsRefused: true,
      work: async (node, asked, { collection: current, refused }) => {
        let read: NodeRows;
        try {
          read = await this.#readInTime(node, current, asked, options);
        } catch (cause) {
          // The node refuses even the newest shard map. Skip the node if other nodes have already answered for all of
          // these items.
          if (isKind(cause, 'stale-map') && refused.has(node) && asked.every((item) => answered.has(item)))
            return asked;
          throw cause;
        }
        if (read.rows !== null && this.#speaksForZone(read.node, current))
          for (const item of asked) unknownHere.add(item);
        return asked.filter((item) => {
          const row = read.rows?.get(item.id);
          if (row !== undefined) found.set(item.id, this.#resultOf(row, read));
          else if (answered.get(item) !== 'behind') {
            answered.set(item, read.rows === null ? 'behind' : 'unknown');
            unknownFor.set(item, Math.min(unknownFor.get(item) ?? Infinity, read.staleMs));
          }
          return row === undefined;
        });
      },
      failed: (left, cause, node) => {
        if (node !== null) throw requestError(cause, collection.name);
        for (const item of left) {
          const answer = answered.get(item);
          if (answer === undefined && isPgquorumError(cause) && cause.code !== 'replicas_unavailable')
            throw cause;
          found.set(
            item.id,
            answer === 'unknown'
              ? notThere(item.id, unknownFor.get(item))
              : answers[answer ?? 'none'](item.id),
          );
        }
      },
    });
    return found;
  }

  /**
   * Whether other zones can be skipped if this node does not know a key. True only if this gateway has been sending its
   * writes to this node. Otherwise the gateway's own writes may still be in another zone.
   */
  #speaksForZone(node: RoutedNode, collection: CollectionRow): boolean {
    const { nodes } = this.#router;
    return (
      usualReplica(collection) === 'nearest' &&
      nodes.isNear(node) &&
      node.takesWrites &&
      !nodes.isBehind(node) &&
      !node.locks.stoppedWrites(collection.name)
    );
  }

  #resultOf(row: StoredRow, { node, staleMs }: NodeRows): ReadResult {
    return resultOf(row, {
      node: node.name,
      staleMs,
      nameOf: (number) => this.#router.nodes.nameOf(number),
    });
  }

  /** Reads from this node. If it seems to hang, reads from another one that holds all of the items. */
  async #readInTime(
    node: RoutedNode,
    collection: CollectionRow,
    items: readonly KeyItem[],
    options: ReadHeldOptions,
  ): Promise<NodeRows> {
    const shards = items.map(({ shard }) => shard);
    const readOn = async (from: RoutedNode, deadline: Deadline): Promise<NodeRows> => ({
      node: from,
      staleMs: this.#router.staleMs(from, collection, shards),
      rows: await this.#router.replicas.of(from).readRows({ collection, items, deadline }, options),
    });
    let askedTwice = false;
    const { answer } = await firstAnswer({
      deadline: options.deadline,
      lateAfterMs: node.silentMs < stalledMs ? stalledMs : knownStalledMs,
      first: (deadline) => readOn(node, deadline),
      second: (): Attempt<NodeRows> | null => {
        const other = this.#otherThan(node, collection, items);
        if (other === null) return null;
        return async (deadline) => {
          // If the first node answers the probe, it is only slow. The error then ends this second read, and the first
          // read continues.
          if (await node.isProbed(Math.max(0, stalledMs - node.silentMs))) throw notYetVisible();
          askedTwice = true;
          const read = await readOn(other, deadline);
          // A row that is missing or deleted on the second node may still be on its way there. Only the first node can
          // say that the row does not exist.
          if (items.some(({ id }) => read.rows?.get(id)?.present !== true)) throw notYetVisible();
          return read;
        };
      },
    });
    const outcome = answer.node === node ? 'lost' : 'won';
    if (askedTwice) this.#onSecondRead?.({ late: node.name, outcome });
    return answer;
  }

  /** Returns another node that holds the shards of all items, and is not clearly staler. */
  #otherThan(node: RoutedNode, collection: CollectionRow, items: readonly KeyItem[]): RoutedNode | null {
    const { nodes, placement } = this.#router;
    const replicaNames = items.map(({ shard }) => placement.replicasOf(collection, shard));
    const others = nodes
      .inOrder(replicaNames[0]!, usualReplica(collection))
      .filter((peer) => peer !== node && peer.isUp && !nodes.lacks(peer, collection.name));
    const able = others.filter(
      (peer) => peer.silentMs < stalledMs && replicaNames.every((names) => names.includes(peer.name)),
    );
    const fresh = items.map(({ shard }) => this.#router.withoutStale([node, ...able], collection, shard));
    return able.find((peer) => fresh.every((kept) => kept.includes(peer))) ?? null;
  }
}

/** Results for a key for which no node could answer. */
const answers = {
  behind: (id: string): ReadResult => ({ id, error: notYetVisible() }),
  none: (id: string): ReadResult => ({
    id,
    error: new PgquorumError('replicas_unavailable', 'no node with the shard can be read'),
  }),
};

interface NodeRows {
  readonly node: RoutedNode;
  readonly staleMs: number;
  /** Null if the node does not have all of the token's writes to these keys. */
  readonly rows: ReadonlyMap<string, StoredRow> | null;
}

type ReadHeldOptions = Pick<ReadCallOptions, 'token' | 'siblings' | 'columns' | 'deadline'>;

const isNotYetVisible = (result: ReadResult): boolean =>
  'error' in result && result.error.code === 'not_yet_visible';
