/** The nodes of a Raft group store and send these plain values. */
import type { Membership, MembershipChange } from './membership.ts';
import type { NodeId } from './quorum.ts';

/** Two logs that agree on one position agree on everything before it. */
export interface LogPosition {
  readonly index: number;
  readonly term: number;
}

/** Returns the later of two positions, or `a` if they are equal. */
export const laterOf = (a: LogPosition, b: LogPosition): LogPosition =>
  a.term > b.term || (a.term === b.term && a.index >= b.index) ? a : b;

/**
 * Terms are grouped into eras. A group begins a new era when it goes on although committed entries may be
 * lost (recovery.ts). Within one era, all nodes agree on what is committed.
 */
export const termsPerEra = 1_000_000;
export const eraOf = (term: number): number => Math.floor(term / termsPerEra);

/**
 * Each new era raises the indexes that the state machine sees by this number. The number is greater than the
 * count of entries that a group can have lost.
 */
export const indexLeap = 1_000_000;

/**
 * The index of an entry as the state machine sees it. It is higher than the index of any entry of an earlier
 * era, including lost entries.
 */
export const placeOf = ({ index, term }: LogPosition): number => index + eraOf(term) * indexLeap;

export type Proposal =
  /** A command for the state machine. A new leader begins its term with an entry that has no data. */
  | { readonly kind: 'data'; readonly data: Uint8Array }
  | { readonly kind: 'membership'; readonly change: MembershipChange }
  /** Replaces a change of membership that the leader refused. It informs the proposer, and changes nothing. */
  | { readonly kind: 'refused'; readonly context: Uint8Array };

export type Entry = LogPosition & Proposal;

/** The state that a node stores durably, so that it never votes twice in a term. */
export interface HardState {
  readonly term: number;
  readonly vote: NodeId | undefined;
  readonly commit: number;
}

export const sameHardState = (a: HardState, b: HardState): boolean =>
  a.term === b.term && a.vote === b.vote && a.commit === b.commit;

/** The state machine after the entry at this position. */
export interface Snapshot extends LogPosition {
  readonly membership: Membership;
  readonly data: Uint8Array;
}

export type MessageBody =
  | {
      readonly kind: 'append';
      readonly previous: LogPosition;
      readonly entries: readonly Entry[];
      readonly commit: number;
    }
  /** The sender's log agrees with the leader's up to `index`. */
  | { readonly kind: 'appended'; readonly index: number }
  /** The sender's log differs at `index`. `hint` is the last position at which it may agree. */
  | { readonly kind: 'append-refused'; readonly index: number; readonly hint: LogPosition }
  | { readonly kind: 'snapshot'; readonly snapshot: Snapshot }
  /** `reads` counts the reads that an answer to this heartbeat confirms. */
  | { readonly kind: 'heartbeat'; readonly commit: number; readonly reads: number }
  | { readonly kind: 'heartbeat-answer'; readonly reads: number }
  /** A pre-vote asks who would vote, and changes no term. `isTransfer`: the leader wants the sender to take over. */
  | {
      readonly kind: 'ask-vote';
      readonly isPreVote: boolean;
      readonly last: LogPosition;
      readonly isTransfer: boolean;
    }
  | { readonly kind: 'vote'; readonly isPreVote: boolean; readonly isGranted: boolean }
  /** The leader asks the receiver to take over at once. */
  | { readonly kind: 'take-over' }
  /** A request to make `target` the leader. A follower forwards it to the present leader, which then hands over. */
  | { readonly kind: 'transfer'; readonly target: NodeId }
  | { readonly kind: 'propose'; readonly proposals: readonly Proposal[] }
  | { readonly kind: 'read'; readonly request: string }
  | { readonly kind: 'read-answer'; readonly request: string; readonly index: number };

export type Message = {
  /** The original sender, also if another node forwards the message. */
  readonly from: NodeId;
  readonly to: NodeId;
  /** The term of the sender. 0 for proposals and reads, which belong to no term. */
  readonly term: number;
} & MessageBody;

/** Whether the message is an answer. Answers are accepted only from members of the group. */
export const isAnswer = ({ kind }: MessageBody): boolean =>
  kind === 'appended' ||
  kind === 'append-refused' ||
  kind === 'vote' ||
  kind === 'heartbeat-answer' ||
  kind === 'read-answer';

export const isOfLeader = ({ kind }: MessageBody): boolean =>
  kind === 'append' || kind === 'heartbeat' || kind === 'snapshot';

/** A pre-vote, and an answer that grants it, carry a term that has not begun. */
export const isOfFuture = (message: MessageBody): boolean =>
  (message.kind === 'ask-vote' && message.isPreVote) ||
  (message.kind === 'vote' && message.isPreVote && message.isGranted);
