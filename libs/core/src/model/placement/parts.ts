/** How the replicas of shards are divided among zones and nodes. Pure. */

export interface WeightedNode {
  readonly name: string;
  readonly zone: string;
  readonly weight: number;
}

export const sum = <T>(items: Iterable<T>, of: (item: T) => number): number =>
  [...items].reduce((total, item) => total + of(item), 0);

/**
 * How many replicas of a shard each zone gets if they are spread evenly. Some zones get one more, and a zone with too
 * few nodes gets fewer.
 */
export function zoneLevel(zones: readonly (readonly unknown[])[], replicas: number): number {
  let level = 0;
  while (level < replicas && sum(zones, ({ length }) => Math.min(level + 1, length)) <= replicas) level += 1;
  return level;
}

interface Demand {
  readonly weight: number;
  readonly min: number;
  readonly max: number;
}

/**
 * Computes the fraction of all shards that each node should hold, from 0 to 1. The fractions add up to `replicas`, if
 * there are at least that many nodes. The fractions follow the weights, as far as two rules allow: a node holds at most
 * one replica of a shard, and the replicas of a shard are spread evenly over the zones.
 */
export function nodeParts(nodes: readonly WeightedNode[], replicas: number): Map<string, number> {
  const zones = [...Map.groupBy(nodes, ({ zone }) => zone).values()];
  const level = zoneLevel(zones, replicas);
  const ofZones = divide(
    replicas,
    zones.map((zone) => ({
      weight: sum(zone, ({ weight }) => weight),
      min: Math.min(level, zone.length),
      max: Math.min(level + 1, zone.length),
    })),
  );
  return new Map(
    zones.flatMap((zone, at) => {
      const demands = zone.map(({ weight }) => ({ weight, min: 0, max: 1 }));
      return divide(ofZones[at]!, demands).map((part, place) => [zone[place]!.name, part] as const);
    }),
  );
}

/** Divides `total` among the demands by weight. Each demand gets at least its `min` and at most its `max`. */
function divide(total: number, demands: readonly Demand[]): number[] {
  const at = (rate: number): number[] =>
    demands.map(({ weight, min, max }) => Math.min(max, Math.max(min, rate * weight)));
  let low = 0;
  let high = Math.max(0, ...demands.map(({ weight, max }) => max / weight));
  for (let halved = 0; halved < 100; halved += 1) {
    const middle = (low + high) / 2;
    if (sum(at(middle), (part) => part) < total) low = middle;
    else high = middle;
  }
  return at(high);
}
