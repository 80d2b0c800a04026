/** What a program gives to a Raft node (raft.ts), and what it gets. */
import type { StoredLog } from './log.ts';
import type { Membership } from './membership.ts';
import type { Entry, HardState, Message, Snapshot } from './message.ts';
import type { NodeId } from './quorum.ts';
import type { RaftSettings } from './settings.ts';
import type { ConfirmedRead } from './state.ts';

export type Role = 'follower' | 'pre-candidate' | 'candidate' | 'leader';

export interface Standing {
  readonly role: Role;
  readonly leader: NodeId | undefined;
}

export interface Ready {
  /** Only if it has changed. */
  readonly standing: Standing | undefined;
  /** Only if it has changed. */
  readonly hardState: HardState | undefined;
  /** Whether this must be durable before the messages leave. A new commit index alone may be lost. */
  readonly mustSync: boolean;
  /** Replace everything that is stored from the first of them on. */
  readonly entries: readonly Entry[];
  /** Replaces the state machine and the whole stored log, durably. */
  readonly snapshot: Snapshot | undefined;
  readonly committed: readonly Entry[];
  readonly messages: readonly Message[];
  readonly reads: readonly ConfirmedRead[];
}

export interface RaftOptions {
  readonly id: NodeId;
  readonly settings: RaftSettings;
  /** What was stored before. A new node that joins a group has nothing. */
  readonly stored?: StoredLog & {
    readonly hardState: HardState | undefined;
    readonly membership: Membership;
  };
  /**
   * For followers that lack entries which are compacted. It should be new enough to have them as members, or they
   * ignore it. Undefined if there is none at the moment. The program must report what becomes of it
   * (`reportSnapshot`), because the follower gets nothing else meanwhile.
   */
  readonly latestSnapshot: () => Snapshot | undefined;
  /** Returns how many ticks to wait for a leader this time: from `electionTicks` up to twice that, by chance. */
  readonly chooseElectionTicks: (electionTicks: number) => number;
}

/** What became of a call: `dropped` proposals may be tried again. Answers of a `stranger` are ignored. */
export type Outcome = 'done' | 'dropped' | 'stranger';
