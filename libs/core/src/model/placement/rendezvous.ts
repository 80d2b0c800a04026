/**
 * Rendezvous hashing (highest random weight). For each key, every node gets a score, and the nodes with the highest
 * scores hold the key. Pure and deterministic: the order of the nodes does not matter.
 *
 * Unlike the hash ring (ring.ts), this spreads keys as evenly as a random choice, follows the weights exactly, and
 * needs no stored points. But each lookup computes one hash per node. When a node joins, leaves or gets another weight,
 * shards move only to or from that node.
 *
 * The score is -weight / ln(u), where u is the hash as a number between 0 and 1. With this formula, a node wins with a
 * probability in proportion to its weight.
 */
import { keyHash } from './key-hash.ts';
import { byName, checkNodes, type Placement, type PlacementNode } from './placement.ts';

const hashes = 2 ** 32;

export class Rendezvous implements Placement {
  /** Names of the nodes, sorted. */
  readonly nodes: readonly string[];
  readonly #nodes: readonly PlacementNode[];

  constructor(nodes: readonly PlacementNode[]) {
    checkNodes(nodes, 'list');
    this.#nodes = nodes.toSorted(byName);
    this.nodes = this.#nodes.map(({ name }) => name);
  }

  preference(shardKey: string, count: number = this.nodes.length): string[] {
    const scored = this.#nodes.map(({ name, weight }) => ({ name, score: score(name, shardKey, weight) }));
    // The sort is stable, and the nodes are sorted by name. So the name decides between equal scores.
    return scored
      .sort((a, b) => b.score - a.score)
      .slice(0, count)
      .map(({ name }) => name);
  }

  owner(shardKey: string): string | null {
    return this.preference(shardKey, 1)[0] ?? null;
  }
}

/**
 * The hashed text begins with the length of the name, so that different pairs of name and key never give the same text.
 * Adding 0.5 keeps u away from 0 and 1.
 */
const score = (name: string, shardKey: string, weight: number): number =>
  -weight / Math.log((keyHash(`${name.length}:${name}${shardKey}`) + 0.5) / hashes);
