/**
 * The disk of a simulated node. A crash may lose what was not written durably. A restored backup loses more.
 */
import type { StoredLog } from '../log.ts';
import { noMembers } from '../membership.ts';
import { laterOf, type Entry, type HardState, type LogPosition, type Snapshot } from '../message.ts';
import type { Ready } from '../raft.ts';
import type { Recovered, Starts } from '../recovery.ts';

export interface Written {
  readonly hardState: HardState | undefined;
  readonly snapshot: Snapshot;
  /** Entries up to here are only in the snapshot. */
  readonly base: LogPosition;
  readonly entries: readonly Entry[];
  readonly starts: Starts;
  readonly floor: LogPosition;
}

export const blank: Written = {
  hardState: undefined,
  snapshot: { index: 0, term: 0, membership: noMembers, data: new Uint8Array() },
  base: { index: 0, term: 0 },
  entries: [],
  starts: {},
  floor: { index: 0, term: 0 },
};

const backupsMax = 50;

export class Disk {
  #written: Written;
  #durable: Written;
  #backups: Written[] = [];

  constructor(written: Written) {
    this.#written = written;
    this.#durable = written;
  }

  get written(): Written {
    return this.#written;
  }

  write({ hardState, entries, snapshot, mustSync }: Ready): void {
    const old = this.#written;
    const [first] = entries;
    const kept = first === undefined ? old.entries : old.entries.filter(({ index }) => index < first.index);
    this.#written = {
      ...old,
      hardState: hardState ?? old.hardState,
      snapshot: snapshot ?? old.snapshot,
      base: snapshot ?? old.base,
      entries: [...(snapshot === undefined ? kept : []), ...entries],
    };
    if (mustSync || snapshot !== undefined) this.sync();
  }

  sync(): void {
    if (this.#durable !== this.#written) this.#backups.push(this.#durable);
    if (this.#backups.length > backupsMax) this.#backups.shift();
    this.#durable = this.#written;
  }

  writeStarts(starts: Starts): void {
    if (starts === this.#written.starts) return;
    this.#written = { ...this.#written, starts };
    this.sync();
  }

  recover(recovered: Recovered): void {
    this.#written = { ...this.#written, ...recovered };
    this.sync();
  }

  /** Keeps the snapshot, and only the entries after `index`. */
  compact(snapshot: Snapshot, index: number): void {
    const { entries, base } = this.#written;
    const last = entries.find((entry) => entry.index === index) ?? base;
    this.#written = {
      ...this.#written,
      snapshot,
      base: last,
      entries: entries.filter((entry) => entry.index > index),
    };
    this.sync();
  }

  crash(): void {
    this.#written = this.#durable;
  }

  /** Goes back `count` durable writes, as a restored backup does. `count` is at least 1. */
  loseWrites(count: number): void {
    this.#written = this.#backups.at(-count)!;
    this.#durable = this.#written;
  }

  /** False if the node may have confirmed entries that it does not have. */
  get isComplete(): boolean {
    return laterOf(this.last, this.#written.floor) === this.last;
  }

  get last(): LogPosition {
    return this.#written.entries.at(-1) ?? this.#written.base;
  }

  get backups(): number {
    return this.#backups.length;
  }

  deleteBackups(): void {
    this.#backups = [];
  }

  stored(): StoredLog & Pick<Written, 'hardState'> & Pick<Snapshot, 'membership'> {
    const { base, entries, floor, hardState, snapshot } = this.#written;
    const committed = Math.max(hardState?.commit ?? 0, snapshot.index);
    const { index: applied, membership } = snapshot;
    return { base, entries, floor, committed, applied, hardState, membership };
  }
}
