/**
 * Finds the smallest set of nodes that together hold all shards. A search queries these nodes, so that it reads each
 * shard once. Pure.
 */
import type { ShardNumber } from '../versioning/version.ts';
import type { ShardMap } from './entry.ts';

export interface Cover {
  /** Node name -> the shards to read from that node. Each shard is read from only one node. */
  readonly nodes: ReadonlyMap<string, readonly ShardNumber[]>;
  /** Shards without a replica among the given nodes. */
  readonly missing: readonly ShardNumber[];
}

/**
 * Up to this number of nodes, all subsets of the nodes are tried. With more nodes, a greedy search takes the node that
 * adds the most shards first.
 */
const exactMax = 10;

/**
 * `order` contains the nodes that may be queried, the preferred ones first. Nodes in `last` are only used for shards
 * that no other node in `order` holds.
 */
export function coverShards(
  map: ShardMap,
  order: readonly string[],
  last: ReadonlySet<string> = new Set(),
): Cover {
  const usable = new Set(order);
  const held = map.map((entry) => {
    const by = entry.replicas.filter((name) => usable.has(name));
    const first = by.filter((name) => !last.has(name));
    return { shard: entry.shard, by: first.length > 0 ? first : by };
  });
  const missing = held.filter(({ by }) => by.length === 0).map(({ shard }) => shard);
  const wanted = held.filter(({ by }) => by.length > 0);
  const useful = order.filter((name) => wanted.some(({ by }) => by.includes(name)));
  const chosen = new Set(useful.length <= exactMax ? smallest(wanted, useful) : greedy(wanted, useful));
  const nodes = new Map<string, ShardNumber[]>();
  for (const { shard, by } of wanted) {
    // Prefers the shard's primary if it is among the chosen nodes, because new writes reach the primary first.
    const node = by.find((name) => chosen.has(name))!;
    nodes.set(node, [...(nodes.get(node) ?? []), shard]);
  }
  return { nodes, missing };
}

interface Held {
  readonly shard: ShardNumber;
  readonly by: readonly string[];
}

/**
 * The smallest set of nodes that holds all `wanted` shards. If there are several, prefers nodes that come earlier in
 * `nodes`.
 */
function smallest(wanted: readonly Held[], nodes: readonly string[]): readonly string[] {
  for (let size = 1; size <= nodes.length; size += 1)
    for (const set of subsets(nodes, size))
      if (wanted.every(({ by }) => by.some((name) => set.includes(name)))) return set;
  return nodes;
}

function* subsets(of: readonly string[], size: number): Generator<readonly string[]> {
  if (size === 0) {
    yield [];
    return;
  }
  for (let at = 0; at + size <= of.length; at += 1)
    for (const rest of subsets(of.slice(at + 1), size - 1)) yield [of[at]!, ...rest];
}

function greedy(wanted: readonly Held[], nodes: readonly string[]): readonly string[] {
  const chosen: string[] = [];
  let left = wanted;
  while (left.length > 0) {
    const gain = (name: string): number => left.filter(({ by }) => by.includes(name)).length;
    const best = nodes.reduce((leading, other) => (gain(other) > gain(leading) ? other : leading));
    chosen.push(best);
    left = left.filter(({ by }) => !by.includes(best));
  }
  return chosen;
}
