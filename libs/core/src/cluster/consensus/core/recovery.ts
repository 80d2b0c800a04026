/**
 * What nodes of a Raft group do when one of them may have lost its last writes. Its database was restored, copied or
 * promoted, or it has only started again, which looks the same from inside.
 *
 * Each such start gets a number. The node takes no part until a majority of the other voters has answered it:
 * 1. Whoever answers stores the number of the start first. From then on all its letters carry the number.
 * 2. Whoever learns of a new start forgets what the node had promised before it: its vote, and the entries that it had
 *    confirmed.
 * 3. The answer tells how far the promises of its sender go. The node then votes only in later terms, and only for
 *    candidates whose log reaches as far.
 *
 * This is enough: suppose that a majority elects a leader or commits an entry, and counts a promise that the node has
 * lost. Then one node of this majority has also answered the start. If it gave its own promise before the answer, the
 * answer covers it, and the node keeps to it. If it gave it later, the promise came with the number of the start, and
 * the lost promise was not counted.
 *
 * Nodes that wait answer too, or a group that starts as a whole would never begin. So two nodes must not lose writes at
 * the same time. Pure.
 */
import { laterOf, type HardState, type LogPosition, type Message, type NodeId } from './message.ts';
import { voteResult, type VoterSets } from './quorum.ts';
import type { Raft } from './raft.ts';
import type { Past } from './state.ts';

/** The last start of each node that may have lost something. Later starts have greater numbers. */
export type Starts = Readonly<Record<NodeId, number>>;

type Content =
  | { readonly kind: 'message'; readonly message: Message }
  /** The sender has started again, and wants to know the past of the receiver. */
  | { readonly kind: 'ask-past' }
  | { readonly kind: 'past'; readonly past: Past };

/** What nodes send each other. */
export type Letter = {
  readonly from: NodeId;
  readonly to: NodeId;
  /** What the sender knows. */
  readonly starts: Starts;
} & Content;

/** With this the node takes part again. */
export interface Recovered {
  readonly hardState: HardState;
  readonly floor: LogPosition;
}

const startOf = (starts: Starts, node: NodeId): number => starts[node] ?? 0;

export class Letters {
  readonly #id: NodeId;
  /** Returns a number from 0 up to 1. */
  readonly #chance: () => number;
  #starts: Starts;
  /** Only while this node waits for them. */
  #answers: Map<NodeId, Past> | undefined;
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

  /** They must be stored before anything that `take` returns is sent. */
  get starts(): Starts {
    return this.#starts;
  }

  get isWaiting(): boolean {
    return this.#answers !== undefined;
  }

  hasOutgoing(): boolean {
    return this.#outgoing.length > 0;
  }

  take(messages: readonly Message[]): Letter[] {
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

  /** While this node waits, `raft` is only what was stored. */
  receive(letter: Letter, raft: Raft): void {
    const { from, starts } = letter;
    const isOld = startOf(starts, from) < startOf(this.#starts, from);
    this.#learn(starts, raft);
    if (letter.kind === 'ask-past') {
      this.#outgoing.push({ to: from, content: { kind: 'past', past: raft.past } });
      return;
    }
    if (isOld) return;
    const isForThisStart = startOf(starts, this.#id) === startOf(this.#starts, this.#id);
    if (isForThisStart && letter.kind === 'past') this.#answers?.set(from, letter.past);
    else if (isForThisStart && letter.kind === 'message' && !this.isWaiting) raft.step(letter.message);
    // So the sender learns of this start. A node that was blank learns who belongs to the group.
    else this.#outgoing.push({ to: from, content: { kind: 'ask-past' } });
  }

  /** Asks all others again. Letters may get lost. */
  ask(raft: Raft): void {
    for (const to of new Set(this.#voters(raft).flat()))
      if (to !== this.#id) this.#outgoing.push({ to, content: { kind: 'ask-past' } });
  }

  /** Undefined as long as answers are missing. */
  recovered(raft: Raft): Recovered | undefined {
    const answers = this.#answers ?? new Map<NodeId, Past>();
    const voters = this.#voters(raft);
    const others = voters.map((set) => set.filter((node) => node !== this.#id));
    const answered = new Map([...answers.keys()].map((node) => [node, true]));
    if (voters.flat().length === 0 || voteResult(others, answered) !== 'won') return undefined;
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
    const newest = Math.max(...pasts.map(({ committed }) => committed.index));
    return pasts
      .filter(({ committed, changedAt }) => committed.index === newest || changedAt > newest)
      .flatMap(({ voters }) => voters);
  }

  #learn(starts: Starts, raft: Raft): void {
    for (const [key, start] of Object.entries(starts)) {
      const node = Number(key);
      if (start <= startOf(this.#starts, node)) continue;
      if (node === this.#id) {
        // This node has forgotten that start, too.
        this.#answers?.clear();
        this.#startAfter(start);
      } else {
        this.#starts = { ...this.#starts, [node]: start };
        raft.disregard(node);
      }
    }
  }

  /** A start that is forgotten before all know of it must not have the same number as the next one. */
  #startAfter(start: number): void {
    this.#starts = { ...this.#starts, [this.#id]: Math.floor(start) + 1 + this.#chance() };
  }
}
