/**
 * What all algorithms that place shards on nodes have in common: the interface, and the validation of the nodes. Pure.
 */

export interface PlacementNode {
  readonly name: string;
  /** The node's share of the shards, relative to other nodes. */
  readonly weight: number;
}

/**
 * Ranks the nodes by preference for each key. The same nodes must give the same order on every machine and forever,
 * because a change would move shards.
 */
export interface Placement {
  readonly nodes: readonly string[];
  /** At most `count` nodes for a shard (or any key), the most preferred first. Each node occurs once. */
  preference(shardKey: string, count?: number): string[];
  /** The most preferred node. Null if there are no nodes. */
  owner(shardKey: string): string | null;
}

/** Throws if the nodes are not valid. `what` names the placement in the message. */
export function checkNodes(nodes: readonly PlacementNode[], what: string): void {
  const names = new Set<string>();
  for (const { name, weight } of nodes) {
    if (!(weight > 0 && Number.isFinite(weight)))
      throw new RangeError(`the weight of ${name} must be a positive number`);
    if (names.has(name)) throw new RangeError(`the node ${name} is on the ${what} twice`);
    names.add(name);
  }
}

export const byName = (a: PlacementNode, b: PlacementNode): number =>
  a.name < b.name ? -1 : a.name > b.name ? 1 : 0;
