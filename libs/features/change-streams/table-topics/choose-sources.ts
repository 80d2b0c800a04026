/** Chooses the node from which each shard of a collection is published. Pure. */

/** A node offers these shards of a collection, and says how far behind it is. */
export interface Offer {
  /** Tells the collection from earlier ones of the same name. */
  readonly epoch: number;
  /** 0 if the node does not have the collection. */
  readonly shardCount: number;
  /** The shards of which the node is a sound replica. */
  readonly shards: ReadonlySet<number>;
  /**
   * The number of peers of which the node has received nothing lately, and for twice as long. With only one limit, the
   * source would change whenever a peer fails, because the nodes reach that limit at slightly different times.
   */
  readonly behind: number;
  readonly farBehind: number;
}

/**
 * Returns the source of each shard, or null for a shard without one. `offers` is in the order of preference.
 *
 * Each change of a source costs a comparison, and each source costs a slot. So a shard keeps its source unless another
 * node is less behind, and a new choice prefers a node that is a source already.
 */
export function chooseSources<Node>(
  offers: ReadonlyMap<Node, Offer>,
  before: readonly (Node | null)[],
): (Node | null)[] {
  const epoch = Math.max(...offers.values().map((offer) => offer.epoch));
  const current = [...offers].filter(([, offer]) => offer.epoch === epoch);
  const used = new Set(before);
  const length = Math.max(0, ...current.map(([, { shardCount }]) => shardCount));
  return Array.from({ length }, (_, shard) => {
    const replicas = current.filter(([, { shards }]) => shards.has(shard));
    const least = Math.min(...replicas.map(([, { behind }]) => behind));
    const best = replicas.flatMap(([node, { behind }]) => (behind === least ? [node] : []));
    const kept = replicas.find(([node, { farBehind }]) => node === before[shard] && farBehind <= least);
    const chosen = kept?.[0] ?? best.find((node) => used.has(node)) ?? best[0];
    used.add(chosen ?? null);
    return chosen ?? null;
  });
}
