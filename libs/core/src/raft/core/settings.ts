/** Settings of a node in a Raft group. Times are in ticks, whose length the program decides. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';

export interface RaftSettings {
  /** A leader sends a heartbeat this often. */
  readonly heartbeatTicks: number;
  /** A follower waits for a random time between once and twice this long before it starts an election. */
  readonly electionTicks: number;
  /**
   * Before an election, ask who would vote, without raising the term. So a node that was cut off does not disturb the
   * others when it returns.
   */
  readonly preVote: boolean;
  /**
   * A leader that has not heard from a majority for `electionTicks` steps down. Its followers refuse to vote for others
   * as long as they hear from it.
   */
  readonly checkQuorum: boolean;
  /**
   * Confirm reads without asking the followers. Needs `checkQuorum`, and clocks that run at about the same speed: a
   * frozen leader can answer with old data.
   */
  readonly leaseReads: boolean;
  /** Followers pass proposals on to the leader. */
  readonly forwardsProposals: boolean;
  /** A leader that is no longer a voter steps down. */
  readonly stepDownOnRemoval: boolean;
  /**
   * Which changes of membership the leader refuses. A change that does not fit stops every node that applies it, so
   * `order` and `nothing` are only for programs that check changes themselves.
   * - `misfits`: changes that do not fit the membership, and every change while another one may be pending.
   * - `order`: every change while another one may be pending, or while the group is joint.
   */
  readonly refusedChanges: 'misfits' | 'order' | 'nothing';
  readonly appendEntriesMax: number;
  /** The most bytes in one append. An entry that is larger is sent alone. */
  readonly appendBytesMax: number;
  /** The most appends that may be sent to one follower without an answer. */
  readonly inFlightMessagesMax: number;
  readonly inFlightBytesMax: number;
  /**
   * The leader drops proposals that would exceed this size of uncommitted entries. A larger proposal is accepted if
   * nothing else is uncommitted.
   */
  readonly uncommittedBytesMax: number;
  /** The most bytes of entries that are given to the state machine at once. */
  readonly applyBytesMax: number;
  /**
   * How many bytes at the start of a command identify it. The leader ignores a command while its log has an unapplied
   * one with the same start. With 0, every command is appended.
   */
  readonly identityBytes: number;
}

export const raftDefaults: RaftSettings = {
  heartbeatTicks: 1,
  electionTicks: 10,
  preVote: true,
  checkQuorum: true,
  leaseReads: false,
  forwardsProposals: true,
  stepDownOnRemoval: true,
  refusedChanges: 'misfits',
  appendEntriesMax: 1_024,
  appendBytesMax: 1 << 20,
  inFlightMessagesMax: 256,
  inFlightBytesMax: 16 << 20,
  uncommittedBytesMax: 64 << 20,
  applyBytesMax: 16 << 20,
  identityBytes: 0,
};

export function checkSettings(settings: RaftSettings): void {
  const wrong = [
    settings.heartbeatTicks >= 1 || 'heartbeatTicks must be at least 1',
    settings.electionTicks > settings.heartbeatTicks || 'electionTicks must be greater than heartbeatTicks',
    settings.appendEntriesMax >= 1 || 'appendEntriesMax must be at least 1',
    settings.inFlightMessagesMax >= 1 || 'inFlightMessagesMax must be at least 1',
    settings.inFlightBytesMax >= settings.appendBytesMax ||
      'inFlightBytesMax must be at least appendBytesMax',
    !settings.leaseReads || settings.checkQuorum || 'leaseReads needs checkQuorum',
  ].filter((result) => typeof result === 'string');
  if (wrong.length > 0) throw new PgquorumError('invalid_request', `Raft settings: ${wrong.join('; ')}`);
}
