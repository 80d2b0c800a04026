/** The state of the Raft member of a node or a witness. Times are in ms since 1970, by its own clock. Pure. */
import type { Unwritable } from '../../postgres/cluster-node.ts';
import type { Generation } from './topology.ts';

export interface MemberStatus {
  readonly cluster: string;
  readonly name: string;
  readonly member: number;
  /** The index of the topology in its tables. */
  readonly index: number;
  /** The index up to which its replicator has reconciled the node with the topology. */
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
  /** Only meaningful with `restartedMs`. */
  readonly waitsFor?: WaitsFor | null;
  readonly generation?: Generation | null;
}

/** Returns the status with the most recent list of voters. */
export const latestStatus = <S extends Pick<MemberStatus, 'applied' | 'term'>>(
  all: readonly S[],
): S | undefined => all.toSorted((a, b) => b.applied - a.applied || b.term - a.term)[0];

/**
 * After a start of its server, a member waits for one of these while too few voters answer it.
 * - `majority`: too few have answered for a majority, so resuming would not help.
 * - `time`: it resumes by itself.
 * - `setting`: an operator, because the settings say so.
 * - `loss`: an operator, because its database has lost writes, or has another timeline.
 */
export type WaitsFor = 'majority' | 'time' | 'setting' | 'loss';
