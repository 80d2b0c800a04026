/**
 * One node of a Raft group, with the semantics of etcd's Raft library. It only computes: it has no clock, no network,
 * no disk and no randomness of its own.
 *
 * The program calls `tick`, `step`, `propose` and so on, then calls `ready` to get the resulting work. The program must
 * do that work in this order:
 * 1. write `snapshot`, `hardState` and `entries`, durably if there is a snapshot or `mustSync`;
 * 2. send `messages`. They may get lost, arrive twice and in any order;
 * 3. restore the snapshot, or apply the `committed` entries. For a change of membership it calls `applyMembership`;
 * 4. call `advance`. Between `ready` and `advance` it may call nothing else but `applyMembership`.
 */
import { PgquorumError, unreachable } from '../../platform/errors/error.ts';
import { Leader } from './leader.ts';
import { RaftLog, type StoredLog } from './log.ts';
import {
  changeMembership,
  isMember,
  isVoter,
  votersOf,
  voterSets,
  type Membership,
  type MembershipChange,
} from './membership.ts';
import {
  eraOf,
  isAnswer,
  isOfFuture,
  isOfLeader,
  sameHardState,
  type Entry,
  type HardState,
  type LogPosition,
  type Message,
  type Proposal,
  type Snapshot,
} from './message.ts';
import type { Progress } from './progress.ts';
import { voteResult, type NodeId } from './quorum.ts';
import { checkSettings, type RaftSettings } from './settings.ts';
import { NodeState, nothingStored, type Past, type ConfirmedRead } from './state.ts';

export type RaftRole = 'follower' | 'pre-candidate' | 'candidate' | 'leader';

export interface SoftState {
  readonly role: RaftRole;
  readonly leader: NodeId | undefined;
}

export interface Ready {
  /** Only if it has changed. */
  readonly softState: SoftState | undefined;
  /** Only if it has changed. */
  readonly hardState: HardState | undefined;
  /**
   * Whether `hardState` and `entries` must be durable before the messages are sent. Losing only a new commit index is
   * harmless.
   */
  readonly mustSync: boolean;
  /** These replace all stored entries from the index of the first one on. */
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
  /** The stored state. A new node that joins a group has none. */
  readonly stored?: StoredLog & {
    readonly hardState: HardState | undefined;
    readonly membership: Membership;
  };
  /**
   * Returns the snapshot for followers that need compacted entries, or undefined if there is none at the moment. A
   * follower ignores a snapshot that does not list it as a member. The program must call `reportSnapshot` with the
   * outcome, because the follower gets nothing else until then.
   */
  readonly latestSnapshot: () => Snapshot | undefined;
  /** Returns how many ticks to wait for a leader this time: a random number from `electionTicks` up to twice that. */
  readonly chooseElectionTicks: (electionTicks: number) => number;
}

/**
 * The result of a call. `dropped` proposals may be tried again. `stranger`: the message was an answer from a node
 * outside the group, and was ignored.
 */
export type Outcome = 'done' | 'dropped' | 'stranger';

export class Raft {
  readonly #state: NodeState;
  readonly #chooseElectionTicks: (electionTicks: number) => number;
  #role: RaftRole = 'follower';
  /** Only while this node leads. */
  #leader: Leader | undefined;
  #votes = new Map<NodeId, boolean>();
  /** The ticks since this node last heard from a leader or, as the leader, last checked its quorum. */
  #electionElapsed = 0;
  #heartbeatElapsed = 0;
  #electionTimeout = 0;
  #lastSoftState: SoftState;
  #lastHardState: HardState;
  /** The work that `ready` has returned and `advance` has not confirmed. */
  #handedOut: { readonly toSelf: readonly Message[]; readonly committed: readonly Entry[] } | undefined;

  constructor(options: RaftOptions) {
    checkSettings(options.settings);
    const { hardState, membership, ...log } = options.stored ?? nothingStored;
    this.#chooseElectionTicks = options.chooseElectionTicks;
    const { id, settings, latestSnapshot } = options;
    const committed = Math.max(log.committed, hardState?.commit ?? 0);
    this.#state = new NodeState({
      id,
      settings,
      membership,
      latestSnapshot,
      log: new RaftLog({ ...log, committed }),
    });
    this.#state.term = hardState?.term ?? 0;
    this.#state.vote = hardState?.vote;
    this.#follow(this.#state.term, undefined);
    this.#lastSoftState = this.softState;
    this.#lastHardState = this.hardState;
  }

  get id(): NodeId {
    return this.#state.id;
  }

  get softState(): SoftState {
    return { role: this.#role, leader: this.#state.leader };
  }

  get hardState(): HardState {
    return { term: this.#state.term, vote: this.#state.vote, commit: this.#state.log.committed };
  }

  get membership(): Membership {
    return this.#state.membership;
  }

  get applied(): number {
    return this.#state.log.applied;
  }

  get past(): Past {
    return this.#state.past;
  }

  /** The progress of each node. Empty unless this node leads. */
  get followers(): ReadonlyMap<NodeId, Progress> {
    return this.#leader?.followers ?? new Map();
  }

  /** Replaces the random time until the next election, up to the next change of role. For tests. */
  set electionTimeout(ticks: number) {
    this.#electionTimeout = ticks;
  }

  tick(): void {
    this.#electionElapsed += 1;
    if (this.#leader === undefined) {
      if (!this.#canLead() || this.#electionElapsed < this.#electionTimeout) return;
      this.#electionElapsed = 0;
      this.campaign();
      return;
    }
    const { settings } = this.#state;
    this.#heartbeatElapsed += 1;
    if (this.#electionElapsed >= settings.electionTicks) {
      this.#electionElapsed = 0;
      if (settings.checkQuorum && !this.#leader.hasQuorum()) {
        this.#follow(this.#state.term, undefined);
        return;
      }
      // Give up a leadership transfer that has not succeeded within one election timeout.
      this.#leader.cancelTransfer();
    }
    if (this.#heartbeatElapsed < settings.heartbeatTicks) return;
    this.#heartbeatElapsed = 0;
    this.#leader.heartbeat();
  }

  /** Starts an election now, without waiting for the timeout. */
  campaign(): void {
    this.#campaign(this.#state.settings.preVote ? 'pre-vote' : 'vote');
  }

  propose(data: Uint8Array): Outcome {
    return this.#propose(this.id, [{ kind: 'data', data }]);
  }

  /**
   * The change takes effect when it is applied. If the leader refuses it, an entry of kind `refused` takes its place.
   */
  proposeMembership(change: MembershipChange): Outcome {
    return this.#propose(this.id, [{ kind: 'membership', change }]);
  }

  /**
   * Asks for a log index that covers everything that was committed before this call. `ready` returns the index in
   * `reads`, together with `request`. No answer comes if a message is lost or the leader changes.
   */
  readIndex(request: string): void {
    this.#read({ kind: 'read', from: this.id, to: this.id, term: 0, request });
  }

  transferLeader(target: NodeId): void {
    if (this.#leader !== undefined) {
      // Restart the election timer: the transfer has one election timeout to succeed.
      if (this.#leader.transferTo(target) === 'started') this.#electionElapsed = 0;
    } else if (this.#role === 'follower' && this.#state.leader !== undefined)
      this.#state.send(this.#state.leader, { kind: 'transfer', target });
  }

  /**
   * Makes a follower ready to vote for others, although it heard from its leader a moment ago. Useful if the program
   * knows that the leader is gone. With lease reads the leader may still answer reads, so nothing happens.
   */
  forgetLeader(): void {
    if (this.#role === 'follower' && !this.#state.settings.leaseReads) this.#state.leader = undefined;
  }

  reportUnreachable(node: NodeId): void {
    this.#leader?.unreachable(node);
  }

  reportSnapshot(node: NodeId, arrived: boolean): void {
    this.#leader?.snapshotEnded(node, arrived);
  }

  /**
   * Forgets the vote of a node and the entries that it has confirmed, because the node may have lost them
   * (recovery.ts).
   */
  disregard(node: NodeId): void {
    this.#votes.delete(node);
    this.#state.unsend(node);
    this.#leader?.follow({ membership: this.membership, removed: new Set([node]) });
  }

  /** Forgets entries up to `index`. `latestSnapshot` must contain them. Returns where the log begins now. */
  compact(index: number): LogPosition {
    return this.#state.compact(index);
  }

  /** Applies a committed change, and returns the new membership for the next snapshot. */
  applyMembership(change: MembershipChange): Membership {
    const changed = changeMembership(this.membership, change);
    if (changed.kind === 'impossible')
      throw new PgquorumError(
        'invariant_broken',
        `a change of the Raft group was committed that does not fit its membership: ${changed.problem}`,
      );
    this.#state.setMembership(changed.membership, this.membership);
    this.#leader?.follow(changed);
    if (this.#leader === undefined) return changed.membership;
    const leads = isVoter(changed.membership, this.id);
    if (leads) this.#leader.continueWith(changed.membership);
    else if (this.#state.settings.stepDownOnRemoval) this.#follow(this.#state.term, undefined);
    return changed.membership;
  }

  /** Handles a message of another node. */
  step(message: Message): Outcome {
    if (isAnswer(message) && !isMember(this.membership, message.from)) return 'stranger';
    return this.#step(message);
  }

  hasReady(): boolean {
    const { log, messages, promises, reads } = this.#state;
    return (
      !this.#isSoftStateUnchanged() ||
      !sameHardState(this.hardState, this.#lastHardState) ||
      messages.length + promises.length + reads.length > 0 ||
      log.received !== undefined ||
      log.hasUnwritten() ||
      log.hasUnapplied()
    );
  }

  ready(): Ready {
    if (this.#handedOut !== undefined)
      throw new PgquorumError('invariant_broken', 'ready was called again before advance');
    const state = this.#state;
    const { hardState, softState } = this;
    const last = this.#lastHardState;
    const entries = state.log.unwritten();
    const committed = state.log.unapplied(state.settings.applyBytesMax);
    const ready: Ready = {
      softState: this.#isSoftStateUnchanged() ? undefined : softState,
      hardState: sameHardState(hardState, last) ? undefined : hardState,
      mustSync: entries.length > 0 || hardState.term !== last.term || hardState.vote !== last.vote,
      entries,
      snapshot: state.log.received,
      committed,
      messages: [...state.messages, ...state.promises.filter(({ to }) => to !== this.id)],
      reads: state.reads,
    };
    this.#handedOut = { toSelf: state.promises.filter(({ to }) => to === this.id), committed };
    this.#lastSoftState = softState;
    this.#lastHardState = hardState;
    state.messages = [];
    state.promises = [];
    state.reads = [];
    state.log.handOut();
    return ready;
  }

  /** Everything that `ready` returned is done. This node counts its own vote and its own entries only now. */
  advance(): void {
    if (this.#handedOut === undefined)
      throw new PgquorumError('invariant_broken', 'advance was called without ready');
    const { toSelf, committed } = this.#handedOut;
    this.#handedOut = undefined;
    for (const message of toSelf) this.#step(message);
    const { log } = this.#state;
    log.restored();
    const last = committed.at(-1);
    if (last === undefined) return;
    log.apply(last.index);
    this.#leader?.applied(committed);
    this.#leader?.leaveJointIfDue();
  }

  #isSoftStateUnchanged(): boolean {
    const { role, leader } = this.softState;
    return role === this.#lastSoftState.role && leader === this.#lastSoftState.leader;
  }

  #canLead(): boolean {
    const { isVoter: votes, log } = this.#state;
    return votes && log.received === undefined && log.isComplete();
  }

  /** Compares terms, which decides whether the message counts at all. */
  #step(message: Message): Outcome {
    const { term } = this.#state;
    if (message.term !== 0 && message.term < term) {
      this.#answerFromThePast(message);
      return 'done';
    }
    if (message.term > term) {
      if (message.kind === 'ask-vote' && !message.isTransfer && this.#hearsLeader()) return 'done';
      if (!isOfFuture(message)) this.#follow(message.term, isOfLeader(message) ? message.from : undefined);
    }
    return this.#handle(message);
  }

  #hearsLeader(): boolean {
    const { settings, leader } = this.#state;
    return settings.checkQuorum && leader !== undefined && this.#electionElapsed < settings.electionTicks;
  }

  /**
   * Answers a message with an old term. Usually its sender learns of the new term when this node asks it for a vote.
   * But with `preVote` or `checkQuorum` that may never happen, so this answer makes an old leader learn of the new
   * term.
   */
  #answerFromThePast(message: Message): void {
    const { settings, term } = this.#state;
    if (
      (settings.checkQuorum || settings.preVote) &&
      (message.kind === 'heartbeat' || message.kind === 'append')
    )
      this.#state.send(message.from, { kind: 'appended', index: 0 });
    else if (message.kind === 'ask-vote' && message.isPreVote)
      this.#state.send(message.from, { kind: 'vote', isPreVote: true, isGranted: false }, term);
  }

  #handle(message: Message): Outcome {
    switch (message.kind) {
      case 'ask-vote':
        this.#answerVote(message);
        return 'done';
      case 'vote':
        this.#countVote(message);
        return 'done';
      case 'append':
      case 'heartbeat':
      case 'snapshot':
        this.#hearLeader(message);
        return 'done';
      case 'propose':
        return this.#propose(message.from, message.proposals);
      case 'read':
        this.#read(message);
        return 'done';
      case 'read-answer':
        if (this.#role === 'follower' && !this.#isBefore(message.term))
          this.#state.reads.push({ request: message.request, index: message.index });
        return 'done';
      case 'transfer':
        this.transferLeader(message.target);
        return 'done';
      case 'take-over':
        if (this.#role === 'follower') this.#campaign('transfer');
        return 'done';
      case 'appended':
        this.#leader?.appended(message);
        return 'done';
      case 'append-refused':
        this.#leader?.appendRefused(message);
        return 'done';
      case 'heartbeat-answer':
        this.#leader?.heartbeatAnswered(message);
        return 'done';
      default:
        return unreachable(message);
    }
  }

  #propose(from: NodeId, proposals: readonly Proposal[]): Outcome {
    const { leader, settings } = this.#state;
    if (this.#leader !== undefined) return this.#leader.propose(proposals) ? 'done' : 'dropped';
    if (this.#role !== 'follower' || leader === undefined || !settings.forwardsProposals) return 'dropped';
    this.#state.pass({ kind: 'propose', from, to: leader, term: 0, proposals });
    return 'done';
  }

  #read(message: Extract<Message, { kind: 'read' }>): void {
    const { leader } = this.#state;
    if (this.#leader !== undefined) this.#leader.read(message.from, message.request);
    else if (this.#role === 'follower' && leader !== undefined) this.#state.pass({ ...message, to: leader });
  }

  #answerVote(message: Extract<Message, { kind: 'ask-vote' }>): void {
    const state = this.#state;
    const { from, isPreVote } = message;
    // A learner votes too: it may not know yet that it has become a voter.
    const isFree =
      state.vote === from ||
      (state.vote === undefined && state.leader === undefined) ||
      (isPreVote && message.term > state.term);
    const isGranted = isFree && state.log.isCoveredBy(message.last);
    // A granted pre-vote carries the candidate's future term, not the term of this node.
    state.send(from, { kind: 'vote', isPreVote, isGranted }, isGranted ? message.term : state.term);
    if (!isGranted || isPreVote) return;
    this.#electionElapsed = 0;
    state.vote = from;
  }

  #countVote({ from, isPreVote, isGranted }: Extract<Message, { kind: 'vote' }>): void {
    if (this.#role !== (isPreVote ? 'pre-candidate' : 'candidate')) return;
    if (!this.#votes.has(from)) this.#votes.set(from, isGranted);
    const result = voteResult(voterSets(this.membership), this.#votes);
    if (result === 'lost') this.#follow(this.#state.term, undefined);
    else if (result === 'won' && isPreVote) this.#startElection('vote');
    else if (result === 'won') this.#lead();
  }

  #hearLeader(message: Extract<Message, { kind: 'append' | 'heartbeat' | 'snapshot' }>): void {
    if (this.#role === 'leader') return;
    const { log } = this.#state;
    if (this.#role !== 'follower') this.#follow(message.term, message.from);
    this.#electionElapsed = 0;
    this.#state.leader = message.from;
    if (message.kind === 'heartbeat') {
      log.commit(message.commit);
      this.#state.send(message.from, { kind: 'heartbeat-answer', reads: message.reads });
    } else if (message.kind === 'append') this.#append(message);
    else {
      const isRestored = this.#restore(message.snapshot);
      // This node must not confirm entries that the leader may not have. A later snapshot replaces those entries.
      const agrees = message.snapshot.index === log.committed && log.has(message.snapshot);
      if (this.#isBefore(message.term) && !agrees) return;
      this.#state.send(message.from, {
        kind: 'appended',
        index: isRestored ? log.last.index : log.committed,
      });
    }
  }

  /**
   * Whether the last committed entry is of an earlier era than this term. Then the leader of this term may lack
   * entries that this node has committed.
   */
  #isBefore(term: number): boolean {
    return eraOf(this.#state.log.lastCommitted.term) < eraOf(term);
  }

  #append({ from, term, previous, entries, commit }: Extract<Message, { kind: 'append' }>): void {
    const { log } = this.#state;
    if (previous.index < log.committed) {
      // A leader of a later era may lack entries that this node has committed. Refusing with hint 0 makes the
      // leader send a snapshot.
      this.#state.send(
        from,
        this.#isBefore(term)
          ? { kind: 'append-refused', index: previous.index, hint: { index: 0, term: 0 } }
          : { kind: 'appended', index: log.committed },
      );
      return;
    }
    if (log.appendAfter(previous, entries)) {
      const index = previous.index + entries.length;
      log.commit(Math.min(commit, index));
      this.#state.send(from, { kind: 'appended', index });
      return;
    }
    const end = { index: Math.min(previous.index, log.last.index), term: previous.term };
    this.#state.send(from, {
      kind: 'append-refused',
      index: previous.index,
      hint: log.lastPossibleMatch(end),
    });
  }

  /** False if this node does not need the snapshot. */
  #restore(snapshot: Snapshot): boolean {
    const { log } = this.#state;
    const isKnown = snapshot.index <= log.committed && !this.#isBefore(snapshot.term);
    if (isKnown || !isMember(snapshot.membership, this.id)) return false;
    if (log.has(snapshot)) {
      log.commit(snapshot.index);
      return false;
    }
    log.restore(snapshot);
    this.#state.setMembership(snapshot.membership);
    return true;
  }

  #campaign(kind: 'pre-vote' | 'vote' | 'transfer'): void {
    // Do not campaign while a committed change of membership is not applied: this node may no longer be a voter.
    if (this.#role === 'leader' || !this.#canLead() || this.#state.log.hasUnappliedChange()) return;
    this.#startElection(kind);
  }

  #startElection(kind: 'pre-vote' | 'vote' | 'transfer'): void {
    const state = this.#state;
    const isPreVote = kind === 'pre-vote';
    if (isPreVote) {
      this.#role = 'pre-candidate';
      this.#votes = new Map();
      state.leader = undefined;
    } else {
      this.#begin('candidate', state.term + 1, undefined);
      state.vote = this.id;
    }
    const term = isPreVote ? state.term + 1 : state.term;
    const { last } = state.log;
    for (const node of votersOf(this.membership))
      if (node === this.id) state.send(node, { kind: 'vote', isPreVote, isGranted: true }, term);
      else state.send(node, { kind: 'ask-vote', isPreVote, last, isTransfer: kind === 'transfer' }, term);
  }

  #follow(term: number, leader: NodeId | undefined): void {
    this.#begin('follower', term, leader);
  }

  #lead(): void {
    this.#begin('leader', this.#state.term, this.id);
    this.#leader = new Leader(this.#state);
    this.#leader.sendAppends();
  }

  #begin(role: RaftRole, term: number, leader: NodeId | undefined): void {
    const state = this.#state;
    if (term !== state.term) state.vote = undefined;
    state.term = term;
    state.leader = leader;
    this.#role = role;
    this.#leader = undefined;
    this.#votes = new Map();
    this.#electionElapsed = 0;
    this.#heartbeatElapsed = 0;
    this.#electionTimeout = this.#chooseElectionTicks(state.settings.electionTicks);
  }
}
