/**
 * The leader tracks the log of each follower, and limits how fast it sends.
 *
 * - `probe`: the leader looks for the place where the logs agree. It sends one message, then waits.
 * - `replicate`: the logs agree up to `matched`. The leader sends without waiting for answers, up to the limits.
 * - `snapshot`: the follower lacks entries that the leader no longer has. It gets a snapshot, and nothing else until it
 *   answers.
 *
 * Always `matched < next`. Pure.
 */
import { membersOf, type Membership } from './membership.ts';
import type { NodeId } from './quorum.ts';

export interface InFlightLimits {
  readonly messagesMax: number;
  /** The last message that is sent may exceed this limit. */
  readonly bytesMax: number;
}

export class Progress {
  #mode: 'probe' | 'replicate' | 'snapshot' = 'probe';
  #matched = 0;
  #next: number;
  /** The greatest commit index that was sent to the follower. */
  #sentCommit = 0;
  /** The index of the snapshot that is on its way. */
  #snapshot = 0;
  /** True while the leader sends no entries to this follower, until the next answer or heartbeat. */
  #isWaiting = false;
  /** Messages without an answer, each with its last index. */
  #inFlight: { readonly index: number; readonly bytes: number }[] = [];
  #inFlightBytes = 0;
  readonly #limits: InFlightLimits;
  /** The follower has answered since the leader last checked its quorum. */
  isActive: boolean;

  constructor(options: {
    readonly next: number;
    readonly isActive: boolean;
    readonly limits: InFlightLimits;
  }) {
    this.#next = options.next;
    this.isActive = options.isActive;
    this.#limits = options.limits;
  }

  get mode(): 'probe' | 'replicate' | 'snapshot' {
    return this.#mode;
  }

  get matched(): number {
    return this.#matched;
  }

  get next(): number {
    return this.#next;
  }

  get pendingSnapshot(): number {
    return this.#snapshot;
  }

  get inFlight(): number {
    return this.#inFlight.length;
  }

  get isFull(): boolean {
    return this.#inFlight.length >= this.#limits.messagesMax || this.#inFlightBytes >= this.#limits.bytesMax;
  }

  get isPaused(): boolean {
    return this.#mode === 'snapshot' || this.#isWaiting;
  }

  probe(): void {
    const after = Math.max(this.#matched, this.#snapshot);
    this.#enter('probe', after + 1);
    this.#sentCommit = Math.min(this.#sentCommit, after);
  }

  replicate(): void {
    this.#enter('replicate', this.#matched + 1);
  }

  sendSnapshot(index: number): void {
    this.#enter('snapshot', index + 1);
    this.#snapshot = index;
    this.#sentCommit = index;
  }

  /**
   * Call this when the snapshot has arrived or was lost. In both cases the leader sends again only after a heartbeat.
   */
  snapshotEnded(arrived: boolean): void {
    if (!arrived) this.#snapshot = 0;
    this.probe();
    this.#isWaiting = true;
  }

  sent(entries: number, bytes: number): void {
    if (this.#mode === 'probe') {
      this.#isWaiting ||= entries > 0;
      return;
    }
    if (entries > 0) {
      this.#next += entries;
      this.#inFlight.push({ index: this.#next - 1, bytes });
      this.#inFlightBytes += bytes;
    }
    this.#isWaiting = this.isFull;
  }

  sentCommit(index: number): void {
    this.#sentCommit = index;
  }

  /** Whether the follower can commit more if it learns of this index. */
  needsCommit(index: number): boolean {
    return index > this.#sentCommit && this.#sentCommit < this.#next - 1;
  }

  /** Records that the follower's log matches up to `index`. Returns false if that was known already. */
  appended(index: number): boolean {
    if (index <= this.#matched) return false;
    this.#matched = index;
    this.#next = Math.max(this.#next, index + 1);
    this.#isWaiting = false;
    return true;
  }

  /** Everything up to `index` has arrived. */
  landed(index: number): void {
    const first = this.#inFlight.findIndex((sent) => sent.index > index);
    const landed = this.#inFlight.splice(0, first === -1 ? Infinity : first);
    for (const { bytes } of landed) this.#inFlightBytes -= bytes;
  }

  /** The follower refused entries after `index`, and may agree at `hint`. False if the answer is old. */
  refused(index: number, hint: number): boolean {
    if (this.#mode === 'replicate') {
      if (index <= this.#matched) return false;
      this.#next = this.#matched + 1;
    } else {
      // While probing, only the answer to the last message counts. Answers to earlier messages are out of date.
      if (this.#next - 1 !== index) return false;
      this.#next = Math.max(Math.min(index, hint + 1), this.#matched + 1);
      this.#isWaiting = false;
    }
    this.#sentCommit = Math.min(this.#sentCommit, this.#next - 1);
    return true;
  }

  /** After a heartbeat the follower gets one more message, even if the answers to all others are missing. */
  resume(): void {
    this.#isWaiting = false;
  }

  #enter(mode: 'probe' | 'replicate' | 'snapshot', next: number): void {
    this.#mode = mode;
    this.#next = next;
    this.#snapshot = 0;
    this.#isWaiting = false;
    this.#inFlight = [];
    this.#inFlightBytes = 0;
  }
}

/** The leader's knowledge of all members. */
export type Followers = Map<NodeId, Progress>;

/** Updates `followers` to match the membership. A node in `removed` gets a new `Progress` if it is a member again. */
export function followMembers(
  followers: Followers,
  { membership, removed }: { readonly membership: Membership; readonly removed: ReadonlySet<NodeId> },
  { lastIndex, limits }: { readonly lastIndex: number; readonly limits: InFlightLimits },
): void {
  const members = membersOf(membership);
  for (const node of followers.keys())
    if (removed.has(node) || !members.includes(node)) followers.delete(node);
  for (const node of members)
    if (!followers.has(node))
      // A new follower counts as active. Otherwise the leader could step down before the node had a chance to answer.
      followers.set(node, new Progress({ next: Math.max(lastIndex, 1), isActive: true, limits }));
}
