/** A node of a scenario: the core, its disk, and a state machine that appends all data to one text. */
import { noMembers } from '../membership.ts';
import type { Entry, LogPosition, Snapshot } from '../message.ts';
import type { NodeId } from '../quorum.ts';
import { Raft, type Ready } from '../raft.ts';
import { raftDefaults, type RaftSettings } from '../settings.ts';
import { shownEntries } from './shown.testing.ts';

/** The scenarios use these settings unless they name others. */
export const scenarioSettings: RaftSettings = {
  ...raftDefaults,
  heartbeatTicks: 1,
  electionTicks: 3,
  preVote: false,
  checkQuorum: false,
  stepDownOnRemoval: false,
  refusedChanges: 'order',
  appendEntriesMax: Infinity,
  appendBytesMax: Infinity,
  inFlightMessagesMax: Infinity,
  inFlightBytesMax: Infinity,
  uncommittedBytesMax: Infinity,
  applyBytesMax: Infinity,
};

export const emptySnapshot: Snapshot = { index: 0, term: 0, membership: noMembers, data: new Uint8Array() };

export class ScenarioNode {
  readonly raft: Raft;
  readonly settings: RaftSettings;
  /** The state machine after each entry. The last one is sent to followers that need a snapshot. */
  readonly #history: Snapshot[];
  #base: LogPosition;
  #entries: Entry[] = [];

  constructor(id: NodeId, settings: RaftSettings, start: Snapshot) {
    this.settings = settings;
    this.#history = [start];
    this.#base = start;
    const { index, membership } = start;
    this.raft = new Raft({
      id,
      settings,
      stored: {
        base: start,
        entries: [],
        committed: index,
        applied: index,
        hardState: undefined,
        membership,
      },
      latestSnapshot: () => this.snapshot,
      chooseElectionTicks: (ticks) => ticks,
    });
  }

  get snapshot(): Snapshot {
    return this.#history.at(-1)!;
  }

  write({ entries, snapshot }: Ready): void {
    const [first] = entries;
    if (snapshot !== undefined) {
      this.#base = snapshot;
      this.#entries = [];
    } else if (first !== undefined)
      this.#entries = [...this.#entries.filter(({ index }) => index < first.index), ...entries];
  }

  apply(entries: readonly Entry[]): void {
    for (const entry of entries) {
      const { data, membership } = this.snapshot;
      const changed = entry.kind === 'membership' ? this.raft.applyMembership(entry.change) : membership;
      const added = entry.kind === 'data' ? entry.data : new Uint8Array();
      const { index, term } = entry;
      this.#history.push({ index, term, membership: changed, data: Buffer.concat([data, added]) });
    }
  }

  /** Returns false if the log no longer has the entry at `index`. */
  compact(index: number): boolean {
    const last = this.#entries.find((entry) => entry.index === index);
    if (last === undefined) return false;
    this.#base = last;
    this.#entries = this.#entries.filter((entry) => entry.index > index);
    this.raft.compact(index);
    return true;
  }

  shownLog(): string {
    const { index } = this.#base;
    if (this.#entries.length === 0) return `log is empty: first index=${index + 1}, last index=${index}`;
    return shownEntries(this.#entries);
  }
}
