/**
 * The planner says which changes of the shard map lead to a goal. It looks only at the present map, which also shows
 * the moves that have begun. So any process can continue after an interruption. The mover (moves/mover.pg.ts) calls it
 * before each round, until nothing is left. Pure.
 */
import {
  collectionNamed,
  downNodes,
  entryOf,
  nodeNamed,
  presentNodes,
  SetPlacement,
  shardMaps,
  shardTakers,
  type PlacementSettings,
  type Topology,
} from '../../topology/index.ts';
import { replaced, shardText, type ShardEntry, type ShardMap } from '../../model/shards/entry.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { replicasAfter } from './balance.ts';
import type { PlanStep } from './plan.ts';
import { failedNodes, isUp } from './state.ts';

export interface ShardChange {
  readonly collection: string;
  readonly shard: number;
  /** Null if the shard gets an additional replica. */
  readonly from: string | null;
  /** Null if the shard will have one replica less. */
  readonly to: string | null;
}

export type RebalanceStep = Omit<PlanStep, 'reason'>;

export type Goal =
  /** New nodes get the shards that placement assigns to them. */
  | { readonly kind: 'join'; readonly nodes: readonly string[] }
  /** Nodes that leave or are lost give each of their shards to `successors`. */
  | { readonly kind: 'leave'; readonly nodes: readonly string[]; readonly successors: readonly string[] }
  /** The shards of a collection go to the sets of its new replication factor. */
  | { readonly kind: 'factor'; readonly collection: string }
  /** Shards with fewer replicas than their replication factor get the missing replicas. */
  | { readonly kind: 'repair' }
  | { readonly kind: 'move'; readonly move: ShardChange }
  /** The steps come from balance.ts. They are never planned again, so the job makes only the moves of the dry run. */
  | {
      readonly kind: 'rebalance';
      readonly steps: readonly RebalanceStep[];
      readonly rebalanceAfterMs: number;
    };

export interface ClusterFacts {
  readonly topology: Topology;
  /** The names of the nodes that have just answered. */
  readonly reachable: readonly string[];
  readonly placement: PlacementSettings;
  readonly nowMs: number;
}

/**
 * A change that copies nothing: the rollback of a move, or a change of the primary. Either ends any move of the shard.
 */
export interface EntryUpdate {
  readonly entry: ShardEntry;
  readonly replicas: readonly string[];
}

/**
 * What the mover does next. If there are `updates`, it makes only the updates, and then plans again. No two moves are
 * for the same shard.
 */
export interface Round {
  readonly updates: readonly EntryUpdate[];
  readonly moves: readonly ShardChange[];
  /** The number of further shards that will move in later rounds. */
  readonly later?: number;
}

export function planRound(goal: Goal, facts: ClusterFacts): Round {
  const { topology } = facts;
  switch (goal.kind) {
    case 'join':
    case 'leave':
    case 'factor':
      return planPlacing(goal, facts);
    case 'repair':
      return planRepair(facts);
    case 'move': {
      const { move } = goal;
      const entry = entryOf(topology, { ...move, shard: move.shard as ShardNumber });
      return { updates: [], moves: isSwitched(entry, move) ? [] : [move] };
    }
    case 'rebalance':
      return planSteps(topology, goal.steps, failedNodes(topology, goal, facts.nowMs));
  }
}

/** Rolls back the moves towards a goal that have begun. Shards whose move is complete stay on their new replicas. */
export function planRollback(goal: Exclude<Goal, { kind: 'repair' }>, topology: Topology): EntryUpdate[] {
  const isOfGoal = (entry: ShardEntry): boolean => {
    switch (goal.kind) {
      case 'join':
        return goal.nodes.some((name) => entry.next!.includes(name) && !entry.replicas.includes(name));
      case 'leave':
        return goal.nodes.some((name) => entry.replicas.includes(name) && !entry.next!.includes(name));
      case 'factor':
        return entry.collection === goal.collection;
      case 'move':
        return hasBegun(entry, goal.move);
      case 'rebalance':
        return goal.steps.some((step) => step.kind === 'move' && hasBegun(entry, step));
    }
  };
  return movingEntries(topology).filter(isOfGoal).map(rollbackOf);
}

export const rollbackOf = (entry: ShardEntry): EntryUpdate => ({ entry, replicas: entry.replicas });

export const isSwitched = ({ replicas }: ShardEntry, { from, to }: ShardChange): boolean =>
  (to === null || replicas.includes(to)) && (from === null || !replicas.includes(from));

export const hasBegun = (entry: ShardEntry, move: ShardChange): boolean =>
  entry.collection === move.collection &&
  entry.shard === move.shard &&
  entry.next?.join() === replaced(entry.replicas, move.from, move.to).join();

/** The node to which the shard is moving. */
const addedBy = ({ replicas, next }: ShardEntry): string | undefined =>
  next?.find((name) => !replicas.includes(name));

const changeOf = (
  { collection, shard }: ShardEntry,
  from: string | null,
  to: string | null,
): ShardChange => ({
  collection,
  shard,
  from,
  to,
});

const allEntries = (topology: Topology): ShardMap => [...shardMaps(topology).values()].flat();

export const movingEntries = (topology: Topology): ShardMap =>
  allEntries(topology).filter(({ next }) => next !== null);

interface MappedCollection {
  readonly map: ShardMap;
  readonly replicationFactor: number;
}

const mappedCollections = ({ collections }: Topology): MappedCollection[] =>
  [...collections.values()].flatMap(({ live }) => {
    const replicationFactor = live?.definition.replicationFactor;
    return replicationFactor === undefined ? [] : [{ map: live!.map, replicationFactor }];
  });

// Nodes join or leave, or a collection gets another factor
// -----------------------------------------------------------------------------

type PlacingGoal = Extract<Goal, { kind: 'join' | 'leave' | 'factor' }>;

interface Placing {
  readonly placed: SetPlacement;
  /** The new nodes, which get their share of the shards. */
  readonly joined: readonly string[];
  /** The nodes that give up all their shards. */
  readonly leaving: readonly string[];
}

/**
 * A shard moves if a new node should have it, if one of its replicas is on a leaving node, or if its replicas lie in
 * several replica sets. The shard stays in its replica set if it can.
 */
function planPlacing(goal: PlacingGoal, { topology, placement }: ClusterFacts): Round {
  const joined = goal.kind === 'join' ? goal.nodes : [];
  const leaving = goal.kind === 'leave' ? goal.nodes : [];
  const usable = goal.kind === 'leave' ? goal.successors : undefined;
  const takers = shardTakers(topology, joined).map(({ name }) => name);
  const planned = mappedCollections(topology).flatMap(({ map, replicationFactor: factor }) => {
    if (goal.kind === 'factor' && map[0]!.collection !== goal.collection) return [];
    const placing = {
      placed: new SetPlacement(topology, { ...placement, factor, joined, usable }),
      joined,
      leaving,
    };
    return map.map((entry) => {
      // A replica may be on a node that takes no new shards and is not in `leaving`. That node has its own job, or got
      // the shard by hand. A removal leaves such a shard alone, unless the shard is also on a leaving node.
      const isOthers = entry.replicas.some((name) => !takers.includes(name) && !leaving.includes(name));
      const isOwn =
        !isOthers || goal.kind !== 'leave' || entry.replicas.some((name) => leaving.includes(name));
      return { entry, ...(isOwn ? nextStep(entry, placing) : { move: null, route: '' }) };
    });
  });
  // A removal also ends the moves of other jobs, because such a job may be stored on the node that is removed.
  const inTheWay = planned.filter(
    ({ entry, move }) =>
      entry.next !== null &&
      (move === null
        ? goal.kind === 'leave' || joined.some((name) => name === addedBy(entry))
        : !hasBegun(entry, move)),
  );
  // A route is a pair of replica sets. Moves between two sets need edges between all their nodes, so a round handles
  // only one route.
  const [route] = planned.flatMap((step) => (step.move === null ? [] : step.route)).toSorted();
  return {
    updates: inTheWay.map(({ entry }) => rollbackOf(entry)),
    moves: planned.flatMap((step) => (step.route === route ? (step.move ?? []) : [])),
    later: planned.filter((step) => step.move !== null && step.route !== route).length,
  };
}

function nextStep(
  entry: ShardEntry,
  { placed, joined, leaving }: Placing,
): { move: ShardChange | null; route: string } {
  const { replicas, next } = entry;
  const staying = replicas.filter((name) => !leaving.includes(name));
  const hashed = placed.setOf(entry);
  const isJoined = (name: string): boolean => joined.includes(name);
  const wanted = hashed?.nodes.some(isJoined) ? placed.replicasOf(entry, hashed).filter(isJoined) : [];
  const home = placed.homeOf(entry, staying);
  const isInPlace =
    home !== undefined && staying.length === replicas.length && replicas.length === placed.count;
  const set = wanted.length > 0 ? hashed : (home ?? hashed);
  const target =
    isInPlace && wanted.every((name) => replicas.includes(name))
      ? replicas
      : placed.replicasOf(entry, set, wanted, staying);
  const added = addedBy(entry) ?? null;
  const dropped = replicas.find((name) => next?.includes(name) === false) ?? null;
  const continues = joined.some((name) => name === added) || leaving.some((name) => name === dropped);
  const move = continues ? changeOf(entry, dropped, added) : stepTowards(entry, target, { placed, leaving });
  const source = placed.sets.find(({ nodes }) => nodes.some((name) => name === move?.from));
  return { move, route: `${source === set ? '' : (source?.name ?? '')} ${set?.name}` };
}

/**
 * Returns the next change towards `target`. Replicas change one at a time. The new replica is taken from the zone that
 * has the fewest of the other replicas.
 */
function stepTowards(
  entry: ShardEntry,
  target: readonly string[],
  { placed, leaving }: Omit<Placing, 'joined'>,
): ShardChange | null {
  const { replicas } = entry;
  const lacking = target.filter((name) => !replicas.includes(name)).toSorted();
  const surplus = replicas.filter((name) => !target.includes(name));
  // The primary is replaced last, unless its node leaves the cluster.
  const from = surplus.find((name) => leaving.includes(name)) ?? surplus.at(-1);
  if (from === undefined) return lacking.length === 0 ? null : changeOf(entry, null, lacking[0]!);
  if (target.length === 0) throw new PgquorumError('last_node', `no other node takes the shards of ${from}`);
  if (lacking.length === 0) return changeOf(entry, from, null);
  const others = replicas.filter((name) => name !== from).map((name) => placed.zoneOf(name));
  const crowding = (name: string): number => others.filter((zone) => zone === placed.zoneOf(name)).length;
  return changeOf(entry, from, lacking.toSorted((a, b) => crowding(a) - crowding(b))[0]!);
}

// Shards with too few replicas
// -----------------------------------------------------------------------------

const downForLongMs = 120_000;

/** The shards with too few replicas. A replica on a node that has left the cluster does not count. */
export function underReplicated(topology: Topology): ShardEntry[] {
  const present = presentNodes(topology).map(({ name }) => name);
  const active = shardTakers(topology).length;
  return mappedCollections(topology).flatMap(({ map, replicationFactor }) =>
    map.filter(
      ({ replicas }) =>
        replicas.filter((name) => present.includes(name)).length < Math.min(replicationFactor, active),
    ),
  );
}

/**
 * Plans new replicas for shards that have too few. No copy begins while a node is down, because it would cost more
 * (moves/copy-shard.ts). A move to a node that stays down is rolled back, because writes to a moving shard also go to
 * its new replicas.
 */
function planRepair(facts: ClusterFacts): Round {
  const { topology, reachable, placement, nowMs } = facts;
  const isGone = (name: string): boolean => nodeNamed(topology, name) === undefined;
  const down = downNodes(topology, nowMs - downForLongMs).filter((name) => !reachable.includes(name));
  const entries = underReplicated(topology);
  const stuck = entries.filter(({ replicas, next }) =>
    next?.some((name) => !replicas.includes(name) && (down.includes(name) || isGone(name))),
  );
  const placements = new Map(
    mappedCollections(topology).map(({ map, replicationFactor: factor }) => [
      map[0]!.collection,
      new SetPlacement(topology, { ...placement, factor }),
    ]),
  );
  const preference = (entry: ShardEntry): string[] => {
    const placed = placements.get(entry.collection)!;
    const present = entry.replicas.filter((name) => !isGone(name));
    return placed.replicasOf(entry, placed.homeOf(entry, present) ?? placed.setOf(entry), present);
  };
  const moves = entries.flatMap((entry) => {
    const to = addedBy(entry) ?? preference(entry).find((name) => !entry.replicas.includes(name));
    if (to === undefined) return [];
    const move = changeOf(entry, entry.replicas.find(isGone) ?? null, to);
    return entry.next === null || hasBegun(entry, move) ? [move] : [];
  });
  const areAllUp = shardTakers(topology).every(({ name }) => reachable.includes(name));
  return { updates: stuck.map(rollbackOf), moves: areAllUp ? moves : [] };
}

// The steps of a rebalance
// -----------------------------------------------------------------------------

/** After this many moves, the remaining steps are checked against the cluster again. */
const stepsPerRound = 16;

const entryOfStep = (topology: Topology, { collection, shard }: RebalanceStep): ShardEntry | undefined =>
  collectionNamed(topology, collection).live?.map[shard];

export function isStepDone(topology: Topology, step: RebalanceStep): boolean {
  const entry = entryOfStep(topology, step);
  if (entry === undefined) return false;
  return step.kind === 'prefer' ? entry.replicas[0] === step.to : isSwitched(entry, step);
}

/**
 * A step is skipped if its shard has other replicas than the step expects, if its target has failed, or if the failed
 * node that it replaces is back. Of the moves of one shard, only one is due at a time, because each expects the result
 * of the one before.
 */
function isDue(topology: Topology, step: RebalanceStep, failed: readonly string[]): boolean {
  const entry = entryOfStep(topology, step);
  if (entry?.replicas.toSorted().join() !== step.replicas.toSorted().join()) return false;
  if (nodeNamed(topology, step.to)?.change !== null || failed.includes(step.to)) return false;
  if (step.kind === 'prefer') return entry.replicas[0] === step.from && entry.next === null;
  if (step.cause === 'failure' && isUp(topology, step.from)) return false;
  return entry.replicas.filter((name) => failed.includes(name)).length * 2 <= entry.replicas.length;
}

function planSteps(topology: Topology, steps: readonly RebalanceStep[], failed: readonly string[]): Round {
  const due = new Set(steps.filter((step) => isDue(topology, step, failed)));
  const moves = [...due].filter(({ kind }) => kind === 'move').slice(0, stepsPerRound);
  const primaries = [...due]
    .filter(({ kind }) => kind === 'prefer')
    .map((step) => {
      const entry = entryOfStep(topology, step)!;
      return { entry, replicas: replicasAfter(entry.replicas, step) };
    });
  const isSkipped = (entry: ShardEntry): boolean =>
    steps.some((step) => step.kind === 'move' && !due.has(step) && hasBegun(entry, step));
  // A move of another job may be stuck on the failed node, and block the replacement of that node. Such a move is
  // rolled back, and its job plans it again.
  const blocksReplacement = (entry: ShardEntry): boolean =>
    moves.some(
      (step) => step.cause === 'failure' && shardText(step) === shardText(entry) && !hasBegun(entry, step),
    );
  const unwanted = movingEntries(topology).filter((entry) => isSkipped(entry) || blocksReplacement(entry));
  return { updates: [...primaries, ...unwanted.map(rollbackOf)], moves };
}
