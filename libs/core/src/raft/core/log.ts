/**
 * The log of one node, from its last compaction on.
 *
 *   base ... applied ... committed ... last
 *
 * Everything up to `base` is only in a snapshot. Entries after `committed` can still be replaced by those of a new
 * leader. Entries after `#handedOut` are not written yet.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { entryBytes } from './entry-size.ts';
import { laterOf, type Entry, type LogPosition, type Snapshot } from './message.ts';

export interface StoredLog {
  /** The position of the last compaction. */
  readonly base: LogPosition;
  readonly entries: readonly Entry[];
  readonly committed: number;
  readonly applied: number;
  /**
   * This node may have confirmed entries up to this position, and then lost them, for example in a restore
   * (recovery.ts).
   */
  readonly floor?: LogPosition;
}

export interface SliceLimits {
  readonly bytesMax: number;
  readonly entriesMax?: number;
}

export class RaftLog {
  #base: LogPosition;
  /** The entry with index i is at i - base.index - 1. */
  #entries: Entry[];
  #committed: number;
  #applied: number;
  #handedOut: number;
  /** A snapshot that came from the leader, and is not restored yet. */
  #received: Snapshot | undefined;
  readonly #floor: LogPosition;

  constructor({ base, entries, committed, applied, floor = base }: StoredLog) {
    this.#floor = { index: floor.index, term: floor.term };
    this.#base = { index: base.index, term: base.term };
    this.#entries = [...entries];
    this.#committed = Math.max(committed, base.index);
    this.#applied = Math.max(applied, base.index);
    this.#handedOut = this.last.index;
    if (this.#committed > this.last.index || this.#applied > this.#committed)
      throw new PgquorumError(
        'invariant_broken',
        `the stored Raft log ends at ${this.last.index}, but ${this.#committed} was committed and ` +
          `${this.#applied} applied`,
      );
  }

  get committed(): number {
    return this.#committed;
  }

  get applied(): number {
    return this.#applied;
  }

  get lastCommitted(): LogPosition {
    return { index: this.#committed, term: this.termAt(this.#committed)! };
  }

  get firstIndex(): number {
    return this.#base.index + 1;
  }

  get last(): LogPosition {
    const { index, term } = this.#entries.at(-1) ?? this.#base;
    return { index, term };
  }

  get received(): Snapshot | undefined {
    return this.#received;
  }

  /** Undefined if the index is after the end of the log, or was compacted. */
  termAt(index: number): number | undefined {
    return index === this.#base.index ? this.#base.term : this.#entries[index - this.firstIndex]?.term;
  }

  has({ index, term }: LogPosition): boolean {
    return this.termAt(index) === term;
  }

  /** The end of this log, or the end of the entries that it may have lost, whichever is later. */
  get promised(): LogPosition {
    return laterOf(this.last, this.#floor);
  }

  /** False until this log again has all entries that it may have lost. */
  isComplete(): boolean {
    return this.isCoveredBy(this.last);
  }

  /** Whether a log that ends at `end` has every entry that this node may have helped to commit. */
  isCoveredBy(end: LogPosition): boolean {
    return laterOf(end, this.promised) === end;
  }

  /**
   * Returns the last position, at or before `index`, at which this log can agree with another log that has `term`
   * there. Terms never fall within a log, so positions with a greater term cannot match. The returned term is 0 if this
   * log has no entry at that position.
   */
  lastPossibleMatch({ index, term }: LogPosition): LogPosition {
    for (let at = index; at > 0; at -= 1) {
      const ours = this.termAt(at);
      if (ours === undefined) return { index: at, term: 0 };
      if (ours <= term) return { index: at, term: ours };
    }
    return { index: 0, term: 0 };
  }

  /** Returns entries from `from` up to `to`, as many as the limits allow and at least one. */
  slice(from: number, to: number, { bytesMax, entriesMax = Infinity }: SliceLimits): Entry[] {
    const start = from - this.firstIndex;
    const end = Math.min(to - this.#base.index, start + entriesMax);
    let count = start;
    for (let bytes = 0; count < end; count += 1) {
      bytes += entryBytes(this.#entries[count]!);
      if (bytes > bytesMax && count > start) break;
    }
    return this.#entries.slice(start, count);
  }

  /** Entries that are not written yet. */
  unwritten(): Entry[] {
    return this.#entries.slice(this.#handedOut - this.#base.index);
  }

  hasUnwritten(): boolean {
    return this.last.index > this.#handedOut;
  }

  handOut(): void {
    this.#handedOut = this.last.index;
  }

  /** Entries that are committed and not applied. A snapshot is restored before anything else is applied. */
  unapplied(bytesMax: number): Entry[] {
    return this.hasUnapplied() ? this.slice(this.#applied + 1, this.#committed, { bytesMax }) : [];
  }

  hasUnapplied(): boolean {
    return this.#received === undefined && this.#applied < this.#committed;
  }

  hasUnappliedChange(): boolean {
    const unapplied = this.#entries.slice(
      this.#applied - this.#base.index,
      this.#committed - this.#base.index,
    );
    return unapplied.some(({ kind }) => kind === 'membership');
  }

  append(entries: readonly Entry[]): void {
    const [first] = entries;
    if (first === undefined) return;
    if (first.index <= this.#committed)
      throw new PgquorumError(
        'invariant_broken',
        `Raft entry ${first.index} would replace a committed one (${this.#committed} are committed)`,
      );
    this.#entries.length = first.index - this.firstIndex;
    this.#entries.push(...entries);
    this.#handedOut = Math.min(this.#handedOut, first.index - 1);
  }

  /**
   * Appends a leader's entries, and skips those that this log has already. Returns false if this log lacks `previous`.
   */
  appendAfter(previous: LogPosition, entries: readonly Entry[]): boolean {
    if (!this.has(previous)) return false;
    const unknown = entries.findIndex((entry) => !this.has(entry));
    if (unknown !== -1) this.append(entries.slice(unknown));
    return true;
  }

  commit(index: number): void {
    if (index <= this.#committed) return;
    if (index > this.last.index)
      throw new PgquorumError(
        'invariant_broken',
        `entry ${index} is committed, but the Raft log ends at ${this.last.index}: this node has lost entries ` +
          'that it had confirmed. Remove it from the group and add it under a new number',
      );
    this.#committed = index;
  }

  apply(index: number): void {
    this.#applied = Math.max(this.#applied, index);
  }

  /** Replaces the whole log with a snapshot of the leader. */
  restore(snapshot: Snapshot): void {
    this.#base = { index: snapshot.index, term: snapshot.term };
    this.#entries = [];
    this.#committed = snapshot.index;
    // After a recovery that lost entries (a new era, see message.ts), the snapshot may end before `#applied`.
    this.#applied = Math.min(this.#applied, snapshot.index);
    this.#handedOut = snapshot.index;
    this.#received = snapshot;
  }

  restored(): void {
    if (this.#received === undefined) return;
    this.apply(this.#received.index);
    this.#received = undefined;
  }

  /**
   * Forgets entries up to `index`, and returns the position after which the log begins now. The entries must be
   * applied, and in the snapshot that followers can get.
   */
  compact(index: number): LogPosition {
    if (index <= this.#base.index) return this.#base;
    if (index > this.#applied)
      throw new PgquorumError(
        'invariant_broken',
        `Raft entry ${index} is not applied and cannot be compacted`,
      );
    const term = this.termAt(index)!;
    this.#entries = this.#entries.slice(index - this.#base.index);
    this.#base = { index, term };
    return this.#base;
  }
}
