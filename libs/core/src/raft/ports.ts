/**
 * The interfaces that a program implements for a Raft node: a storage, a transport and a state machine. memory.ts has a
 * simple storage and transport.
 */
import { noMembers } from './core/membership.ts';
import type { Entry, HardState, LogPosition, Snapshot } from './core/message.ts';
import type { Starts, Envelope } from './core/recovery.ts';

export interface StoredRaft {
  readonly hardState: HardState | undefined;
  readonly snapshot: Snapshot;
  /** The stored entries begin after this position. The position is never later than that of the snapshot. */
  readonly base: LogPosition;
  readonly entries: readonly Entry[];
  /** For each node, the number of its last start after which it may have lost writes (core/recovery.ts). */
  readonly starts: Starts;
  readonly floor: LogPosition;
  /** The last writes may be missing. True until a `floor` is written. */
  readonly mayHaveLost: boolean;
}

export const nothingStored: StoredRaft = {
  hardState: undefined,
  snapshot: { index: 0, term: 0, membership: noMembers, data: new Uint8Array() },
  base: { index: 0, term: 0 },
  entries: [],
  starts: {},
  floor: { index: 0, term: 0 },
  mayHaveLost: false,
};

/** One atomic write to the storage. A write without fields only checks that this node may still write. */
export interface RaftWrite {
  readonly hardState?: HardState;
  readonly snapshot?: Snapshot;
  /** Deletes all entries up to this position. */
  readonly base?: LogPosition;
  /** Deletes all entries from this index on, before `entries` are added. */
  readonly replaceFrom?: number;
  readonly entries?: readonly Entry[];
  readonly starts?: Starts;
  readonly floor?: LogPosition;
}

/**
 * - `open` makes the caller the only writer. Undefined if nothing was ever written.
 * - `write` is atomic, and durable when it resolves. It rejects if somebody else has opened the storage since. After
 *   any error nobody knows what is written, so the node must stop, and begin with `open` again.
 */
export interface RaftStorage {
  open(): Promise<StoredRaft | undefined>;
  write(write: RaftWrite): Promise<void>;
  close(): Promise<void>;
}

/** Applies a write. For storages that keep everything in one value. */
export function afterWrite(stored: StoredRaft, write: RaftWrite): StoredRaft {
  const base = write.base ?? stored.base;
  const kept = stored.entries.filter(
    ({ index }) => index > base.index && index < (write.replaceFrom ?? Infinity),
  );
  return {
    hardState: write.hardState ?? stored.hardState,
    snapshot: write.snapshot ?? stored.snapshot,
    base,
    entries: [...kept, ...(write.entries ?? [])],
    starts: write.starts ?? stored.starts,
    floor: write.floor ?? stored.floor,
    mayHaveLost: stored.mayHaveLost && write.floor === undefined,
  };
}

/** Messages may get lost, arrive twice and in any order. Raft repeats those that matter. */
export interface RaftTransport {
  start(receive: (envelope: Envelope) => void): Promise<void>;
  /** Returns at once, and never throws. */
  send(envelopes: readonly Envelope[]): void;
  stop(): Promise<void>;
}

/** The replicated state. Each node of the group applies the same commands to its own copy, in the same order. */
export interface StateMachine {
  /**
   * Applies one command. It must do the same on every node, so it uses no clock, no randomness and nothing else that
   * differs between them. It should be short: the node does nothing else meanwhile, and can lose its leadership. The
   * return value goes to the caller that proposed the command. If it throws, the node stops.
   */
  apply(command: Uint8Array, index: number): unknown;
  /**
   * Called when the group has begun a new era, before its first command. Earlier commands may have been lost.
   * `index` is higher than the index of any of them. `leaps` is the number of eras by which the group has
   * advanced.
   */
  beginEra?(index: number, leaps: number): void | Promise<void>;
  /** Returns the state after all commands that were applied so far, as bytes. */
  snapshot(): Uint8Array | Promise<Uint8Array>;
  /** Replaces everything with a snapshot. Also called when the node starts. */
  restore(snapshot: Uint8Array): void | Promise<void>;
}
