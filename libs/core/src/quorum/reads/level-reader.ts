/**
 * Reads by id at QUORUM and ALL, with read repair.
 *
 * The promise: an answer includes every write that was acknowledged at QUORUM before the read began, and no later read
 * at QUORUM returns an older state. So:
 *
 * - The reader asks enough replicas. Each confirms in its read transaction that it knows the same replicas as the
 *   gateway. If all of them have seen the same writes of a key, enough replicas hold the row, and it is the answer.
 * - If they differ, one replica first merges the whole states of the others. The merged row is read, and the merged
 *   state is sent back to the others. The row is the answer only when enough replicas hold it. Rows that lose in the
 *   merge are kept as conflicts, so a difference never fails a read.
 *
 * Two shortcuts would be wrong. If the reader answered before enough replicas hold the row, a later read could miss it.
 * If the reader compared only the winning versions, an open conflict could stay on one node.
 */
import { pauseForLock, type RoutedNode } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { covers, includes, sameClock } from '../../model/clocks/clock.ts';
import { everyReplica, isMet, requiredOf, type ReplicaLists } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import { remainingMs, within, type Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import { staleMapTries, expectedKeys, expectAssigned, replicaLists } from '../replica/expected-topology.ts';
import type { DurableRows, Digests, Digest } from '../replica/port.ts';
import { notYetVisible, type Token } from '../replica/token.ts';
import { keyOf, type KeyItem } from '../replica/writes.ts';
import type { Router } from '../routing/router.ts';
import type { PendingKey } from '../writes/acknowledgement.ts';
import type { QuorumReplicator } from '../writes/quorum-replicator.ts';
import { notThere, resultOf, type ReadResult } from './stored-vector.ts';

export interface LevelReadOptions {
  readonly level: Exclude<Consistency, 'one'>;
  readonly deadline: Deadline;
  readonly siblings: boolean;
  readonly columns?: boolean | undefined;
  readonly token: Token | null;
}

export interface LevelReaderOptions {
  readonly router: Router;
  readonly replicator: QuorumReplicator;
}

/** Items whose shards have the same replicas. */
interface Group {
  readonly collection: CollectionRow;
  readonly items: readonly KeyItem[];
  readonly sets: ReplicaLists;
}

/** The nodes that could not be asked, with the cause. */
type Failed = Map<RoutedNode, unknown>;

/** What the replicas have of some keys. */
interface Answers extends DurableRows {
  /** The node that returned the whole rows. The other nodes return only versions. */
  readonly home: RoutedNode;
  /** For each of the other nodes, the versions that it has of the keys. */
  readonly others: ReadonlyMap<RoutedNode, Digests>;
}

export class LevelReader {
  readonly #router: Router;
  readonly #replicator: QuorumReplicator;

  constructor(options: LevelReaderOptions) {
    this.#router = options.router;
    this.#replicator = options.replicator;
  }

  /** Returns the results by id. */
  async read(
    knownCollection: CollectionRow,
    items: readonly KeyItem[],
    options: LevelReadOptions,
  ): Promise<Map<string, ReadResult>> {
    let collection = knownCollection;
    const found = new Map<string, ReadResult>();
    for (let staleTries = 0; ; staleTries += 1) {
      const groups = this.#groups(
        collection,
        items.filter(({ id }) => !found.has(id)),
      );
      const stale = await Promise.all(groups.map((group) => this.#readGroup(group, options, found)));
      if (!stale.some(Boolean)) return found;
      try {
        if (staleTries >= staleMapTries)
          throw new PgquorumError(
            'stale_shard_map',
            'the shards moved to other nodes during every attempt to read them',
          );
        collection = await this.#router.directory.newerThan(collection, options.deadline);
      } catch (cause) {
        if (!isPgquorumError(cause)) throw cause;
        // Results that were read before the error remain valid.
        for (const { id } of items) if (!found.has(id)) found.set(id, { id, error: cause });
        return found;
      }
    }
  }

  #groups(collection: CollectionRow, items: readonly KeyItem[]): Group[] {
    const groups = new Map<string, { items: KeyItem[]; sets: ReplicaLists }>();
    for (const item of items) {
      const sets = replicaLists(collection, item.shard, this.#router.nodes);
      const key = JSON.stringify(sets);
      const group = groups.get(key);
      if (group === undefined) groups.set(key, { items: [item], sets });
      else group.items.push(item);
    }
    return [...groups.values()].map((group) => ({ collection, ...group }));
  }

  /**
   * Reads the group into `found`. Returns true if the shard map is outdated, so that the caller must retry. `lock` is
   * the `table_busy` error of the previous attempt.
   */
  async #readGroup(
    group: Group,
    options: LevelReadOptions,
    found: Map<string, ReadResult>,
    lock?: PgquorumError,
  ): Promise<boolean> {
    const { collection } = group;
    let items = group.items.filter(({ id }) => !found.has(id));
    try {
      for (const failed: Failed = new Map(); ;) {
        const answers = await this.#ask(group, items, options, failed);
        const differing = items.filter(({ id }) => !agree(answers, id));
        for (const { id } of items)
          if (agree(answers, id)) found.set(id, this.#resultOf(answers, id, options));
        if (differing.length === 0) return false;
        const lost = await this.#repair({ ...group, items: differing }, answers, options, found);
        if (lost === null) return false;
        // Try again without the node that failed. The other nodes may be enough for the level.
        failed.set(lost, lost.locks.errorFor({ collection: collection.name, access: 'write' }));
        items = differing;
      }
    } catch (cause) {
      if (isKind(cause, 'stale-map')) return true;
      if (hasCode(cause, 'table_busy') && (await pauseForLock(options.deadline)))
        return this.#readGroup(group, options, found, cause);
      if (isKind(cause, 'stale-definition')) this.#router.directory.forget(collection.name);
      const known = requestError(cause, collection.name);
      if (!(known instanceof PgquorumError)) throw known;
      const error = known.code === 'timeout' ? (lock ?? known) : known;
      for (const { id } of items) if (!found.has(id)) found.set(id, { id, error });
      return false;
    }
  }

  #resultOf({ home, rows, reached, purged }: Answers, id: string, { token }: LevelReadOptions): ReadResult {
    const row = rows.get(id);
    const dot = token?.writes.find((write) => write.id === id)?.dot;
    if (!reached || (dot !== undefined && !purged.has(id) && !covers(row?.seen ?? {}, dot)))
      return { id, error: notYetVisible() };
    const nameOf = (number: number): string => this.#router.nodes.nameOf(number);
    return row === undefined ? notThere(id) : resultOf(row, { node: home.name, nameOf });
  }

  /**
   * Asks replicas until the level is reached. The first one in order returns rows; all others that are up return only
   * versions.
   */
  async #ask(
    group: Group,
    items: readonly KeyItem[],
    options: LevelReadOptions,
    failed: Failed,
  ): Promise<Answers> {
    const names = everyReplica(group.sets);
    for (;;) {
      // Nodes that a shard is moving to come last, since they may not have its rows yet. Nodes whose table is locked
      // come last too, because they cannot merge the states of other nodes.
      const [complete] = group.sets;
      const rank = (node: RoutedNode): number =>
        Number(!complete!.includes(node.name)) + 2 * Number(node.locks.stopsWrites(group.collection.name));
      const up = this.#router.nodes
        .inOrder(names, 'nearest')
        .filter(
          (node) => node.isUp && !failed.has(node) && !this.#router.nodes.lacks(node, group.collection.name),
        )
        .toSorted((a, b) => rank(a) - rank(b));
      const [home, ...others] = up;
      if (home === undefined || !isMet(options.level, group.sets, new Set(up.map(({ name }) => name))))
        throw (
          [...failed.values()].find((cause) => hasCode(cause, 'overloaded', 'table_busy')) ??
          new PgquorumError(
            'replicas_unavailable',
            `fewer replicas of the shard are available than the ${requiredOf(options.level, group.sets)} that ` +
              `consistency=${options.level} needs`,
          )
        );
      const answers = await this.#askThese(group, items, { ...options, home, others, failed });
      if (answers !== null) return answers;
    }
  }

  /** Reads rows from `home` and versions from `others`. Returns null if `home` or too many other nodes have failed. */
  async #askThese(
    group: Group,
    items: readonly KeyItem[],
    ask: LevelReadOptions & {
      readonly home: RoutedNode;
      readonly others: readonly RoutedNode[];
      readonly failed: Failed;
    },
  ): Promise<Answers | null> {
    const ids = items.map(({ id }) => id);
    const { home, failed, level, siblings, columns, deadline, token } = ask;
    // `others` gets a node's versions as soon as they are read, because any difference matters at once. A node is added
    // to `held`, and so counts for the consistency level, only after these versions are on its disk.
    const others = new Map<RoutedNode, Digests>();
    const held = new Set([home.name]);
    const enough = (): boolean => isMet(level, group.sets, held);
    const onFailure = (node: RoutedNode) => (cause: unknown) => {
      // An overloaded or locked node should not delay the answer, if the others are enough.
      if (!isNodeFailure(cause) && !hasCode(cause, 'overloaded', 'table_busy')) throw cause;
      failed.set(node, cause);
      others.delete(node);
    };
    const { replicas } = this.#router;
    const keys = expectedKeys({ collection: group.collection, deadline }, items, this.#router.nodes);
    const readHome = () =>
      replicas.of(home).readDurableRows(keys, { siblings, columns, token }).catch(onFailure(home));
    const first = readHome();
    const asked = ask.others.map((node) =>
      replicas
        .of(node)
        .readVersions(keys, (digests) => others.set(node, digests))
        .then(() => void held.add(node.name), onFailure(node)),
    );
    const [early] = await Promise.all([first, untilEnough(asked, enough)]);
    // If `home` lacked a write that another node has, read `home` again. Replication is about as fast as the answer of
    // a distant node, so `home` usually has the write by now.
    const isBehind = (digests: Digests): boolean =>
      ids.some((id) => hasMore(digests.get(id), early?.rows.get(id)));
    const read = early !== undefined && [...others.values()].some(isBehind) ? await readHome() : early;
    return read === undefined || !enough() ? null : { ...read, home, others };
  }

  /**
   * Read repair: merges the states of the other nodes on `home`, and sends the result back to them. Returns the node
   * that failed, so that the caller tries again without it, or null on success.
   */
  async #repair(
    group: Group,
    answers: Answers,
    options: LevelReadOptions,
    found: Map<string, ReadResult>,
  ): Promise<RoutedNode | null> {
    const { home, others } = answers;
    const { collection, items, sets } = group;
    const { deadline, level } = options;
    const gathered = await Promise.allSettled(
      [...others].map(([node, digests]) => this.#gather(group, { ...answers, node, digests }, deadline)),
    );
    for (const outcome of gathered) if (outcome.status === 'rejected') throw outcome.reason;
    const lost = gathered.flatMap((outcome) =>
      outcome.status === 'fulfilled' && outcome.value ? [outcome.value] : [],
    );
    if (lost.length > 0) return lost[0]!;
    const read = await this.#router.replicas
      .of(home)
      .readDurableRows(
        expectedKeys({ collection: group.collection, deadline }, group.items, this.#router.nodes),
        { ...options, token: null },
      )
      .catch((cause: unknown) => {
        if (isNodeFailure(cause) || hasCode(cause, 'table_busy')) return null;
        throw cause;
      });
    if (read === null) return home;
    const { rows } = read;
    const spreading = items.map(({ id, shard }): PendingKey => ({
      id,
      shard,
      dots: [],
      acked: new Set<string>(),
      sets,
    }));
    await this.#replicator.replicateFrom(home, spreading, { collection, level, deadline });
    for (const { id, acked, sets: newest, locks } of spreading) {
      const isThere = rows.get(id)?.seen != null;
      // If the key was never written, there is nothing to send.
      const held = !isThere || isMet(level, newest, acked);
      const [lock] = locks?.values() ?? [];
      if (!held && lock !== undefined) throw lock;
      found.set(
        id,
        held ? this.#resultOf({ ...answers, rows }, id, options) : { id, error: notHeld(level, deadline) },
      );
    }
    return null;
  }

  /** Copies to `home` what `node` has and `home` lacks. Returns the node that failed, or null. */
  async #gather(
    { collection, items }: Group,
    {
      home,
      rows,
      node,
      digests,
    }: Pick<Answers, 'home' | 'rows'> & {
      readonly node: RoutedNode;
      readonly digests: Digests;
    },
    deadline: Deadline,
  ): Promise<RoutedNode | null> {
    const more = items.filter(({ id }) => hasMore(digests.get(id), rows.get(id)));
    if (more.length === 0) return null;
    let asked = node;
    try {
      const states = await this.#router.replicas.of(node).readStates({
        table: collection.table,
        keys: more.map(({ id }) => keyOf(collection, id)),
        durable: new Set(),
        deadline,
        expected: expectAssigned(collection, more, this.#router.nodes),
      });
      asked = home;
      if (states.size > 0)
        await within(
          deadline,
          this.#router.replicas.of(home).mergeStates(collection, [...states.values()], deadline),
        );
      return null;
    } catch (cause) {
      if (isNodeFailure(cause) || hasCode(cause, 'table_busy')) return asked;
      // `node` may have a column that `home` still lacks. The other nodes may be enough for the level.
      if (hasCode(cause, 'schema_drift')) return node;
      throw cause;
    }
  }
}

/**
 * Resolves as soon as enough nodes have answered. Rejects if a node refuses the read, since a refusal applies to all
 * items of the group.
 */
const untilEnough = (asked: readonly Promise<unknown>[], isEnough: () => boolean): Promise<void> =>
  new Promise((resolve, reject) => {
    for (const request of asked) request.then(() => isEnough() && resolve(), reject);
    Promise.all(asked).then(() => resolve(), reject);
  });

const notHeld = (level: Consistency, deadline: Deadline): PgquorumError =>
  remainingMs(deadline) <= 0
    ? new PgquorumError(
        'timeout',
        `the replicas differ, and could not be repaired within ${deadline.timeoutMs} ms`,
      )
    : new PgquorumError(
        'replicas_unavailable',
        `the replicas differ, and too few could be repaired for consistency=${level}`,
      );

const agree = ({ rows, others }: Answers, id: string): boolean =>
  [...others.values()].every((digests) => same(rows.get(id), digests.get(id)));

function same(a: Digest | undefined, b: Digest | undefined): boolean {
  const clock = a?.seen ?? null;
  const other = b?.seen ?? null;
  if (clock === null || other === null) return clock === other;
  return a!.origin === b!.origin && a!.counter === b!.counter && sameClock(clock, other);
}

function hasMore(a: Digest | undefined, than: Digest | undefined): boolean {
  const seen = a?.seen ?? null;
  const known = than?.seen ?? null;
  return seen !== null && (known === null || !includes(known, seen));
}
