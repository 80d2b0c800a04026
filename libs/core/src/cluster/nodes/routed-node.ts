/**
 * What a process knows of the nodes without asking them: enough to decide where a request goes. `Node` and `Nodes`
 * learn it from their probes, and explain each field. The simulation of requests has its own.
 */
import type { NodeAddress } from '../../platform/config/settings.ts';
import type { PgquorumError } from '../../platform/errors/error.ts';
import { pause } from '../../platform/runtime.ts';
import { isOver, remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { roundTripMs } from '../../postgres/timeouts.ts';

/** How a request uses a collection. */
export interface TableUse {
  readonly collection: string;
  readonly access: 'write' | 'read' | 'read versions';
}

export interface RoutedNode {
  readonly name: string;
  readonly address: NodeAddress;
  readonly isUp: boolean;
  readonly takesWrites: boolean;
  readonly isInDoubt: boolean;
  readonly isAside: boolean;
  readonly isJoining: boolean;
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
}

export interface RoutedNodes<N extends RoutedNode = RoutedNode> {
  readonly all: readonly N[];
  readonly counted: readonly N[];
  readonly hasZone: boolean;
  byName(name: string): N | undefined;
  nameOf(number: number): string;
  inOrder(names: readonly string[], choice?: 'primary' | 'nearest'): N[];
  isNear(node: N): boolean;
  isBehind(node: N): boolean;
  lacks(node: N, collection: string): boolean;
}

/**
 * Returns the nodes in the order in which to ask them, without joining and leaving nodes. Nodes that are up come first,
 * among them those that can write, and then those that have caught up. With `nearest`, nodes in the zone of this
 * process come before equally good ones.
 */
export function inOrderOf<N extends RoutedNode>(
  nodes: RoutedNodes<N>,
  names: readonly string[],
  choice: 'primary' | 'nearest',
): N[] {
  const asked = names.flatMap((name) => nodes.byName(name) ?? []).filter((node) => !node.isAside);
  const rankOf = (node: N): number =>
    (node.takesWrites ? 0 : node.isUp ? 4 : 8) +
    (nodes.isBehind(node) ? 2 : 0) +
    (choice === 'nearest' && !nodes.isNear(node) ? 1 : 0);
  const ranks = new Map(asked.map((node) => [node, rankOf(node)]));
  return asked.toSorted((a, b) => ranks.get(a)! - ranks.get(b)!);
}

/** The last probe is the most recent measurement. */
export const roundTripTo = (node: RoutedNode): number => node.clock?.roundTripMs ?? roundTripMs(node.address);

/** The locks of a node are not polled more often (table-locks.pg.ts). */
const lockPauseMs = 100;

/** Pauses before a request tries a locked table again. Returns false if it has no time for another try. */
export async function pauseForLock(deadline: Deadline): Promise<boolean> {
  await pause(Math.min(lockPauseMs, remainingMs(deadline)), deadline.signal);
  return !isOver(deadline) && remainingMs(deadline) > lockPauseMs;
}
