/**
 * While a node is the leader, it appends proposals to its log, brings the followers' logs to the same state, and
 * commits what a majority has. A `Leader` begins with no knowledge of the followers, and is discarded when it steps
 * down.
 */
import { payloadBytes, sumOf } from './entry-size.ts';
import {
  changeMembership,
  isJoint,
  isMember,
  isVoter,
  membersOf,
  votersOf,
  voterSets,
  type Membership,
} from './membership.ts';
import type { Entry, Message, Proposal } from './message.ts';
import { Progress, type InFlightLimits, followMembers, type Followers } from './progress.ts';
import { committedIndex, voteResult, type NodeId, type VoterSets } from './quorum.ts';
import type { NodeState } from './state.ts';

type MessageOf<K extends Message['kind']> = Extract<Message, { kind: K }>;

export class Leader {
  readonly #state: NodeState;
  readonly #followers: Followers = new Map();
  /** Reads that came before this leader had committed anything. Until then it may not know what is committed. */
  #earlyReads: { readonly from: NodeId; readonly request: string }[] = [];
  readonly #reads = new WaitingReads();
  #uncommittedBytes = 0;
  /** The identities of the commands that this leader has appended, and not yet applied. */
  readonly #unapplied = new Set<string>();
  /** The log has no change of membership after this index. Until this index is applied, a change may be pending. */
  #lastChange: number;
  #successor: NodeId | undefined;

  /** Appends an empty entry. Committing this entry of the new term also commits the entries of earlier terms. */
  constructor(state: NodeState) {
    this.#state = state;
    const last = state.log.last.index;
    for (const node of membersOf(state.membership))
      this.#followers.set(node, new Progress({ next: last + 1, isActive: false, limits: this.#limits() }));
    const self = this.#followers.get(state.id);
    self?.appended(last);
    self?.replicate();
    if (self !== undefined) self.isActive = true;
    // An earlier leader may have proposed a change that is anywhere in the log.
    this.#lastChange = last;
    this.#append([{ kind: 'data', data: new Uint8Array() }]);
  }

  get followers(): ReadonlyMap<NodeId, Progress> {
    return this.#followers;
  }

  get successor(): NodeId | undefined {
    return this.#successor;
  }

  /** False if the proposals are dropped. The proposer may try again later. */
  propose(offered: readonly Proposal[]): boolean {
    const { membership, id, log } = this.#state;
    if (!isMember(membership, id) || this.#successor !== undefined) return false;
    const proposals = offered.filter((proposal) => !this.#unapplied.has(this.#identityOf(proposal)));
    if (proposals.length === 0) return true;
    let lastChange = this.#lastChange;
    const checked = proposals.map((proposal, at): Proposal => {
      if (proposal.kind !== 'membership') return proposal;
      if (!this.#allows(proposal, lastChange)) return { kind: 'refused', context: proposal.change.context };
      lastChange = log.last.index + at + 1;
      return proposal;
    });
    if (!this.#append(checked)) return false;
    this.#lastChange = lastChange;
    for (const identity of proposals.flatMap((proposal) => this.#identityOf(proposal) || []))
      this.#unapplied.add(identity);
    this.sendAppends();
    return true;
  }

  /** Empty for a proposal that has no identity. */
  #identityOf(proposal: Proposal): string {
    return proposal.kind === 'data'
      ? proposal.data.subarray(0, this.#state.settings.identityBytes).join()
      : '';
  }

  #allows({ change }: Extract<Proposal, { kind: 'membership' }>, lastChange: number): boolean {
    const { membership, log, settings } = this.#state;
    if (settings.refusedChanges === 'nothing') return true;
    if (lastChange > log.applied || isJoint(membership) !== (change.steps.length === 0)) return false;
    // With no other change pending, this is the membership that the change will be applied to.
    return settings.refusedChanges === 'order' || changeMembership(membership, change).kind === 'changed';
  }

  #append(proposals: readonly Proposal[]): boolean {
    const { log, term, id, settings } = this.#state;
    const bytes = sumOf(proposals, payloadBytes);
    const isTooMuch =
      this.#uncommittedBytes > 0 &&
      bytes > 0 &&
      this.#uncommittedBytes + bytes > settings.uncommittedBytesMax;
    if (isTooMuch) return false;
    this.#uncommittedBytes += bytes;
    const first = log.last.index + 1;
    log.append(proposals.map((proposal, at) => ({ index: first + at, term, ...proposal })));
    this.#state.send(id, { kind: 'appended', index: log.last.index });
    return true;
  }

  /** Sends each follower what it lacks, or at least the commit index. */
  sendAppends(): void {
    for (const node of this.#others()) this.#sendAppend(node);
  }

  /** The state machine has applied these entries. */
  applied(entries: readonly Entry[]): void {
    this.#uncommittedBytes = Math.max(0, this.#uncommittedBytes - sumOf(entries, payloadBytes));
    for (const entry of entries) this.#unapplied.delete(this.#identityOf(entry));
  }

  /** Proposes the end of an applied joint membership, if `leavesJointItself` is set. */
  leaveJointIfDue(): void {
    const { membership, log } = this.#state;
    if (!membership.leavesJointItself || log.applied < this.#lastChange) return;
    // The proposal is dropped during a leadership transfer. It is retried after the next applied entry, or by the
    // successor.
    this.propose([{ kind: 'membership', change: { steps: [], way: 'auto', context: new Uint8Array() } }]);
  }

  heartbeat(): void {
    for (const node of this.#others()) {
      const follower = this.#followers.get(node)!;
      // Beyond `matched`, the follower may have entries of another leader, and must not commit those.
      const commit = Math.min(follower.matched, this.#state.log.committed);
      this.#state.send(node, { kind: 'heartbeat', commit, reads: this.#reads.asked });
      follower.sentCommit(commit);
    }
  }

  /** Whether a majority has answered since the last call. */
  hasQuorum(): boolean {
    const { membership } = this.#state;
    const voters = [...this.#followers].filter(([node]) => isVoter(membership, node));
    const active = new Map(voters.map(([node, { isActive }]) => [node, isActive]));
    for (const node of this.#others()) this.#followers.get(node)!.isActive = false;
    return voteResult(voterSets(membership), active) === 'won';
  }

  cancelTransfer(): void {
    this.#successor = undefined;
  }

  /** Starts a leadership transfer. This leader keeps its term, so it can go on if the successor does not take over. */
  transferTo(node: NodeId): 'started' | 'unchanged' {
    const { membership, id, log } = this.#state;
    const follower = this.#followers.get(node);
    if (follower === undefined || membership.learners.includes(node) || this.#successor === node)
      return 'unchanged';
    this.#successor = undefined;
    if (node === id) return 'unchanged';
    this.#successor = node;
    if (follower.matched === log.last.index) this.#state.send(node, { kind: 'take-over' });
    else this.#sendAppend(node);
    return 'started';
  }

  read(from: NodeId, request: string): void {
    const { log, term, membership, settings, id } = this.#state;
    if (log.termAt(log.committed) !== term) {
      this.#earlyReads.push({ from, request });
      return;
    }
    const read = { from, request, index: log.committed };
    const isAlone = votersOf(membership).every((node) => node === id);
    if (isAlone || settings.leaseReads) {
      this.#answer(read);
      return;
    }
    this.#reads.add(read);
    this.#reads.confirm(id, this.#reads.asked);
    this.heartbeat();
  }

  #answer({ from, request, index }: { from: NodeId; request: string; index: number }): void {
    if (from === this.#state.id) this.#state.reads.push({ request, index });
    else this.#state.send(from, { kind: 'read-answer', request, index });
  }

  unreachable(node: NodeId): void {
    const follower = this.#followers.get(node);
    // The messages in flight are probably lost.
    if (follower?.mode === 'replicate') follower.probe();
  }

  snapshotEnded(node: NodeId, arrived: boolean): void {
    const follower = this.#followers.get(node);
    if (follower?.mode === 'snapshot') follower.snapshotEnded(arrived);
  }

  appended({ from, index }: MessageOf<'appended'>): void {
    const { log, id } = this.#state;
    const follower = this.#followers.get(from);
    if (follower === undefined) return;
    follower.isActive = true;
    const isNew = follower.appended(index);
    if (!isNew && !(follower.matched === index && follower.mode === 'probe')) return;
    if (follower.mode === 'probe') follower.replicate();
    else if (follower.mode === 'replicate') follower.landed(index);
    // Mode `snapshot`: resume replication if our log has the follower's next entry, whichever snapshot it has restored.
    else if (follower.matched + 1 >= log.firstIndex) {
      follower.probe();
      follower.replicate();
    }

    if (this.#commit()) {
      this.#releaseEarlyReads();
      this.sendAppends();
    } else if (from !== id && follower.needsCommit(log.committed)) this.#sendAppend(from);
    if (from === id) return;
    while (this.#sendEntries(from));
    if (from === this.#successor && follower.matched === log.last.index)
      this.#state.send(from, { kind: 'take-over' });
  }

  appendRefused({ from, index, hint }: MessageOf<'append-refused'>): void {
    const follower = this.#followers.get(from);
    if (follower === undefined) return;
    follower.isActive = true;
    // Up to `hint.index`, the follower has no term above `hint.term`. So skip our entries that have a greater term.
    const next = hint.term > 0 ? this.#state.log.lastPossibleMatch(hint).index : hint.index;
    if (!follower.refused(index, next)) return;
    if (follower.mode === 'replicate') follower.probe();
    this.#sendAppend(from);
  }

  heartbeatAnswered({ from, reads }: MessageOf<'heartbeat-answer'>): void {
    const follower = this.#followers.get(from);
    if (follower === undefined) return;
    follower.isActive = true;
    follower.resume();
    if (follower.matched < this.#state.log.last.index || follower.mode === 'probe') this.#sendAppend(from);
    if (reads === 0) return;
    this.#reads.confirm(from, reads);
    for (const read of this.#reads.take(voterSets(this.#state.membership))) this.#answer(read);
  }

  /** The membership has changed. This node may no longer belong to it. */
  follow(changed: { readonly membership: Membership; readonly removed: ReadonlySet<NodeId> }): void {
    followMembers(this.#followers, changed, {
      lastIndex: this.#state.log.last.index,
      limits: this.#limits(),
    });
  }

  /**
   * Call this after a change of membership. With fewer voters, more entries may be committed now. New followers get
   * entries at once, not at the next heartbeat.
   */
  continueWith(membership: Membership): void {
    if (this.#commit()) this.sendAppends();
    else for (const node of this.#others()) this.#sendEntries(node);
    if (this.#successor !== undefined && !isVoter(membership, this.#successor)) this.#successor = undefined;
  }

  #limits(): InFlightLimits {
    const { inFlightMessagesMax: messagesMax, inFlightBytesMax: bytesMax } = this.#state.settings;
    return { messagesMax, bytesMax };
  }

  #others(): NodeId[] {
    return [...this.#followers.keys()].filter((node) => node !== this.#state.id).toSorted((a, b) => a - b);
  }

  /**
   * Advances the commit index. Only entries of the current term are committed by counting replicas. Earlier entries are
   * committed with them.
   */
  #commit(): boolean {
    const { log, term, membership } = this.#state;
    const index = committedIndex(voterSets(membership), (node) => this.#followers.get(node)?.matched);
    if (index <= log.committed || log.termAt(index) !== term) return false;
    log.commit(index);
    return true;
  }

  #releaseEarlyReads(): void {
    const reads = this.#earlyReads;
    this.#earlyReads = [];
    for (const { from, request } of reads) this.read(from, request);
  }

  #sendAppend(node: NodeId): void {
    this.#sendEntries(node, true);
  }

  /** True if something was sent. A message without entries carries only the commit index. */
  #sendEntries(node: NodeId, mayBeEmpty = false): boolean {
    const { log, settings } = this.#state;
    const follower = this.#followers.get(node)!;
    if (follower.isPaused) return false;
    const previous = { index: follower.next - 1, term: log.termAt(follower.next - 1) };
    if (previous.term === undefined) return this.#sendSnapshot(node, follower);
    // If too much is in flight, send an empty message. Its answer shows what has arrived.
    const isFull = follower.mode === 'replicate' && follower.isFull;
    const { appendBytesMax: bytesMax, appendEntriesMax: entriesMax } = settings;
    const entries = isFull ? [] : log.slice(follower.next, log.last.index, { bytesMax, entriesMax });
    if (entries.length === 0 && !mayBeEmpty) return false;
    const { index, term } = previous;
    this.#state.send(node, { kind: 'append', previous: { index, term }, entries, commit: log.committed });
    follower.sent(entries.length, sumOf(entries, payloadBytes));
    follower.sentCommit(log.committed);
    return true;
  }

  #sendSnapshot(node: NodeId, follower: Progress): boolean {
    const snapshot = follower.isActive ? this.#state.latestSnapshot() : undefined;
    if (snapshot === undefined) return false;
    follower.sendSnapshot(snapshot.index);
    this.#state.send(node, { kind: 'snapshot', snapshot });
    return true;
  }
}

interface WaitingRead {
  readonly from: NodeId;
  readonly request: string;
  /** The commit index when the read was requested. */
  readonly index: number;
}

/**
 * Reads that wait until a majority confirms that this node is still the leader. Heartbeats carry how many reads were
 * asked for so far. An answer to a heartbeat confirms all reads up to that number, so many reads share one heartbeat.
 */
class WaitingReads {
  #waiting: WaitingRead[] = [];
  #confirmed = 0;
  readonly #confirmedBy = new Map<NodeId, number>();

  /** The next heartbeat carries this count. It is 0 if no read waits. */
  get asked(): number {
    return this.#waiting.length === 0 ? 0 : this.#confirmed + this.#waiting.length;
  }

  add(read: WaitingRead): void {
    this.#waiting.push(read);
  }

  confirm(node: NodeId, reads: number): void {
    this.#confirmedBy.set(node, Math.max(this.#confirmedBy.get(node) ?? 0, reads));
  }

  /** Returns the reads that a majority has confirmed by now. */
  take(voters: VoterSets): WaitingRead[] {
    const confirmed = committedIndex(voters, (node) => this.#confirmedBy.get(node));
    const taken = this.#waiting.splice(0, Math.max(0, confirmed - this.#confirmed));
    this.#confirmed += taken.length;
    return taken;
  }
}
