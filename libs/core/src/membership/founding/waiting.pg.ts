/**
 * Handles listed nodes that could not join when a process started. The process runs without them, and lets them join
 * when the problem is gone.
 */
import { pause } from '../../platform/loops.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import type { FoundOptions } from './found.pg.ts';
import { openCluster } from './open-cluster.pg.ts';
import type { WaitingNode } from '../../postgres/cluster-node.ts';

const againMs = 5000;

export interface WaitingOptions {
  readonly opening: FoundOptions;
  /** Called after each attempt with the nodes that still wait, and why. */
  readonly onWaiting: (waiting: readonly WaitingNode[]) => void;
}

/** Runs until no node waits any more or the signal aborts. */
export async function admitWaiting(
  { opening, onWaiting }: WaitingOptions,
  signal: AbortSignal,
): Promise<void> {
  for (;;) {
    await pause(againMs, signal);
    if (signal.aborted) return;
    try {
      const { waiting } = await openCluster({ ...opening, signal });
      onWaiting(waiting);
      if (waiting.length === 0) return;
    } catch (cause) {
      if (signal.aborted) return;
      if (!isUnreachable(cause)) throw cause; // otherwise no node answers now, so try again
    }
  }
}
