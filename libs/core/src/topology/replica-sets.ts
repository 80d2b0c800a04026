/**
 * The replica sets of the topology (model/placement/sets.ts), and the choice of a shard's nodes from them. There is one
 * list of sets for each replication factor that a collection has. Pure.
 */
import type { CollectionDefinition } from '../tables/definition.ts';
import type { Placement } from '../model/placement/placement.ts';
import { makePlacement, replicasOf } from '../model/placement/replicas.ts';
import { arrangeSets, lenderOf, type ReplicaSet } from '../model/placement/sets.ts';
import { sameJson } from '../model/same-json.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import type { PlacementSettings } from './shard-placement.ts';
import { fullNodes, presentNodes, type NodeTopology, type Topology, type TopologyNode } from './topology.ts';

/**
 * The nodes that are in the sets, the oldest first. The nodes in `joined` count even if their activation is not decided
 * yet.
 */
export const shardTakers = (topology: NodeTopology, joined: readonly string[] = []): TopologyNode[] =>
  fullNodes(topology).filter(
    ({ name, joining, change, withoutShards }) =>
      change === null && withoutShards === undefined && (joining === null || joined.includes(name)),
  );

/** For a factor that no collection has yet, returns the sets that the first such collection would get. */
export const setsOf = (topology: Topology, factor: number, joined?: readonly string[]): ReplicaSet[] =>
  arrangeSets(topology.sets.get(String(factor)) ?? [], shardTakers(topology, joined), factor);

const factorsOf = ({ collections }: Topology): Set<number> =>
  new Set([...collections.values()].flatMap(({ live }) => live?.definition.replicationFactor ?? []));

/** Updates the replica sets to match the nodes and the collections. */
export function withSets(topology: Topology): Topology {
  const sets = [...factorsOf(topology)].map((factor) => {
    const before = topology.sets.get(String(factor));
    const after = setsOf(topology, factor);
    // Keep the old object if nothing has changed. `changedParts` compares by identity, so it is not stored again.
    return [String(factor), sameJson(before, after) ? before! : after] as const;
  });
  return { ...topology, sets: new Map(sets) };
}

interface Shard {
  readonly collection: string;
  readonly shard: number;
}

export interface SetPlacementOptions extends PlacementSettings {
  readonly factor: number;
  readonly joined?: readonly string[] | undefined;
  /** Only these nodes are chosen. Default: all that take shards. */
  readonly usable?: readonly string[] | undefined;
}

/** Places shards by consistent hashing: first it chooses the replica set, then the order of the nodes in that set. */
export class SetPlacement {
  readonly sets: readonly ReplicaSet[];
  /** The number of replicas that a shard can have. */
  readonly count: number;
  readonly #zones: ReadonlyMap<string, string>;
  readonly #ofNodes: Placement;
  readonly #ofSets: Placement;

  constructor(topology: Topology, { factor, joined, usable, placement }: SetPlacementOptions) {
    const nodes = shardTakers(topology, joined).filter(({ name }) => usable?.includes(name) ?? true);
    this.sets = setsOf(topology, factor, joined);
    this.count = Math.min(factor, nodes.length);
    this.#zones = new Map(presentNodes(topology).map(({ name, zone }) => [name, zone]));
    this.#ofNodes = makePlacement(nodes, { kind: placement });
    this.#ofSets = makePlacement(this.sets, { kind: placement });
  }

  zoneOf(node: string): string | undefined {
    return this.#zones.get(node);
  }

  /** Undefined if no node takes shards. */
  setOf({ collection, shard }: Shard): ReplicaSet | undefined {
    // Hash a different key than `replicasOf` does for the order of the nodes. With the same key, all shards of a set
    // would prefer the same few nodes.
    const name = this.#ofSets.owner(`set of ${collection}/${shard}`);
    return this.sets.find((set) => set.name === name);
  }

  /** Returns the set for which these replicas are a valid placement. Undefined if they are spread over several sets. */
  homeOf(shard: Shard, replicas: readonly string[]): ReplicaSet | undefined {
    const near = this.sets.filter(({ nodes }) => nodes.some((name) => replicas.includes(name)));
    return near.find((set) => {
      const others = replicas.filter((name) => !set.nodes.includes(name));
      const borrowed = others.length === 0 ? [] : this.replicasOf(shard, set, replicas);
      return others.every((name) => borrowed.includes(name));
    });
  }

  /** The replicas of a shard in a set, spread over zones. Within the set, the nodes in `kept` are preferred. */
  replicasOf(
    { collection, shard }: Shard,
    set: ReplicaSet | undefined,
    ...kept: (readonly string[])[]
  ): string[] {
    if (set === undefined) return [];
    const circles = [set.nodes, lenderOf(this.sets, set).nodes];
    const rank = (lists: readonly (readonly string[])[], name: string): number =>
      [...lists, [name]].findIndex((list) => list.includes(name));
    const preference = this.#ofNodes
      .preference(`${collection}/${shard}`)
      .toSorted((a, b) => rank(circles, a) - rank(circles, b) || rank(kept, a) - rank(kept, b));
    return replicasOf(preference, { count: this.count, zoneOf: (node) => this.#zones.get(node)! });
  }
}

/**
 * The replicas of each shard of a new collection. Empty if every node holds every shard. Shards with the same replicas
 * have the same primary, unless they are leased (shard-placement.ts).
 */
export function newReplicas(
  topology: Topology,
  { name, definition }: { readonly name: string; readonly definition: CollectionDefinition },
  options: Omit<SetPlacementOptions, 'factor'>,
): (readonly string[])[] {
  const { shards, replicationFactor: factor, writes } = definition;
  if (factor === undefined) return [];
  const placed = new SetPlacement(topology, { ...options, factor });
  if (placed.count === 0) throw new PgquorumError('not_ready', 'no node takes shards');
  const orders = new Map<string, readonly string[]>();
  return Array.from({ length: shards }, (_, shard) => {
    const place = { collection: name, shard };
    const replicas = placed.replicasOf(place, placed.setOf(place));
    const same = replicas.toSorted().join();
    if (writes === 'leased' || !orders.has(same)) orders.set(same, replicas);
    return orders.get(same)!;
  });
}
