/** The state of the Raft member of a node or a witness. Times are in ms since 1970, by its own clock. Pure. */
import type { Unwritable } from '../postgres/cluster-node.ts';
import type { Era } from './topology.ts';

export interface MemberStatus {
  readonly cluster: string;
  readonly name: string;
  readonly member: number;
  /** The log index of the topology that is stored in the node's tables. */
  readonly index: number;
  /** The log index of the last topology with which the replicator has reconciled the node. */
  readonly reconciled: number;
  readonly nowMs: number;
  /** Whether a process runs its Raft member. If not, `leader` is out of date. */
  readonly isRunning: boolean;
  /** Null if the database can write. */
  readonly unwritable: Unwritable | null;
  readonly term: number;
  /** The last entry of the log that its member had applied when it reported. */
  readonly applied: number;
  readonly leader: number | null;
  /** When its member learned of this leader. */
  readonly since: string | null;
  readonly voters: readonly number[];
  readonly learners: readonly number[];
  /** When its server started. Null once the member has taken part in the Raft group since that start. */
  readonly restartedMs: number | null;
  /** The reason why the member has not resumed since its restart. Only meaningful if `restartedMs` is not null. */
  readonly waitsFor?: WaitsFor | null;
  readonly era?: Era | null;
}

/** Returns the status with the most recent list of voters. */
export const latestStatus = <S extends Pick<MemberStatus, 'applied' | 'term'>>(
  all: readonly S[],
): S | undefined => all.toSorted((a, b) => b.applied - a.applied || b.term - a.term)[0];

/**
 * A Raft member does not resume after a restart while too few voters answer it. It then waits for one of these:
 * - `majority`: more voters. Those that answer are no majority, so resuming would not help.
 * - `time`: a timeout. The member then resumes by itself.
 * - `setting`: an operator, because the settings do not let it resume by itself.
 * - `loss`: an operator, because its database has lost writes, or has another timeline.
 */
export type WaitsFor = 'majority' | 'time' | 'setting' | 'loss';
