/** What a database says about its part in the control plane. tables.pg.ts reads it. Pure. */
import type { Unwritable } from '../../postgres/cluster-node.ts';

export interface MemberStatus {
  readonly cluster: string;
  readonly name: string;
  readonly member: number;
  /** The index of the topology in its tables. */
  readonly index: number;
  /** Whether a process runs its Raft member. If not, `leader` is out of date. */
  readonly isRunning: boolean;
  /** Why the database cannot write. */
  readonly unwritable?: Unwritable | null;
  readonly term: number;
  /** The last entry of the log that its member had applied when it reported. */
  readonly applied: number;
  readonly leader: number | null;
  /** When its member learned of this leader. */
  readonly since: string | null;
  readonly voters: readonly number[];
  readonly learners: readonly number[];
}

/** The status that knows most about the voters. */
export const latestStatus = <S extends Pick<MemberStatus, 'applied' | 'term'>>(
  all: readonly S[],
): S | undefined => all.toSorted((a, b) => b.applied - a.applied || b.term - a.term)[0];

/**
 * What a member waits for after a start of its server, while too few voters answer it.
 * - `majority`: with those who have answered it is no majority, so resuming would not help.
 * - `time`: it resumes by itself.
 * - `setting`: an operator, because the settings say so.
 * - `loss`: an operator, because its database has lost writes, or has another timeline.
 */
export type WaitsFor = 'majority' | 'time' | 'setting' | 'loss';
