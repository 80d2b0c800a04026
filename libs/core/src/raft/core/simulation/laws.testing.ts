/** The invariants of a Raft group, checked with everything that any node has ever written or applied. */
import type { Entry } from '../message.ts';
import type { NodeId } from '../quorum.ts';
import type { Ready } from '../raft.ts';
import type { Written } from './disk.testing.ts';

function textOf(entry: Entry): string {
  if (entry.kind === 'data') return `data ${String(entry.data)}`;
  return entry.kind === 'refused' ? 'refused' : `membership ${JSON.stringify(entry.change)}`;
}

export class Laws {
  readonly #votes = new Map<string, NodeId>();
  readonly #leaders = new Map<number, NodeId>();
  /** By `index/term`: the entry, and the term of the entry before it. */
  readonly #entries = new Map<string, string>();
  /** By index: the committed entry, and the term of the node that first knew it to be committed. */
  readonly #committed = new Map<number, { readonly text: string; readonly knownIn: number }>();
  readonly #states = new Map<number, number>();
  /** The greatest index that any node knows to be committed. */
  committed = 0;

  /** A node votes once per term. Its votes from before a restart of its server do not count (recovery.ts). */
  oneVotePerTerm(node: NodeId, { hardState, starts }: Written): void {
    if (hardState?.vote === undefined) return;
    const { term, vote } = hardState;
    const place = `${node} since ${starts[node] ?? 0} in ${term}`;
    const known = this.#votes.get(place) ?? vote;
    if (known !== vote) throw new Error(`node ${node} votes for ${known} and ${vote} in term ${term}`);
    this.#votes.set(place, vote);
  }

  oneLeaderPerTerm(node: NodeId, term: number): void {
    const known = this.#leaders.get(term) ?? node;
    if (known !== node) throw new Error(`nodes ${known} and ${node} both lead in term ${term}`);
    this.#leaders.set(term, node);
  }

  /**
   * Logs with the same term at an index are equal up to that index. By induction, it is enough to compare each entry
   * and the term before it.
   */
  logsMatch(node: NodeId, { entries }: Ready, { base, entries: log }: Written): void {
    for (const entry of entries) {
      const at = entry.index - base.index - 1;
      const before = at > 0 ? log[at - 1]!.term : base.term;
      const place = `${entry.index}/${entry.term}`;
      const text = `${textOf(entry)} after ${before}`;
      const known = this.#entries.get(place) ?? text;
      if (known !== text) throw new Error(`${place} is "${text}" on node ${node} and "${known}" elsewhere`);
      this.#entries.set(place, text);
    }
  }

  /** A committed entry never changes, on any node. */
  committedStays(node: NodeId, { base, entries, hardState }: Written, from: number, to: number): void {
    for (let index = Math.max(from, base.index) + 1; index <= to; index += 1) {
      const entry = entries[index - base.index - 1];
      if (entry === undefined) throw new Error(`node ${node} has committed ${index} and does not have it`);
      const text = `${entry.term} ${textOf(entry)}`;
      const known = this.#committed.get(index) ?? { text, knownIn: hardState?.term ?? 0 };
      if (known.text !== text)
        throw new Error(`${index} is "${text}" on node ${node}, but "${known.text}" was committed`);
      this.#committed.set(index, known);
    }
    this.committed = Math.max(this.committed, to);
  }

  /**
   * A new leader has everything that was committed in earlier terms. Later terms do not count, because a node may learn
   * of its election late.
   */
  leaderIsComplete(node: NodeId, term: number, { base, entries }: Written): void {
    for (const [index, { text, knownIn }] of this.#committed) {
      if (index <= base.index || knownIn >= term) continue;
      const entry = entries[index - base.index - 1];
      if (entry === undefined || `${entry.term} ${textOf(entry)}` !== text)
        throw new Error(`node ${node} leads without the committed entry ${index}`);
    }
  }

  /** All state machines are in the same state after the same entry. */
  statesAgree(node: NodeId, index: number, state: number): void {
    const known = this.#states.get(index) ?? state;
    if (known !== state)
      throw new Error(`after entry ${index} node ${node} is in another state than others were`);
    this.#states.set(index, state);
  }
}
