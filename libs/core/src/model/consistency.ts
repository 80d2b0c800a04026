/**
 * Decides whether a write or a read has enough replicas. A shard has one set of replicas. While that set changes, the
 * shard has two sets, the old one and the new one, and a quorum needs a majority of each.
 *
 * Two successive sets differ by one node (a move, or a node that joins, leaves, is lost, or changes its role;
 * see membership/). So a majority of the old set always overlaps with a majority of the new set.
 * Every node that counts towards a quorum has checked, in its own transaction, that it knows the same replica sets as
 * the caller (quorum/replica/expected-topology.ts). Pure.
 */
import { levels, type Consistency } from '../platform/config/choices.ts';

export type ReplicaLists = readonly (readonly string[])[];

/**
 * The one rule for who counts for the levels of a collection without a replication factor. A learner never counts. A
 * node that joins counts when it has copied the rows, and one that leaves counts until it is gone.
 */
export const counts = (node: { readonly isLearner: boolean; readonly isJoining: boolean }): boolean =>
  !node.isLearner && !node.isJoining;

const majorityOf = (set: readonly string[]): number => Math.floor(set.length / 2) + 1;

/** Whether these nodes are enough for the level. */
export function isMet(level: Consistency, sets: ReplicaLists, nodes: ReadonlySet<string>): boolean {
  if (level === 'one') return nodes.size > 0;
  return sets.every((set) => {
    const had = set.filter((name) => nodes.has(name)).length;
    return had >= (level === 'all' ? set.length : majorityOf(set));
  });
}

/**
 * How many replicas are needed, as reported to the caller. While the shard has two sets, this is the larger of the two
 * numbers.
 */
export const requiredOf = (level: Consistency, sets: ReplicaLists): number =>
  level === 'one' ? 1 : Math.max(...sets.map((set) => (level === 'all' ? set.length : majorityOf(set))));

export const everyReplica = (sets: ReplicaLists): string[] => [...new Set(sets.flat())];

/** The strongest level for which these nodes are enough. Null if there are no nodes. */
export const reachedBy = (sets: ReplicaLists, nodes: ReadonlySet<string>): Consistency | null =>
  levels.findLast((level) => isMet(level, sets, nodes)) ?? null;

export const strongest = (candidates: readonly Consistency[]): Consistency | undefined =>
  levels.findLast((level) => candidates.includes(level));

export const weakest = (reached: readonly Consistency[]): Consistency | undefined =>
  levels.find((level) => reached.includes(level));

/** A write waits until it is on this many replicas, in this many zones, and at its level. Both default to 1. */
export interface Demand {
  readonly copies?: number | undefined;
  readonly zones?: number | undefined;
}

/** A demand only adds waiting to a level. All else, such as the order of writes, depends on the level alone. */
export interface Need extends Demand {
  readonly level: Consistency;
}

/** The greatest number of copies or zones, and the greatest replication factor. */
export const replicasMax = 64;

/** Undefined for a node that has left the cluster. */
export type ZoneOf = (node: string) => string | undefined;

export const hasDemand = ({ copies = 1, zones = 1 }: Demand): boolean => copies > 1 || zones > 1;

/** False if the node that commits is enough. */
export const needsPeers = (need: Need): boolean => need.level !== 'one' || hasDemand(need);

/**
 * Returns null if these nodes meet the demand, or else a text such as "1 of the 2 zones". Like a level, a demand must
 * be met in each set. So it is still met when a move has ended or was cancelled.
 */
export function shortfallOf(
  { copies = 1, zones = 1 }: Demand,
  sets: ReplicaLists,
  nodes: ReadonlySet<string>,
  zoneOf: ZoneOf,
): string | null {
  for (const set of sets) {
    const having = set.filter((name) => nodes.has(name));
    if (copies > 1 && having.length < copies) return `${having.length} of the ${copies} copies`;
    if (zones === 1) continue;
    const { size } = new Set(having.flatMap((name) => zoneOf(name) ?? []));
    if (size < zones) return `${size} of the ${zones} zones`;
  }
  return null;
}

/** Returns null if all replicas together meet the demand. */
export const shortfallOfAll = (demand: Demand, sets: ReplicaLists, zoneOf: ZoneOf): string | null =>
  shortfallOf(demand, sets, new Set(everyReplica(sets)), zoneOf);
