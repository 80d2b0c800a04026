/**
 * The state of the nodes that a process needs to route a request. `Node` and `Nodes` learn it from their probes, and
 * document each field. The simulation of requests has its own implementation.
 */
import type { ZoneOf } from '../model/consistency.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import { hasCode, PgquorumError } from '../platform/errors/error.ts';
import { pause } from '../platform/runtime.ts';
import { isNodeFailure } from '../postgres/classify.ts';
import { deadlineIn, isOver, remainingMs, type Deadline } from '../postgres/deadline.ts';
import { roundTripMs, sessionTimeoutMs } from '../postgres/timeouts.ts';
import { nodeNamed, type NodeTopology } from '../topology/index.ts';
import type { Freshness } from './freshness.ts';

/** How a request uses a collection. */
export interface TableUse {
  readonly collection: string;
  readonly access: 'write' | 'read' | 'read versions';
}

export interface RoutedNode {
  readonly name: string;
  readonly number: number;
  readonly address: NodeAddress;
  readonly isUp: boolean;
  readonly takesWrites: boolean;
  readonly isInDoubt: boolean;
  readonly isAside: boolean;
  readonly isJoining: boolean;
  readonly isLearner: boolean;
  readonly isFar: boolean;
  readonly nowMs: number | null;
  readonly clock: { readonly roundTripMs: number } | null;
  readonly silentMs: number;
  readonly connectionsMax: number;
  readonly connectionWaitMs: number;
  readonly commits: { readonly isStalled: boolean; sent(): () => void };
  readonly locks: {
    stopsWrites(collection: string): boolean;
    stoppedWrites(collection: string): boolean;
    errorFor(use: TableUse): PgquorumError | undefined;
    checkKnown(use: TableUse, deadline: Deadline): Promise<void>;
  };
  isProbed(withinMs: number): Promise<boolean>;
  allBusy(): PgquorumError;
  noticeLoss(): void;
}

export interface RoutedNodes<N extends RoutedNode = RoutedNode> {
  readonly all: readonly N[];
  readonly full: readonly N[];
  readonly counted: readonly N[];
  readonly hasZone: boolean;
  readonly topology: NodeTopology;
  readonly haveTransactions: boolean;
  readonly freshness: Freshness;
  /** The newest writer that a probe has shown. It may have been replaced since. */
  readonly writerName?: string | undefined;
  byName(name: string): N | undefined;
  nameOf(number: number): string;
  inOrder(names: readonly string[], choice?: 'primary' | 'nearest'): N[];
  anyOrder(): N[];
  fullOrder(): N[];
  checkTables(collection: string): void;
  isNear(node: N): boolean;
  isBehind(node: N): boolean;
  lacks(node: N, collection: string): boolean;
}

/**
 * Returns the nodes in the order in which to ask them, without joining and leaving nodes. Nodes that can write come
 * first, then other nodes that are up, then the rest. In each group, nodes that have caught up come first. With
 * `nearest`, nodes in the zone of this process come before equally good ones. A learner in that zone is as good as a
 * node that can write, so callers that write must not name learners.
 */
export function inOrderOf<N extends RoutedNode>(
  nodes: RoutedNodes<N>,
  names: readonly string[],
  choice: 'primary' | 'nearest',
): N[] {
  const asked = names.flatMap((name) => nodes.byName(name) ?? []).filter((node) => !node.isAside);
  const isOwnLearner = (node: N): boolean =>
    node.isLearner && node.isUp && (nodes.isNear(node) || !nodes.hasZone);
  const rankOf = (node: N): number =>
    (node.takesWrites || isOwnLearner(node) ? 0 : node.isUp ? 4 : 8) +
    (nodes.isBehind(node) ? 2 : 0) +
    (choice === 'nearest' && !nodes.isNear(node) ? 1 : 0);
  const ranks = new Map(asked.map((node) => [node, rankOf(node)]));
  return asked.toSorted((a, b) => ranks.get(a)! - ranks.get(b)!);
}

/** The topology decides, so that all processes agree. The settings count only until a node has reported it. */
export function zonesIn(nodes: RoutedNodes): ZoneOf {
  const { topology } = nodes;
  return (name) => nodeNamed(topology, name)?.zone ?? nodes.byName(name)?.address.zone;
}

/** The round trip to the node. Prefers the time of the last probe, which is the most recent measurement. */
export const roundTripTo = (node: RoutedNode): number => node.clock?.roundTripMs ?? roundTripMs(node.address);

/** The same as the shortest interval between two polls of the locks of a node (table-locks.pg.ts). */
const lockPauseMs = 100;

/** Pauses before a request tries a locked table again. Returns false if it has no time for another try. */
export async function pauseForLock(deadline: Deadline): Promise<boolean> {
  await pause(Math.min(lockPauseMs, remainingMs(deadline)), deadline.signal);
  return !isOver(deadline) && remainingMs(deadline) > lockPauseMs;
}

/**
 * Runs `work` for the first of these nodes that can do it. Callers put nodes that count as down last. Those nodes are
 * tried too, because their known state may be out of date.
 */
export async function withFirst<N extends RoutedNode, T>(
  nodes: readonly N[],
  work: (node: N) => Promise<T>,
  isForOthers = isNodeFailure,
): Promise<T> {
  let last: unknown;
  for (const node of nodes) {
    try {
      return await work(node);
    } catch (cause) {
      if (!isForOthers(cause)) throw cause;
      last = cause;
    }
  }
  throw new PgquorumError('replicas_unavailable', 'no node could serve the request', { cause: last });
}

export type Asked<N, T> =
  { readonly node: N; readonly answer: T } | { readonly node: N; readonly failure: unknown };

/** Runs `work` for these nodes at once. A node that does not answer delays the result by at most `withinMs`. */
export function withEach<N extends RoutedNode, T>(
  nodes: readonly N[],
  withinMs: number,
  work: (node: N, deadline: Deadline) => Promise<T>,
): Promise<Asked<N, T>[]> {
  return Promise.all(
    nodes.map(async (node) => {
      try {
        return { node, answer: await work(node, deadlineIn(sessionTimeoutMs(node.address, withinMs))) };
      } catch (failure) {
        if (!hasCode(failure, 'timeout') && !isNodeFailure(failure)) throw failure;
        return { node, failure };
      }
    }),
  );
}

/** Like `withEach`, for the nodes that are up. Leaves out those that do not answer. */
export async function answersOf<N extends RoutedNode, T>(
  nodes: Iterable<N>,
  withinMs: number,
  work: (node: N, deadline: Deadline) => Promise<T>,
): Promise<Map<N, T>> {
  const up = [...nodes].filter(({ isUp }) => isUp);
  const asked = await withEach(up, withinMs, work);
  return new Map(
    asked.flatMap((outcome) => ('answer' in outcome ? [[outcome.node, outcome.answer] as const] : [])),
  );
}
