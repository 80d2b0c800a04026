/**
 * A Raft group follows this protocol when a node may have lost its last writes. Its database was restored, copied or
 * promoted, or it has only restarted: the node cannot distinguish these cases.
 *
 * Each such start gets a number. The node takes no part until a majority of the other voters has answered it:
 * 1. Before a node answers, it stores the number of the start. From then on all its messages carry that number.
 * 2. A node that learns of a new start forgets what the restarted node had promised before: its vote, and the entries
 *    that it had confirmed.
 * 3. The answer has the term of its sender and the end of its log. The restarted node then votes only in later terms,
 *    and only for candidates whose log reaches as far.
 *
 * Proof that this is enough: suppose that a majority elects a leader or commits an entry, and counts a promise that the
 * node has lost. Then one node of this majority has also answered the start. If that voter gave its own promise before
 * its answer, the answer covers the promise, and the restarted node honors it. If the voter gave its promise after the
 * answer, the promise came with the number of the start, and the lost promise was not counted.
 *
 * A node that waits for answers still answers the others. Otherwise a group whose nodes all restart would wait forever.
 * Such an answer may be incomplete, so two nodes must not lose writes at the same time.
 *
 * If one of three voters is down, the answers never suffice. The node may then **resume** without the missing answers
 * if it and those who have answered are a majority. The program decides when. The node keeps to the answers that it
 * has, and takes a term of a new era (message.ts). An ordinary election follows. So if the node has lost
 * nothing, Raft is as safe as ever, also if several nodes resume at once. If it has lost something, then:
 * - it cannot vote twice in a term, because all its earlier terms are over;
 * - entries that only the missing voters have are lost, although they may be committed. From then on, the state machine
 *   sees only indexes above those of the lost entries. A node that returns with such entries takes a snapshot in their
 *   place (raft.ts).
 *
 * Pure.
 */
import {
  eraOf,
  isOfFuture,
  laterOf,
  placeOf,
  termsPerEra,
  type HardState,
  type LogPosition,
  type Message,
} from './message.ts';
import { voteResult, type VoterSets, type NodeId } from './quorum.ts';
import type { Raft } from './raft.ts';
import type { Past } from './state.ts';

/**
 * For each node, the number of its last start after which it may have lost writes. Later starts have greater numbers.
 */
export type Starts = Readonly<Record<NodeId, number>>;

type Content =
  | { readonly kind: 'message'; readonly message: Message }
  /** The sender has restarted, and asks for the receiver's `Past`: its term, the end of its log, and its voters. */
  | { readonly kind: 'ask-past' }
  /** `claimed`: the highest log position that the receiver has ever reported to the sender. */
  | { readonly kind: 'past'; readonly past: Past; readonly claimed: LogPosition };

/** Nodes send each other envelopes. Each holds a Raft message, or a step of the recovery. */
export type Envelope = {
  readonly from: NodeId;
  readonly to: NodeId;
  /** The starts that the sender knows of. */
  readonly starts: Starts;
} & Content;

/** The state that a restarted node must store before it takes part in the group again. */
export interface Recovered {
  readonly hardState: HardState;
  readonly floor: LogPosition;
}

const nothingClaimed: LogPosition = { index: 0, term: 0 };

/** The term that the sender of a message has stored, and an index that its log reaches in this term. */
function claimedBy(message: Message): LogPosition {
  if (isOfFuture(message)) return nothingClaimed;
  const { term } = message;
  if (message.kind === 'append') return { term, index: message.previous.index + message.entries.length };
  return { term, index: message.kind === 'appended' ? message.index : 0 };
}

const startOf = (starts: Starts, node: NodeId): number => starts[node] ?? 0;

export class Recovery {
  readonly #id: NodeId;
  /** Returns a number from 0 up to 1. */
  readonly #chance: () => number;
  #starts: Starts;
  /** The answers of the other nodes to this start. Undefined unless this node is waiting for answers. */
  #answers: Map<NodeId, Past> | undefined;
  readonly #claimed = new Map<NodeId, LogPosition>();
  #isContradicted = false;
  #outgoing: { readonly to: NodeId; readonly content: Content }[] = [];

  constructor(options: {
    readonly id: NodeId;
    readonly starts: Starts;
    readonly mayHaveLost: boolean;
    readonly chance: () => number;
  }) {
    this.#id = options.id;
    this.#starts = options.starts;
    this.#chance = options.chance;
    if (!options.mayHaveLost) return;
    this.#answers = new Map();
    this.#startAfter(startOf(this.#starts, this.#id));
  }

  /** The caller must store these starts before it sends anything that `take` returns. */
  get starts(): Starts {
    return this.#starts;
  }

  get isWaiting(): boolean {
    return this.#answers !== undefined;
  }

  /** Whether another node knows of a start, a term or an entry that this node has lost. */
  get isContradicted(): boolean {
    return this.#isContradicted;
  }

  hasOutgoing(): boolean {
    return this.#outgoing.length > 0;
  }

  take(messages: readonly Message[]): Envelope[] {
    const outgoing = this.#outgoing;
    this.#outgoing = [];
    const contents = messages.map((message) => ({
      to: message.to,
      content: { kind: 'message', message } as const,
    }));
    return [...outgoing, ...contents].map(({ to, content }) => ({
      from: this.#id,
      to,
      starts: this.#starts,
      ...content,
    }));
  }

  /** While this node waits for answers, `raft` has only the stored state, and gets no messages. */
  receive(envelope: Envelope, raft: Raft): void {
    const { from, starts } = envelope;
    const isOld = startOf(starts, from) < startOf(this.#starts, from);
    this.#learn(starts, raft);
    const claimed = this.#claimed.get(from) ?? nothingClaimed;
    if (envelope.kind === 'ask-past') {
      this.#outgoing.push({ to: from, content: { kind: 'past', past: raft.past, claimed } });
      return;
    }
    if (envelope.kind === 'message') this.#claimed.set(from, laterOf(claimed, claimedBy(envelope.message)));
    if (isOld) return;
    const isForThisStart = startOf(starts, this.#id) === startOf(this.#starts, this.#id);
    if (isForThisStart && envelope.kind === 'past') this.#receivePast(envelope, raft);
    else if (isForThisStart && envelope.kind === 'message' && !this.isWaiting) raft.step(envelope.message);
    // `ask-past` gives the sender the number of our start. From its answer, a node without any stored state also learns
    // who belongs to the group.
    else this.#outgoing.push({ to: from, content: { kind: 'ask-past' } });
  }

  /** Sends `ask-past` to all other voters. Call it repeatedly, because messages may get lost. */
  ask(raft: Raft): void {
    for (const to of new Set(this.#voters(raft).flat()))
      if (to !== this.#id) this.#outgoing.push({ to, content: { kind: 'ask-past' } });
  }

  /** The state with which this node takes part again. Undefined as long as answers are missing. */
  recovered(raft: Raft): Recovered | undefined {
    const voters = this.#voters(raft);
    const others = voters.map((set) => set.filter((node) => node !== this.#id));
    return voters.flat().length > 0 && this.#haveAnswered(others) ? this.#promised(raft) : undefined;
  }

  /**
   * The state for resuming without the missing answers. Undefined unless this node and those that answered are a
   * majority.
   */
  resumed(raft: Raft): Recovered | undefined {
    const voters = this.#voters(raft);
    const all = [...new Set(voters.flat())].toSorted((a, b) => a - b);
    if (!all.includes(this.#id) || !this.#haveAnswered(voters)) return undefined;
    const { hardState, floor } = this.#promised(raft);
    // This node may have begun an era with the voters that are missing now, and have forgotten that too. The
    // number of an era depends on who has answered, so the new one differs from the forgotten one.
    const rank = all.filter((node) => node !== this.#id).findIndex((node) => this.#answers!.has(node));
    const term = (eraOf(hardState.term) + 1 + Math.max(0, rank)) * termsPerEra;
    return { hardState: { ...hardState, term, vote: this.#id }, floor };
  }

  #receivePast({ from, past, claimed }: Extract<Envelope, { kind: 'past' }>, raft: Raft): void {
    if (this.#answers === undefined) return;
    this.#answers.set(from, past);
    const { term, last } = raft.past;
    const stored = { term, index: last.index };
    this.#isContradicted ||= laterOf(stored, claimed) !== stored;
  }

  /** Whether a majority of each set has answered. This node counts as one that has. */
  #haveAnswered(voters: VoterSets): boolean {
    const answered = [this.#id, ...(this.#answers?.keys() ?? [])];
    return voteResult(voters, new Map(answered.map((node) => [node, true]))) === 'won';
  }

  /** Returns a term, vote and floor with which this node cannot break a promise that it may have made and lost. */
  #promised(raft: Raft): Recovered {
    const answers = this.#answers ?? new Map<NodeId, Past>();
    const voters = this.#voters(raft);
    // A learner may have entries that no voter has. They are not committed.
    const ofVoters = [...answers].filter(([node]) => voters.flat().includes(node));
    const pasts = [raft.past, ...ofVoters.map(([, past]) => past)];
    const committed = [...answers.values()].map((past) => past.committed);
    const term = Math.max(...[...pasts, ...committed].map((past) => past.term));
    const { vote, commit } = raft.hardState;
    // This node may have voted in this term. A vote for itself keeps it from voting for others.
    const hardState = { term, vote: (term === raft.past.term ? vote : undefined) ?? this.#id, commit };
    return { hardState, floor: [...pasts.map(({ last }) => last), ...committed].reduce(laterOf) };
  }

  /** Takes the voters from the nodes with the highest commit index. Earlier voters may be gone for good. */
  #voters(raft: Raft): VoterSets {
    const pasts = [raft.past, ...(this.#answers?.values() ?? [])];
    const newest = Math.max(...pasts.map(({ committed }) => placeOf(committed)));
    return pasts
      .filter(({ committed, changedAt }) => placeOf(committed) === newest || changedAt > newest)
      .flatMap(({ voters }) => voters);
  }

  #learn(starts: Starts, raft: Raft): void {
    for (const [key, start] of Object.entries(starts)) {
      const node = Number(key);
      if (start <= startOf(this.#starts, node)) continue;
      if (node === this.#id) {
        // Another node knows of a later start of this node. So this node has lost the record of that start too.
        this.#isContradicted = true;
        this.#answers?.clear();
        this.#startAfter(start);
      } else {
        this.#starts = { ...this.#starts, [node]: start };
        raft.disregard(node);
      }
    }
  }

  /**
   * Gives this start a number above `start`. The random fraction makes it differ from any start that the node has
   * forgotten and that only some others know of.
   */
  #startAfter(start: number): void {
    this.#starts = { ...this.#starts, [this.#id]: Math.floor(start) + 1 + this.#chance() };
  }
}
