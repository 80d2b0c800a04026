/**
 * Divides the nodes into replica sets. All replicas of a shard lie in one set, so a node exchanges changes only with
 * the few others of its set, however large the cluster is. Pure and deterministic: the Raft state machine calls it.
 *
 * A set has as many nodes as the replication factor. Nodes that are left over make some sets larger, and each shard of
 * such a set is on some of its nodes. A set that has lost a node has a vacant place, but keeps its weight. Until a new
 * node takes that place, the set's shards put the missing replica on a node of the next set. So no other shard moves
 * while the cluster is degraded.
 *
 * Spreading over zones has priority: the number of sets is limited so that each set can be spread over the zones as
 * evenly as the whole cluster.
 */
import { nodeParts, sum, zoneLevel, type WeightedNode } from './parts.ts';

export interface ReplicaSet {
  /** Consistent hashing uses this name to assign shards to the set. */
  readonly name: string;
  /** Names of nodes, the oldest first. */
  readonly nodes: readonly string[];
  /** The set's share of the shards, relative to the other sets. */
  readonly weight: number;
}

/** The set whose nodes hold the missing replicas while `set` has too few nodes. */
export const lenderOf = (sets: readonly ReplicaSet[], set: ReplicaSet): ReplicaSet =>
  sets[(sets.indexOf(set) + 1) % sets.length]!;

interface Draft {
  readonly name: string;
  readonly weight?: number;
  nodes: WeightedNode[];
}

/**
 * Divides the nodes into sets, and changes the existing sets (`before`) as little as possible. `nodes` are the nodes
 * that take shards, the oldest first.
 */
export function arrangeSets(
  before: readonly ReplicaSet[],
  nodes: readonly WeightedNode[],
  factor: number,
): ReplicaSet[] {
  if (nodes.length === 0) return [];
  const { complete, vacancies } = spreadOf(nodes, factor);
  const drafts: Draft[] = before
    .map((set) => ({ ...set, nodes: nodes.filter(({ name }) => set.nodes.includes(name)) }))
    .filter((set) => set.nodes.length > 0);
  const smallest = (): Draft => drafts.reduce((a, b) => (b.nodes.length <= a.nodes.length ? b : a));
  const keptMax = complete + Number(nodes.length > complete * factor);
  while (drafts.length > keptMax) drafts.splice(drafts.indexOf(smallest()), 1);
  let number = Math.max(0, ...before.map(({ name }) => Number(name.slice(1))));
  while (drafts.length < complete) drafts.push({ name: `s${(number += 1)}`, nodes: [] });

  // The node with the smallest weight limits the weight of its set, so nodes of the same weight should be in the same
  // set.
  const free = nodes
    .filter((node) => !drafts.some((set) => set.nodes.includes(node)))
    .toSorted((a, b) => b.weight - a.weight);
  for (const node of free) {
    const vacant = drafts.find((set) => vacancies([...set.nodes, node]) < vacancies(set.nodes));
    (vacant ?? smallest()).nodes.push(node);
  }
  while (drafts.some((set) => fillFromOthers(set, drafts, vacancies)));

  return drafts.map(({ name, nodes: own, weight }) => ({
    name,
    nodes: nodes.filter((node) => own.includes(node)).map((node) => node.name),
    weight: (vacancies(own) > 0 ? weight : undefined) ?? weightOf(own, factor),
  }));
}

type Vacancies = (set: readonly WeightedNode[]) => number;

/**
 * `complete` is the number of sets that the nodes can fill completely. `vacancies` counts how many nodes a set lacks. A
 * node counts for a set only if the set still needs a node of its zone.
 */
function spreadOf(
  nodes: readonly WeightedNode[],
  factor: number,
): { complete: number; vacancies: Vacancies } {
  const places = Math.min(factor, nodes.length);
  const byZone = Map.groupBy(nodes, ({ zone }) => zone);
  const level = zoneLevel([...byZone.values()], places);
  const zones = [...byZone].map(([name, { length }]) => ({
    name,
    size: length,
    least: Math.min(level, length),
    most: Math.min(level + 1, length),
  }));
  const isPossible = (sets: number): boolean =>
    zones.every(({ size, least }) => size >= sets * least) &&
    sum(zones, ({ size, most }) => Math.min(size, sets * most)) >= sets * places;
  let complete = 1;
  while (isPossible(complete + 1)) complete += 1;
  const vacancies: Vacancies = (set) => {
    const upTo = (limit: 'least' | 'most'): number =>
      sum(zones, (zone) => Math.min(zone[limit], set.filter((node) => node.zone === zone.name).length));
    const open = places - sum(zones, ({ least }) => least);
    return places - upTo('least') - Math.min(open, upTo('most') - upTo('least'));
  };
  return { complete, vacancies };
}

/**
 * Fills a vacant place with a node that another set can spare, or else swaps a node with another set. Returns whether a
 * place was filled.
 */
function fillFromOthers(set: Draft, all: readonly Draft[], vacancies: Vacancies): boolean {
  if (vacancies(set.nodes) === 0) return false;
  for (const offered of [undefined, ...set.nodes.toReversed()])
    for (const other of all.filter((candidate) => candidate !== set))
      for (const taken of other.nodes.toReversed()) {
        const own = [...set.nodes.filter((node) => node !== offered), taken];
        const theirs = [...other.nodes.filter((node) => node !== taken), ...(offered ? [offered] : [])];
        if (vacancies(own) >= vacancies(set.nodes) || vacancies(theirs) > vacancies(other.nodes)) continue;
        set.nodes = own;
        other.nodes = theirs;
        return true;
      }
  return false;
}

/** The greatest weight that the set can have, so that no node gets more shards than its own weight allows. */
function weightOf(nodes: readonly WeightedNode[], factor: number): number {
  const parts = nodeParts(nodes, factor);
  return Number(Math.min(...nodes.map(({ name, weight }) => weight / parts.get(name)!)).toPrecision(3));
}
