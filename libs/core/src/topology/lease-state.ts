/**
 * Who holds which lease. This is a state machine of the Raft log, beside the topology. Pure.
 *
 * A session (session.ts) has at most one undecided command, and numbers its commands. So a command is applied only
 * once, even if it is in the log several times. The state does not know whether a session is alive: advisory locks show
 * that (gone.ts), and then a command ends the session.
 */
import { shardLeasePrefix, writerLease } from '../tables/writers.ts';
import { unreachable } from '../platform/errors/error.ts';

/** The request of one holder for one resource. */
export interface Bid {
  /** The name that the holder has given itself. */
  readonly holder: string;
  /** The session that keeps the bid alive. */
  readonly session: string;
  /** Identifies the bid within its session. */
  readonly ticket: number;
  readonly ttlMs: number;
  /** Identifies the request of a client, so that a retry finds the lease that an earlier try was granted. */
  readonly request?: string | undefined;
}

/** A series of holders of a writer's lease, each of which handed all its writes to the next (writer/). */
export interface WriterGeneration {
  /** The lease epoch of the first holder in the series. */
  readonly epoch: number;
  /** Counts the writer generations of the cluster. Each row version stores this number (tables/epoch.ts). */
  readonly number: number;
}

/**
 * The bound for the timestamps that the SQL port writes under the writer lease, in ms since 1970. The next writer
 * begins above it, so that late writes lose whatever the clocks say (docs/internals/writer.md).
 */
export interface Ceiling {
  readonly ms: number;
  /** The bound of the earlier holders. It is 0 once this holder has opened, and has raised its own. */
  readonly inheritedMs: number;
}

/** How far a ceiling is set ahead of the clock. */
export const ceilingAheadMs = 30_000;

export interface Lease extends Bid {
  readonly resource: string;
  /** The log index of the command that granted the lease. */
  readonly epoch: number;
  /** When the lease was granted, by the clock of the proposer. It is only displayed. */
  readonly since: string;
  /** The bids that wait for the lease. The first one gets it next. */
  readonly waiting: readonly Bid[];
  readonly generation: WriterGeneration | null;
  /** Only the writer lease has one, and only since the SQL port has first written in this cluster. */
  readonly ceiling?: Ceiling;
}

export interface SessionState {
  /** The key of the advisory lock that the session holds on each node. */
  readonly id: string;
  /** The log index of the session's first command. */
  readonly opened: number;
  /** The number of its last command. */
  readonly last: number;
  /** The log index at which another session's command last granted this session a lease, or took one from it. */
  readonly touched: number;
}

export interface LeaseState {
  /** The log index of the last command that has changed a lease, a session or a node (reader.ts). */
  readonly index: number;
  /** The number of the last writer generation. */
  readonly generations: number;
  /** The ceiling that the next holder of the writer lease inherits, or 0. */
  readonly ceilingMs: number;
  /** By resource. A free resource has no entry. */
  readonly leases: ReadonlyMap<string, Lease>;
  readonly sessions: ReadonlyMap<string, SessionState>;
}

export const noLeases: LeaseState = {
  index: 0,
  generations: 0,
  ceilingMs: 0,
  leases: new Map(),
  sessions: new Map(),
};

/**
 * If the Raft log may have lost commands, the count of writer generations jumps by this number. It is more than the
 * lost commands can have added to the count. The count must not go back: a row stores its writer generation, and
 * refuses writers with a lower one.
 */
export const generationsLeap = 10_000;

export type LeaseStep = { readonly resource: string } & (
  | ({ readonly kind: 'claim'; readonly waits: boolean } & Omit<Bid, 'session'>)
  /** Withdraws a bid of this session, whether it holds the lease or waits. */
  | { readonly kind: 'drop'; readonly ticket: number }
  /** Moves the lease to this session, which keeps it alive from now on. Its holder and epoch do not change. */
  | { readonly kind: 'adopt'; readonly epoch: number; readonly ticket: number }
  | { readonly kind: 'release'; readonly epoch: number }
  /** Raises the ceiling. The holder must have opened, which puts the inherited ceiling on record. */
  | { readonly kind: 'raise'; readonly epoch: number; readonly ceilingMs: number }
  /** Does nothing unless `to` waits for the lease. If it is not orderly, a new writer generation begins. */
  | { readonly kind: 'transfer'; readonly epoch: number; readonly to: string; readonly isOrderly?: false }
);

export type LeaseCommand = { readonly at: string } & (
  | {
      readonly kind: 'lease-steps';
      readonly session: string;
      readonly number: number;
      readonly steps: readonly LeaseStep[];
    }
  | { readonly kind: 'end-sessions'; readonly sessions: readonly Pick<SessionState, 'id' | 'opened'>[] }
);

export const isLeaseCommand = (entry: object): entry is LeaseCommand => 'kind' in entry;

/** The resources of pgquorum itself begin with this. */
export const ownPrefix = 'pgquorum:';

/** The number of waiting bids is limited, because every change of a lease rewrites its whole list of waiters. */
export const waitingMax = 256;

export function decideLeases(state: LeaseState, command: LeaseCommand, index: number): LeaseState {
  if (command.kind === 'end-sessions') {
    const ids = command.sessions.flatMap(({ id, opened }) =>
      state.sessions.get(id)?.opened === opened ? id : [],
    );
    if (ids.length === 0) return state;
    const next = new NextState(state, command, index);
    for (const id of ids) next.sessions.delete(id);
    for (const lease of state.leases.values()) next.withdraw(lease, ({ session }) => ids.includes(session));
    return next.state;
  }
  const { session: id, number, steps } = command;
  const before = state.sessions.get(id) ?? { id, opened: index, last: 0, touched: 0 };
  if (number <= before.last) return state;
  const next = new NextState(state, command, index);
  for (const step of steps) next.take(step, id);
  next.sessions.set(id, { ...before, last: number });
  return next.state;
}

const bidOf = ({ holder, session, ticket, ttlMs, request }: Bid): Bid => ({
  holder,
  session,
  ticket,
  ttlMs,
  ...(request === undefined ? {} : { request }),
});

/** The state while one command changes it. */
class NextState {
  readonly sessions: Map<string, SessionState>;
  readonly #leases: Map<string, Lease>;
  readonly #newGeneration: WriterGeneration;
  readonly #at: string;
  readonly #index: number;
  #generations: number;
  #ceilingMs: number;

  constructor(before: LeaseState, { at }: LeaseCommand, index: number) {
    this.sessions = new Map(before.sessions);
    this.#leases = new Map(before.leases);
    this.#generations = before.generations;
    this.#ceilingMs = before.ceilingMs;
    this.#newGeneration = { epoch: index, number: before.generations + 1 };
    this.#at = at;
    this.#index = index;
  }

  get state(): LeaseState {
    return {
      index: this.#index,
      generations: this.#generations,
      ceilingMs: this.#ceilingMs,
      leases: this.#leases,
      sessions: this.sessions,
    };
  }

  take(step: LeaseStep, session: string): void {
    const lease = this.#leases.get(step.resource);
    if (step.kind === 'claim') {
      const bid = bidOf({ ...step, session });
      if (lease === undefined) this.#grant(step.resource, [bid]);
      else if (step.waits && lease.waiting.length < waitingMax)
        this.#leases.set(step.resource, { ...lease, waiting: [...lease.waiting, bid] });
      return;
    }
    if (lease === undefined || (step.kind !== 'drop' && step.epoch !== lease.epoch)) return;
    switch (step.kind) {
      case 'drop':
        return this.withdraw(lease, (bid) => bid.session === session && bid.ticket === step.ticket);
      case 'release':
        return this.withdraw(lease, (bid) => bid === lease);
      case 'adopt':
        this.#touch(lease);
        this.#leases.set(lease.resource, { ...lease, session, ticket: step.ticket });
        return;
      case 'raise':
        return this.#put(lease, { ms: Math.max(lease.ceiling?.ms ?? 0, step.ceilingMs), inheritedMs: 0 });
      case 'transfer': {
        const next = lease.waiting.find(({ holder }) => holder === step.to);
        if (next === undefined) return;
        this.#touch(lease);
        return this.#grant(
          lease.resource,
          [next, ...lease.waiting.filter((waiter) => waiter !== next)],
          step.isOrderly === false ? null : lease.generation,
        );
      }
      default:
        return unreachable(step);
    }
  }

  /** Removes bids. If the holder is among them, the first one that waits gets the lease. */
  withdraw(lease: Lease, isMeant: (bid: Bid) => boolean): void {
    const waiting = lease.waiting.filter((bid) => !isMeant(bid));
    if (isMeant(lease)) {
      this.#touch(lease);
      this.#grant(lease.resource, waiting);
    } else if (waiting.length < lease.waiting.length) this.#leases.set(lease.resource, { ...lease, waiting });
  }

  #grant(
    resource: string,
    [first, ...waiting]: readonly Bid[],
    handed: WriterGeneration | null = null,
  ): void {
    if (first === undefined) return void this.#leases.delete(resource);
    const isForWrites = resource === writerLease || resource.startsWith(shardLeasePrefix);
    const generation = isForWrites ? (handed ?? this.#newGeneration) : null;
    this.#generations = Math.max(this.#generations, generation?.number ?? 0);
    this.#touch(first);
    const lease = { ...first, resource, epoch: this.#index, since: this.#at, waiting, generation };
    if (resource !== writerLease || this.#ceilingMs === 0) return void this.#leases.set(resource, lease);
    // The lease comes with a ceiling, so that the first writes need not wait for another decision.
    this.#put(lease, { ms: Date.parse(this.#at) + ceilingAheadMs, inheritedMs: this.#ceilingMs });
  }

  #put(lease: Lease, ceiling: Ceiling): void {
    this.#leases.set(lease.resource, { ...lease, ceiling });
    this.#ceilingMs = Math.max(ceiling.ms, ceiling.inheritedMs);
  }

  #touch({ session: id }: Bid): void {
    const session = this.sessions.get(id);
    if (session !== undefined) this.sessions.set(id, { ...session, touched: this.#index });
  }
}

/** The state as JSON, for snapshots. */
export interface StoredLeases extends Pick<LeaseState, 'index' | 'generations' | 'ceilingMs'> {
  readonly leases: readonly Lease[];
  readonly sessions: readonly SessionState[];
}

export const storedLeases = (state: LeaseState): StoredLeases => ({
  ...state,
  leases: [...state.leases.values()],
  sessions: [...state.sessions.values()],
});

export const restoredLeases = (stored: StoredLeases): LeaseState => ({
  ...stored,
  leases: new Map(stored.leases.map((lease) => [lease.resource, lease])),
  sessions: new Map(stored.sessions.map((session) => [session.id, session])),
});
