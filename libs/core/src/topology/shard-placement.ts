/**
 * Computes the nodes of a shard in order of preference. The first live node is the primary of the shard. Every process
 * computes the same order from the same nodes. Pure.
 *
 * Shards of a collection that have the same replicas have the same primary, so that concurrent requests share one
 * transaction. Spreading the primaries would balance nothing: every replica writes every row. Only the writers of a
 * leased collection are spread, so that the failure of a node pauses only some shards.
 */
import type { Writers } from '../tables/writers.ts';
import type { ShardMap } from '../model/shards/entry.ts';
import type { PlacementKind } from '../platform/config/choices.ts';
import { makePlacement, replicasOf } from '../model/placement/replicas.ts';
import type { Placement } from '../model/placement/placement.ts';
import type { ShardNumber } from '../model/versioning/version.ts';
import type { NodeNumber } from '../model/clocks/dot.ts';

const keptMax = 100_000;

export interface PlacedNode {
  readonly name: string;
  readonly number: NodeNumber;
  /** A learner is a replica of no shard. */
  readonly isLearner?: boolean;
  readonly address: { readonly zone: string; readonly weight: number };
}

export interface PlacedCollection {
  readonly name: string;
  readonly definition: { readonly replicationFactor?: number; readonly writes?: string };
  readonly map?: ShardMap;
  readonly writers?: Writers;
}

export interface PlacementSettings {
  readonly placement: PlacementKind;
}

export class ShardPlacement {
  readonly #settings: PlacementSettings;
  #placement!: Placement;
  #zones!: ReadonlyMap<string, string>;
  readonly #known = new Map<string, readonly string[]>();

  constructor(nodes: readonly PlacedNode[], settings: PlacementSettings) {
    this.#settings = settings;
    this.place(nodes);
  }

  /** Replaces the nodes. */
  place(nodes: readonly PlacedNode[]): void {
    const settings = this.#settings;
    // Nodes get their numbers in the order in which they join.
    const joined = nodes
      .filter(({ isLearner }) => isLearner !== true)
      .toSorted((a, b) => a.number - b.number);
    this.#placement = makePlacement(
      joined.map(({ name, address }) => ({ name, weight: address.weight })),
      { kind: settings.placement },
    );
    this.#known.clear();
    this.#zones = new Map(nodes.map(({ name, address }) => [name, address.zone]));
  }

  /**
   * Returns the names of the nodes that hold a shard, the preferred one first. In a leased collection, the preferred
   * node is the shard's writer.
   */
  replicasOf({ name, definition, map, writers }: PlacedCollection, shard: ShardNumber): readonly string[] {
    const names =
      definition.replicationFactor === undefined
        ? this.nodesOf(name, definition.writes === 'leased' ? shard : (0 as ShardNumber))
        : (map?.find((entry) => entry.shard === shard)?.replicas ?? []);
    const writer = writers?.byShard[shard]?.node;
    return writer === undefined
      ? names
      : names.toSorted((a, b) => Number(b === writer) - Number(a === writer));
  }

  /** Returns the names of all nodes, the preferred one first. Any prefix of the list is spread over the zones. */
  nodesOf(collection: string, shard: ShardNumber): readonly string[] {
    const key = `${collection}/${shard}`;
    let names = this.#known.get(key);
    if (names === undefined) {
      if (this.#known.size >= keptMax) this.#known.clear();
      const preference = this.#placement.preference(key);
      names = replicasOf(preference, {
        count: preference.length,
        zoneOf: (node) => this.#zones.get(node)!,
      });
      this.#known.set(key, names);
    }
    return names;
  }
}
