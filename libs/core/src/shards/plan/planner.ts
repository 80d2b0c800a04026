/**
 * The planner says which changes of the shard map lead to a goal. It looks only at the present map, which also shows
 * the moves that have begun. So any process can continue after an interruption. The mover (moves/mover.pg.ts) calls it
 * before each round, until nothing is left. Pure.
 */
import {
  ShardPlacement,
  type PlacedNode,
  type PlacementSettings,
} from '../../cluster/topology/shard-placement.ts';
import {
  collectionNamed,
  downNodes,
  nodeNamed,
  presentNodes,
  shardMaps,
  type Topology,
} from '../../cluster/topology/topology.ts';
import { entryOf } from '../../cluster/topology/collection-commands.ts';
import { replaced, shardText, type ShardEntry, type ShardMap } from '../../model/shards/entry.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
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
  /** A new node gets the shards that placement assigns to it. No other shards move. */
  | { readonly kind: 'join'; readonly node: string }
  /** A node that leaves or is lost gives each of its shards to the most preferred of `successors`. */
  | { readonly kind: 'leave'; readonly node: string; readonly successors: readonly string[] }
  /** Each shard has as many replicas as its collection asks for. */
  | { readonly kind: 'repair' }
  | { readonly kind: 'move'; readonly move: ShardChange }
  /** The steps come from balance.ts. They are never planned again, so no more moves than a dry run has shown. */
  | {
      readonly kind: 'rebalance';
      readonly steps: readonly RebalanceStep[];
      readonly rebalanceAfterMs: number;
    };

export interface ClusterFacts {
  readonly topology: Topology;
  readonly nodes: readonly PlacedNode[];
  /** The names of the nodes that have just answered. */
  readonly reachable: readonly string[];
  readonly placement: PlacementSettings;
  readonly nowMs: number;
}

/** A change that copies nothing: the rollback of a move, or another primary. Afterwards the shard does not move. */
export interface EntryUpdate {
  readonly entry: ShardEntry;
  readonly replicas: readonly string[];
}

/** If there are updates, the mover makes only these, and plans again. Each move is for another shard. */
export interface Round {
  readonly updates: readonly EntryUpdate[];
  readonly moves: readonly ShardChange[];
}

export function planRound(goal: Goal, facts: ClusterFacts): Round {
  const { topology } = facts;
  switch (goal.kind) {
    case 'join': {
      const preference = preferenceOf(facts, [...activeNodes(topology), goal.node]);
      const moves = mappedCollections(topology).flatMap((one) => movesTo(goal.node, one, preference));
      return { updates: inTheWay(allEntries(topology), goal.node, moves).map(rollbackOf), moves };
    }
    case 'leave': {
      const map = allEntries(topology);
      const successors = goal.successors.filter((name) => nodeNamed(topology, name)?.change === null);
      const moves = movesFrom(goal.node, { map }, preferenceOf(facts, successors));
      return { updates: inTheWay(map, goal.node, moves).map(rollbackOf), moves };
    }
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

/** Rolls back the moves towards a goal that have begun. Shards that were switched stay where they are. */
export function planRollback(goal: Exclude<Goal, { kind: 'repair' }>, topology: Topology): EntryUpdate[] {
  const isOfGoal = (entry: ShardEntry): boolean => {
    switch (goal.kind) {
      case 'join':
        return addedBy(entry) === goal.node;
      case 'leave':
        return entry.replicas.includes(goal.node) && !entry.next!.includes(goal.node);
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

/** The names of the nodes with data that neither join nor leave. */
const activeNodes = (topology: Topology): string[] =>
  presentNodes(topology)
    .filter(({ role, joining, change }) => role !== 'witness' && joining === null && change === null)
    .map(({ name }) => name);

/** Returns the names of the nodes that may hold a shard, the preferred one first. */
type Preference = (entry: ShardEntry) => readonly string[];

function preferenceOf({ nodes, placement }: ClusterFacts, names: readonly string[]): Preference {
  const usable = nodes.filter(({ name }) => names.includes(name));
  if (usable.length === 0) return () => [];
  const placed = new ShardPlacement(usable, placement);
  return ({ collection, shard }) => placed.nodesOf(collection, shard);
}

// A node joins or leaves
// -----------------------------------------------------------------------------

/**
 * Returns the moves to a new node. It replaces a replica that placement does not choose any more. Or it becomes an
 * additional replica, if there were too few nodes before.
 */
export function movesTo(
  node: string,
  { map, replicationFactor }: MappedCollection,
  preference: Preference,
): ShardChange[] {
  return map.flatMap((entry) => {
    const { replicas, next } = entry;
    if (addedBy(entry) === node)
      return [changeOf(entry, replicas.find((name) => !next!.includes(name)) ?? null, node)];
    const wanted = preference(entry).slice(0, replicationFactor);
    if (!wanted.includes(node) || replicas.includes(node)) return [];
    if (replicas.length < replicationFactor) return [changeOf(entry, null, node)];
    const from = replicas.findLast((name) => !wanted.includes(name));
    return from === undefined ? [] : [changeOf(entry, from, node)];
  });
}

/**
 * Returns the moves away from a leaving node. `preference` must not name that node. If there are too few other nodes,
 * the shard will have fewer replicas.
 */
export function movesFrom(
  node: string,
  { map }: Pick<MappedCollection, 'map'>,
  preference: Preference,
): ShardChange[] {
  return map.flatMap((entry) => {
    const { replicas, next } = entry;
    if (!replicas.includes(node)) return [];
    if (next !== null && !next.includes(node)) return [changeOf(entry, node, addedBy(entry) ?? null)];
    return [changeOf(entry, node, preference(entry).find((name) => !replicas.includes(name)) ?? null)];
  });
}

/**
 * Returns the entries whose current move conflicts with `moves`: it is another move of the same shard, or it moves a
 * shard to `node` that is not in `moves`.
 */
export function inTheWay(map: ShardMap, node: string, moves: readonly ShardChange[]): ShardEntry[] {
  const byShard = new Map(moves.map((move) => [shardText(move), move]));
  return map.filter((entry) => {
    const move = byShard.get(shardText(entry));
    return move === undefined ? addedBy(entry) === node : entry.next !== null && !hasBegun(entry, move);
  });
}

// Shards with too few replicas
// -----------------------------------------------------------------------------

const downForLongMs = 120_000;

/** A replica that is not a node of the cluster any more does not count. */
export function underReplicated(topology: Topology): ShardEntry[] {
  const present = presentNodes(topology).map(({ name }) => name);
  const active = activeNodes(topology).length;
  return mappedCollections(topology).flatMap(({ map, replicationFactor }) =>
    map.filter(
      ({ replicas }) =>
        replicas.filter((name) => present.includes(name)).length < Math.min(replicationFactor, active),
    ),
  );
}

/**
 * A copy costs more while a node is down (moves/copy-shard.pg.ts), so none begins then. A move to a node that stays
 * down is rolled back, because writes to a moving shard also go to its new replicas.
 */
function planRepair(facts: ClusterFacts): Round {
  const { topology, reachable, nowMs } = facts;
  const isGone = (name: string): boolean => nodeNamed(topology, name) === undefined;
  const down = downNodes(topology, nowMs - downForLongMs).filter((name) => !reachable.includes(name));
  const entries = underReplicated(topology);
  const stuck = entries.filter(({ replicas, next }) =>
    next?.some((name) => !replicas.includes(name) && (down.includes(name) || isGone(name))),
  );
  const active = activeNodes(topology);
  const preference = preferenceOf(facts, active);
  const moves = entries.flatMap((entry) => {
    const to = addedBy(entry) ?? preference(entry).find((name) => !entry.replicas.includes(name));
    if (to === undefined) return [];
    const move = changeOf(entry, entry.replicas.find(isGone) ?? null, to);
    return entry.next === null || hasBegun(entry, move) ? [move] : [];
  });
  const areAllUp = active.every((name) => reachable.includes(name));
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
 * A step is skipped if its shard has other replicas than it expects, or if its nodes have failed or come back. Of the
 * moves of one shard, only one is due at a time, because each expects the result of the one before.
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
  // Another move of the shard may be waiting for the failed node. Its job plans it again.
  const blocksReplacement = (entry: ShardEntry): boolean =>
    moves.some(
      (step) => step.cause === 'failure' && shardText(step) === shardText(entry) && !hasBegun(entry, step),
    );
  const unwanted = movingEntries(topology).filter((entry) => isSkipped(entry) || blocksReplacement(entry));
  return { updates: [...primaries, ...unwanted.map(rollbackOf)], moves };
}
