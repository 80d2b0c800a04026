/**
 * Makes sure that a write that depends on the current row, such as a patch, sees all writes acknowledged before it. Any
 * replica may commit upserts and deletes, so the coordinator may lack the latest of them. A patch of the old row could
 * undo them, or revive a deleted row. Only the writer of a leased collection has all writes.
 *
 * `seenByOthers` asks which writes a majority has seen, and `keysBehind` compares these with the coordinator's writes.
 * `catchUp` copies the missing writes to the coordinator.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { keyText } from '../../model/changes/change.ts';
import { emptyClock, includes, join, type Clock } from '../../model/clocks/clock.ts';
import { everyReplica, isMet, type ReplicaLists } from '../../model/consistency.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { isKind } from '../../postgres/classify.ts';
import { expectAssigned, expectedKeys, replicaLists } from '../replica/expected-topology.ts';
import type { VersionKeys } from '../replica/port.ts';
import { keyOf, type KeyItem, type Unchanged } from '../replica/writes.ts';
import { RowsNeeded } from '../../replication/index.ts';
import { enough, TablesDiffer, type Router } from '../routing/router.ts';
import type { LevelContext } from './acknowledgement.ts';
import { isFitToWrite } from './write-order.ts';

/**
 * Returns the replicas to ask before a patch: the patch must see all writes that a majority of them has. Beyond ONE
 * these are the replicas of the shard. At ONE they are the primary and the replica in the gateway's zone, so that a
 * caller's patch sees the caller's own upsert. Returns null if no other node needs to be asked.
 */
export function baseReplicas(
  { nodes, placement }: Router,
  { collection, level }: LevelContext,
  { node, item: { shard } }: { readonly node: RoutedNode; readonly item: KeyItem },
): ReplicaLists | null {
  if (collection.writers !== undefined) return null;
  if (level !== 'one') return replicaLists(collection, shard, nodes);
  const replicas = placement.replicasOf(collection, shard);
  const [nearest] = nodes.inOrder(replicas, 'nearest');
  if (nearest === undefined || nearest === node || nodes.inOrder(replicas)[0] !== node) return null;
  return isFitToWrite(nearest) ? [[node.name, nearest.name]] : null;
}

/**
 * `node` will write the keys in `items`, but may lack earlier writes of them. To find out, a majority of each replica
 * list in `sets` must be asked.
 */
export interface Lagging {
  readonly node: RoutedNode;
  readonly items: readonly KeyItem[];
  readonly sets: ReplicaLists;
}

/**
 * Calls `ask` for the other replicas, until a majority has answered or `givesUp` returns true. Returns whether a
 * majority has answered.
 */
export async function askMajority(
  { nodes }: Router,
  { node, sets }: Lagging,
  ask: (other: RoutedNode) => Promise<void>,
  givesUp = (): boolean => false,
): Promise<boolean> {
  const answered = new Set([node.name]);
  const isEnough = (): boolean => isMet('quorum', sets, answered);
  if (isEnough()) return true;
  const asked = everyReplica(sets)
    .flatMap((name) => nodes.byName(name) ?? [])
    .filter((other) => other !== node && other.isUp)
    .map((other) => ask(other).then(() => answered.add(other.name)));
  await enough(asked, () => isEnough() || givesUp());
  return isEnough();
}

/** Returns what the other replicas have seen of each key, by id. Returns null if too few of them answer. */
export async function seenByOthers(
  router: Router,
  context: LevelContext,
  lagging: Lagging,
  keys: VersionKeys = expectedKeys(context, lagging.items, router.nodes),
): Promise<ReadonlyMap<string, Clock> | null> {
  const seen = new Map<string, Clock>();
  const isKnown = await askMajority(router, lagging, async (other) => {
    for (const [id, digest] of await router.replicas.of(other).readVersions(keys))
      seen.set(id, join(seen.get(id) ?? emptyClock, digest.seen ?? emptyClock));
  });
  return isKnown ? new Map(seen) : null;
}

/**
 * Reads the states of the keys from a majority of the replicas, and merges them into the node that will write. Returns
 * the writes that these states have seen, by id.
 */
export async function catchUp(
  router: Router,
  { collection, deadline }: LevelContext,
  lagging: Lagging,
): Promise<ReadonlyMap<string, Clock>> {
  const { nodes, replicas } = router;
  const { node, items } = lagging;
  await node.locks.checkKnown({ collection: collection.name, access: 'write' }, deadline);
  const wanted = {
    table: collection.table,
    keys: items.map(({ id }) => keyOf(collection, id)),
    durable: new Set<string>(),
    deadline,
    expected: expectAssigned(collection, items, nodes),
  };
  const copied = new Map<string, Clock>();
  let refusal: unknown;
  const bringFrom = async (other: RoutedNode, unchanged?: Unchanged): Promise<void> => {
    const states = await replicas
      .of(other)
      .readStates({ ...wanted, unchanged })
      .catch((cause: unknown) => {
        if (isKind(cause, 'stale-map') || hasCode(cause, 'table_busy')) refusal = cause;
        throw cause;
      });
    if (states.size === 0) return;
    await replicas
      .of(node)
      .mergeStates(collection, [...states.values()], deadline)
      .catch((cause: unknown) => {
        if (cause instanceof RowsNeeded && unchanged !== undefined) return bringFrom(other);
        refusal = hasCode(cause, 'schema_drift') ? new TablesDiffer(node.name, other.name, cause) : cause;
        throw cause;
      });
    for (const { id } of items) {
      const state = states.get(keyText(keyOf(collection, id)));
      if (state !== undefined)
        copied.set(id, join(copied.get(id) ?? emptyClock, state.seen ?? state.version.clock));
    }
  };
  // First read the states without their rows, which `node` usually has. `bringFrom` reads the rows if they are needed.
  const bring = (other: RoutedNode): Promise<void> => bringFrom(other, { kind: 'row' });
  if (await askMajority(router, lagging, bring, () => isKind(refusal, 'stale-map'))) return copied;
  throw (
    refusal ??
    new PgquorumError(
      'replicas_unavailable',
      'too few replicas answered which version of the vector they have, so the change was not made',
    )
  );
}

/** Whether other nodes may have writes of the shard that a write must build on. */
export const needsCatchUp = (
  { nodes }: Router,
  { collection, level }: LevelContext,
  shard: ShardNumber,
): boolean =>
  level !== 'one' &&
  collection.writers === undefined &&
  everyReplica(replicaLists(collection, shard, nodes)).length > 1;

/** Groups the keys by their replicas, and leaves out those that need no catching up. */
export function laggingOf(
  router: Router,
  context: LevelContext,
  node: RoutedNode,
  all: readonly KeyItem[],
): Lagging[] {
  const byShard = [...Map.groupBy(all, ({ shard }) => shard)]
    .filter(([shard]) => needsCatchUp(router, context, shard))
    .map(([shard, items]) => ({ items, sets: replicaLists(context.collection, shard, router.nodes) }));
  return [...Map.groupBy(byShard, ({ sets }) => JSON.stringify(sets)).values()].map((shards) => ({
    node,
    items: shards.flatMap(({ items }) => items),
    sets: shards[0]!.sets,
  }));
}

/**
 * Returns the keys for which the node lacks a write that a majority has, and the keys about which too few replicas have
 * answered. Open transactions call this, so it does not check the topology: a topology change waits for these
 * transactions, and the check would wait for that change.
 */
export async function keysBehind(
  router: Router,
  context: LevelContext,
  node: RoutedNode,
  all: readonly KeyItem[],
): Promise<KeyItem[]> {
  const behind = laggingOf(router, context, node, all).map(async (lagging) => {
    const keys = { ...context, items: lagging.items, expected: null };
    const [others, own] = await Promise.all([
      seenByOthers(router, context, lagging, keys),
      // If the node does not answer, all keys count as behind, and the catch-up reports the cause.
      router.replicas
        .of(node)
        .readVersions(keys)
        .catch(() => null),
    ]);
    if (others === null || own === null) return lagging.items;
    return lagging.items.filter(
      ({ id }) => !includes(own.get(id)?.seen ?? emptyClock, others.get(id) ?? emptyClock),
    );
  });
  return (await Promise.all(behind)).flat();
}

/** Like `catchUp`, for keys of any shards. Does nothing at ONE, and in a leased collection. */
export async function catchUpAll(
  router: Router,
  context: LevelContext,
  node: RoutedNode,
  all: readonly KeyItem[],
): Promise<void> {
  for (const lagging of laggingOf(router, context, node, all)) await catchUp(router, context, lagging);
}
