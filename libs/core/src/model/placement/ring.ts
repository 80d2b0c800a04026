/**
 * A consistent hash ring like ketama. Every node owns points on a circle. A shard belongs to the nodes whose points
 * follow the shard's own point. Pure and deterministic: the order of the nodes does not matter, and every machine gets
 * the same result.
 *
 * Why a ring: when a node joins, shards only move to that node, about as many as its share. When a node leaves, only
 * its own shards move. More points make the shares more even: with 150 points per node, shares differ from the ideal by
 * about 1/sqrt(150) = 8 % (one standard deviation).
 *
 * A point is the hash (key-hash.ts) of `<node>#<index>`. Never change the names, the points or the hash: every shard
 * would move.
 */
import { keyHash } from './key-hash.ts';
import { byName, checkNodes, type Placement, type PlacementNode } from './placement.ts';

export const defaultVirtualNodes = 150;

export class HashRing implements Placement {
  /** Names of the nodes, sorted. */
  readonly nodes: readonly string[];
  readonly #hashes: Uint32Array;
  /** For each point, the index of its node in `nodes`. */
  readonly #owners: Uint32Array;

  constructor(nodes: readonly PlacementNode[], options: { readonly virtualNodes?: number } = {}) {
    const virtualNodes = options.virtualNodes ?? defaultVirtualNodes;
    if (!Number.isInteger(virtualNodes) || virtualNodes < 1)
      throw new RangeError(`virtualNodes must be a whole number of at least 1, not ${virtualNodes}`);
    checkNodes(nodes, 'ring');
    const sorted = nodes.toSorted(byName);
    this.nodes = sorted.map((node) => node.name);
    const points = sorted.flatMap((node, owner) =>
      Array.from({ length: pointsOf(node.weight, virtualNodes) }, (_, index) => ({
        hash: keyHash(`${node.name}#${index}`),
        owner,
      })),
    );
    // Points of two nodes may be equal. Then the name decides, because owners are numbered in the order of their names.
    points.sort((a, b) => a.hash - b.hash || a.owner - b.owner);
    this.#hashes = Uint32Array.from(points, (point) => point.hash);
    this.#owners = Uint32Array.from(points, (point) => point.owner);
  }

  preference(shardKey: string, count: number = this.nodes.length): string[] {
    const wanted = Math.min(count, this.nodes.length);
    const found: string[] = [];
    const taken = new Set<number>();
    const start = this.#firstAtOrAfter(keyHash(shardKey));
    for (let step = 0; found.length < wanted && step < this.#owners.length; step += 1) {
      const owner = this.#owners[(start + step) % this.#owners.length]!;
      if (taken.has(owner)) continue;
      taken.add(owner);
      found.push(this.nodes[owner]!);
    }
    return found;
  }

  owner(shardKey: string): string | null {
    return this.preference(shardKey, 1)[0] ?? null;
  }

  #firstAtOrAfter(hash: number): number {
    let low = 0;
    let high = this.#hashes.length;
    while (low < high) {
      const middle = (low + high) >>> 1;
      if (this.#hashes[middle]! < hash) low = middle + 1;
      else high = middle;
    }
    return low;
  }
}

/** Every node gets at least one point, so that it occurs in each shard's order of preference. */
const pointsOf = (weight: number, virtualNodes: number): number =>
  Math.max(1, Math.round(weight * virtualNodes));
