/**
 * Decides which shards move when nodes are added or removed. A new node gets the shards that placement now assigns to
 * it. A leaving node gives each of its shards to the next node in the order of preference of that shard. No other
 * shards move, so what operators have moved elsewhere stays there. Pure.
 */
import type { ShardChange } from './move-request.ts';
import { replaced, type ShardEntry, type ShardMap } from '../../model/shards/entry.ts';

/** Returns the names of the nodes that may hold a shard, the preferred one first. */
export type Preference = (entry: ShardEntry) => readonly string[];

export interface SpreadCollection {
  readonly map: ShardMap;
  readonly replicationFactor: number;
}

const changeOf = (
  { collection, shard }: ShardEntry,
  from: string | null,
  to: string | null,
): ShardChange => ({
  collection,
  shard,
  from,
  to,
});

/**
 * Returns the moves to a new node. It replaces a replica that placement does not choose any more. Or it becomes an
 * additional replica, if there were too few nodes before.
 */
export function movesTo(
  node: string,
  { map, replicationFactor }: SpreadCollection,
  preference: Preference,
): ShardChange[] {
  return map.flatMap((entry) => {
    const { replicas, next } = entry;
    // This move has already begun.
    if (next?.includes(node) === true && !replicas.includes(node))
      return [changeOf(entry, replicas.find((name) => !next.includes(name)) ?? null, node)];
    const wanted = preference(entry).slice(0, replicationFactor);
    if (!wanted.includes(node) || replicas.includes(node)) return [];
    if (replicas.length < replicationFactor) return [changeOf(entry, null, node)];
    const from = replicas.findLast((name) => !wanted.includes(name));
    return from === undefined ? [] : [changeOf(entry, from, node)];
  });
}

/**
 * Returns the moves away from a leaving node. `preference` must not name that node. If there are too few other nodes,
 * the shard will have fewer replicas.
 */
export function movesFrom(
  node: string,
  { map }: Pick<SpreadCollection, 'map'>,
  preference: Preference,
): ShardChange[] {
  return map.flatMap((entry) => {
    const { replicas, next } = entry;
    if (!replicas.includes(node)) return [];
    if (next !== null && !next.includes(node))
      return [changeOf(entry, node, next.find((name) => !replicas.includes(name)) ?? null)];
    const to = preference(entry).find((name) => !entry.replicas.includes(name)) ?? null;
    return [changeOf(entry, node, to)];
  });
}

/**
 * Returns the entries whose current move conflicts with `changes`: it is another move of the same shard, or it moves a
 * shard to `node` that is not in `changes`.
 */
export const inTheWay = (map: ShardMap, node: string, changes: readonly ShardChange[]): ShardEntry[] =>
  map.filter((entry) => {
    if (entry.next === null) return false;
    const change = changes.find(
      ({ collection, shard }) => collection === entry.collection && shard === entry.shard,
    );
    return change === undefined
      ? entry.next.includes(node) && !entry.replicas.includes(node)
      : entry.next.join() !== replaced(entry.replicas, change.from, change.to).join();
  });
