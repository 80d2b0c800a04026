/**
 * Leases need three things from the outside: connections to the nodes, timers, and random numbers. network.pg.ts
 * implements them with Postgres, and the simulation in memory. Pure.
 *
 * Contract of a link:
 * - It is one session on the database of a node or witness. Calls are answered in their order.
 * - When the session ends, the database frees its locks at once. `onLost` may be called later than that, or never.
 * - A call that has rejected may have been executed.
 */
import type { Lease, LeaseCommand, SessionState } from '../topology/index.ts';

/** A node or a witness. */
export interface LeaseNode {
  readonly name: string;
  readonly member: number;
  /** Whether the node is a voter. Only voters count towards a majority. */
  readonly votes: boolean;
}

export interface LeaseQuery {
  readonly resources: readonly string[];
  /** Also asks for the leases whose resources begin with `prefix`, in the order of their resources. */
  readonly page?: { readonly prefix: string; readonly after: string; readonly limit: number } | undefined;
  readonly session?: string | undefined;
}

/** The answer of a node to `read`, from one snapshot. */
export interface Report {
  readonly member: number;
  /** The log index up to which the node has the leases. */
  readonly index: number;
  /**
   * False from a start of the node's server until the node has caught up with the Raft log. The node may have been
   * restored, and may lack leases.
   */
  readonly isCurrent: boolean;
  /** The leader, as far as this node knows. */
  readonly leader: number | null;
  /** Only the leases that the caller asked for. */
  readonly leases: readonly Lease[];
  readonly session: SessionState | null;
  /** Null if the node's topology is not newer than the caller's. */
  readonly topology: {
    readonly index: number;
    /** All nodes and witnesses that are neither removed nor lost. */
    readonly nodes: readonly LeaseNode[];
    /**
     * The log index of the last command that has changed a node. Applying that command also raises `Report.index` to
     * this value.
     */
    readonly changed: number;
  } | null;
}

export interface LeaseLink {
  /**
   * Takes the advisory lock of a lease session. From now on the database ends the link if the link is not used for
   * `ttlMs`.
   */
  hold(session: string, ttlMs: number): Promise<void>;
  read(query: LeaseQuery, topologyIndex: number): Promise<Report>;
  /** Gives a command to the Raft member of the node. The command may get lost, or be decided much later. */
  propose(command: LeaseCommand): Promise<void>;
  /**
   * Takes the free locks of other sessions, and returns those sessions. Those sessions cannot take their locks again
   * until `letGo`.
   */
  seize(own: string): Promise<SessionState[]>;
  letGo(sessions: readonly string[]): Promise<void>;
  close(): Promise<void>;
}

export interface LeaseTimers {
  /** Milliseconds on a clock that never goes back. Only differences count. */
  readonly now: () => number;
  /** Returns a function that cancels the timer. */
  after(ms: number, work: () => void): () => void;
  /** The time of day. It is only displayed. */
  date(): string;
}

export interface LeaseNetwork {
  /** The names of the nodes to ask first. Their reports name the other nodes. */
  readonly seeds: readonly string[];
  open(name: string, onLost: () => void): Promise<LeaseLink>;
  /** How long to wait for nodes that need `workMs` to answer. It adds the round trip, and the time to open links. */
  timeoutMs(workMs: number): number;
  /** A new random id for a session. */
  newSession(): string;
  readonly timers: LeaseTimers;
}

/** Resolves after this time, or when the signal aborts. */
export function pauseOn(timers: LeaseTimers, ms: number, signal?: AbortSignal): Promise<void> {
  return orAfter(timers, ms, new Promise<void>(() => undefined), signal);
}

/** Like `work`, but resolves with undefined after this time, or when the signal aborts. */
export function orAfter<T>(
  timers: LeaseTimers,
  ms: number,
  work: Promise<T>,
  signal?: AbortSignal,
): Promise<T | undefined> {
  const { promise, resolve, reject } = Promise.withResolvers<T | undefined>();
  const giveUp = (): void => resolve(undefined);
  const cancel = ms === Infinity ? undefined : timers.after(ms, giveUp);
  work.then(resolve, reject);
  signal?.addEventListener('abort', giveUp, { once: true });
  if (signal?.aborted === true) giveUp();
  return promise.finally(() => {
    cancel?.();
    signal?.removeEventListener('abort', giveUp);
  });
}
