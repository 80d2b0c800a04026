/**
 * Leases for one process: the interface that programs, gateways and pgquorum's own work use. Pure.
 *
 * Calls return their outcome as a value: granted, held, lost, fenced. Only refusals and an unavailable cluster are
 * errors. The store opens its session when it needs one, and a new one after the last one was lost.
 * docs/guides/transactions.md#leases describes leases for users.
 */
import { hasCode, PgquorumError } from '../platform/errors/error.ts';
import { invalid } from '../platform/requests/fields.ts';
import {
  checkHolder,
  checkResource,
  checkTtl,
  leaseInfo,
  parseEpoch,
  ttlMsRange,
  twoNodes,
  waitingMax,
  type Lease,
  type LeaseInfo,
} from '../topology/index.ts';
import { orAfter, pauseOn, type LeaseNetwork } from './port.ts';
import { Presence } from './presence.ts';
import { LeaseReader } from './reader.ts';
import { LeaseSession, type OwnBid } from './session.ts';

export interface LeaseStoreOptions {
  /** The name under which the store holds leases, unless a call gives another name. */
  readonly holder: string;
  /** If the process is frozen or cut off for this long, it loses its leases. */
  readonly ttlMs?: number | undefined;
  /**
   * Set for pgquorum's own work. The store may then use the reserved names, and also works in a cluster of two nodes.
   */
  readonly isOwn?: boolean;
}

export interface AcquireOptions {
  readonly holder?: string | undefined;
  /** How long to wait while somebody else holds the lease. Without it, there is no limit. */
  readonly waitMs?: number | undefined;
  readonly signal?: AbortSignal | undefined;
  /** For a process that holds the lease on behalf of a client (renewals.ts). */
  readonly onBehalf?: { readonly ttlMs: number; readonly request?: string | undefined };
}

export type Granted = { readonly kind: 'granted'; readonly lease: WriterLease };
export type Held = { readonly kind: 'held'; readonly by: LeaseInfo };
/** `by` is null if the resource is free. */
export type Lost = { readonly kind: 'lost'; readonly by: LeaseInfo | null };
export type Fenced = { readonly kind: 'fenced'; readonly by: LeaseInfo | null };
export type Released = { readonly kind: 'released' };

export const lost = (lease: Lease | null): Lost => ({ kind: 'lost', by: lease && leaseInfo(lease) });
const held = (lease: Lease): Held => ({ kind: 'held', by: leaseInfo(lease) });

const decidedWithinMs = 10_000;
/**
 * How long `acquire` retries while the nodes are unavailable and none of its bids has reached the Raft log. This is
 * enough for a cluster that starts at the same time as the caller.
 */
const firstAnswerWithinMs = 30_000;
const pollEveryMs = 100;
const idleMs = 10_000;

const undecided = (): PgquorumError =>
  new PgquorumError(
    'replicas_unavailable',
    'the cluster has no leader, or its leader has not confirmed the change in time: leases need running ' +
      'replicators on a majority of the nodes',
  );

type Transfer = { readonly to: string; readonly isOrderly?: false };

interface Open {
  readonly session: LeaseSession;
  readonly reader: LeaseReader;
}

export class LeaseStore implements AsyncDisposable {
  readonly #network: LeaseNetwork;
  readonly #options: LeaseStoreOptions & { readonly ttlMs: number };
  #open: Open | null = null;
  #opening: Promise<Open> | null = null;
  readonly #sessions = new Set<LeaseSession>();
  #calls = 0;
  #cancelIdle: (() => void) | undefined;
  #isClosed = false;

  constructor(network: LeaseNetwork, { ttlMs = ttlMsRange.usual, ...options }: LeaseStoreOptions) {
    checkHolder(options.holder);
    checkTtl(ttlMs);
    this.#network = network;
    this.#options = { ...options, ttlMs };
  }

  /** Like `acquire`, but returns `held` at once if a living process has the lease. */
  tryAcquire(resource: string, options: Omit<AcquireOptions, 'waitMs'> = {}): Promise<Granted | Held> {
    return this.acquire(resource, { ...options, waitMs: 0 });
  }

  /**
   * Waits in the queue for the lease. Returns `held` if another holder still has it after `waitMs`. If `signal` aborts,
   * throws its reason.
   */
  async acquire(resource: string, options: AcquireOptions = {}): Promise<Granted | Held> {
    const { holder = this.#options.holder, waitMs = Infinity, signal } = options;
    const { timers } = this.#network;
    this.#checkOwn(resource);
    checkHolder(holder);
    if (!(waitMs >= 0)) throw invalid('waitMs: must not be negative');
    const beganMs = timers.now();
    const untilMs = beganMs + waitMs;
    const acquiring = { ...options, resource, holder, untilMs, wasInLine: false, attempts: 0 };
    for (;;) {
      signal?.throwIfAborted();
      try {
        const outcome = await this.#using((open) => this.#attempt(open, acquiring));
        if (outcome !== null) return outcome;
        if (timers.now() > untilMs + decidedWithinMs) throw undecided();
      } catch (cause) {
        // While the nodes are unavailable, retry until `waitMs` is over. Give up sooner if no bid has reached the
        // Raft log yet, because a setting may be wrong.
        const patientUntilMs = acquiring.wasInLine
          ? untilMs
          : Math.min(untilMs, beganMs + firstAnswerWithinMs);
        if (this.#isClosed || timers.now() > patientUntilMs || !hasCode(cause, 'replicas_unavailable'))
          throw cause;
        await pauseOn(timers, pollEveryMs, signal);
      }
    }
  }

  /** Waits until the present holder no longer has the lease, without taking it. Returns who has it then. */
  async wait(
    resource: string,
    { waitMs = Infinity, signal }: Pick<AcquireOptions, 'waitMs' | 'signal'> = {},
  ) {
    const { timers } = this.#network;
    const untilMs = timers.now() + waitMs;
    const first = await this.get(resource);
    let now = first;
    while (now !== null && now.epoch === first?.epoch && timers.now() < untilMs) {
      await pauseOn(timers, Math.min(2 * pollEveryMs, untilMs - timers.now()), signal);
      signal?.throwIfAborted();
      now = await this.get(resource);
    }
    return now;
  }

  /**
   * Guesses whether the resource is free, without waiting for far nodes. Also opens the session, which `acquire` needs
   * next.
   */
  seemsFree(resource: string): Promise<boolean> {
    return this.#using(({ reader }) => reader.seemsFree(resource));
  }

  /** Returns null if the resource is free. */
  async get(resource: string): Promise<LeaseInfo | null> {
    checkResource(resource, { mayBeOwn: true });
    const lease = await this.#using(({ reader }) => reader.get(resource));
    return lease && leaseInfo(lease);
  }

  /** Lists leases, sorted by resource. The prefix `pgquorum:` lists pgquorum's own leases. */
  async list({ prefix = '', after = '', limit = 1000 } = {}): Promise<LeaseInfo[]> {
    return (await this.#using(({ reader }) => reader.listShown({ prefix, after, limit }))).map(leaseInfo);
  }

  /** Asks a majority of the nodes whether this epoch is still the newest. */
  async check(resource: string, epoch: string): Promise<Held | Fenced> {
    const now = await this.get(resource);
    return now?.epoch === String(parseEpoch(epoch)) ? { kind: 'held', by: now } : { kind: 'fenced', by: now };
  }

  /** Ends a lease, whichever process holds it. */
  release(resource: string, epoch: string): Promise<Released | Lost> {
    return this.#changing(resource, epoch, async ({ session }, lease) => {
      await this.#decided(session, session.send({ kind: 'release', resource, epoch: lease.epoch }));
      return { kind: 'released' };
    });
  }

  /** Hands a lease to `to`, ahead of the other waiters. Throws `lease_holder_unknown` if `to` does not wait for it. */
  async transfer(resource: string, epoch: string, to: string): Promise<Held | Lost> {
    checkHolder(to, 'to');
    return this.#changing(resource, epoch, (open, lease) => this.#transfer(open, lease, { to }));
  }

  async #transfer(
    { session, reader }: Open,
    { resource, epoch }: Lease,
    how: Transfer,
  ): Promise<Held | Lost> {
    const { to } = how;
    // Do not check beforehand whether `to` waits: the log decides that. A read can miss a waiter that an earlier read
    // has shown.
    await this.#decided(session, session.send({ kind: 'transfer', resource, epoch, ...how }));
    const now = await reader.get(resource);
    if (now?.epoch !== epoch) return now?.holder === to ? held(now) : lost(now);
    const others = now.waiting.map(({ holder }) => holder).join(', ');
    throw new PgquorumError(
      'lease_holder_unknown',
      `${to} does not wait for the lease of ${resource}; ${others === '' ? 'nobody does' : `these do: ${others}`}`,
    );
  }

  /** Takes over a lease that another process has acquired, and keeps it alive. Its holder and epoch do not change. */
  adopt(resource: string, epoch: string): Promise<Granted | Lost> {
    return this.#changing(resource, epoch, async ({ session, reader }, lease) => {
      const bid = session.bid({ kind: 'adopt', resource, epoch: lease.epoch });
      const granted = await orAfter(this.#network.timers, decidedWithinMs, bid.granted.promise);
      if (granted != null) return this.#granted(session, bid, granted);
      void session.drop(bid, 'the cluster did not decide in time');
      const now = granted === null && session.presence.isAlive() ? await reader.get(resource) : lease;
      // The lease is not lost if its epoch is unchanged: another process may have adopted it at the same time.
      if (now?.epoch === lease.epoch) throw undecided();
      return lost(now);
    });
  }

  /** Ends the leases of processes that are gone. */
  async endGone(): Promise<void> {
    await this.#using(({ session }) => session.endGone());
  }

  /** Ends all leases of this store. */
  async close(): Promise<void> {
    this.#isClosed = true;
    this.#cancelIdle?.();
    await this.#opening?.catch(() => undefined); // the calls that wait for the session get the error
    await Promise.all([...this.#sessions].map((session) => session.close()));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Returns null if another attempt is needed. */
  async #attempt(open: Open, acquiring: Acquiring): Promise<Granted | Held | null> {
    const { session } = open;
    const { timers } = this.#network;
    const { resource, holder, untilMs, signal, onBehalf } = acquiring;
    if (session.presence.links.nodes.length === 2 && this.#options.isOwn !== true) throw twoNodes();
    const waits = timers.now() < untilMs;
    // A caller that does not wait writes no bid to the log if the lease is held. Only its first attempt guesses
    // whether the lease is free. Later attempts read a majority.
    const bidsAtOnce = waits || (acquiring.attempts++ === 0 && (await open.reader.seemsFree(resource)));
    const before = bidsAtOnce ? null : await open.reader.get(resource);
    if (before !== null) {
      if (!(await session.endGone()).includes(before.session)) return held(before);
      await pauseOn(timers, pollEveryMs / 2, signal);
      return null;
    }
    if (!session.presence.isAlive()) return null;
    const bid = session.bid({
      kind: 'claim',
      resource,
      holder,
      waits,
      ttlMs: this.#options.ttlMs,
      ...onBehalf,
    });
    await orAfter(timers, decidedWithinMs, bid.placed.promise, signal);
    acquiring.wasInLine ||= bid.isPlaced;
    const isOwn = (): boolean => bid.seen?.session === session.presence.id && bid.seen.ticket === bid.ticket;
    const wait = (ms: number) => orAfter(timers, ms, bid.granted.promise, signal);
    let granted = await wait(bid.isPlaced ? untilMs - timers.now() : 0);
    if (granted === undefined && isOwn()) granted = await wait(decidedWithinMs);
    if (granted != null) return this.#granted(session, bid, granted);
    const { seen } = bid;
    const left = session.drop(bid, 'its holder has stopped waiting');
    if (signal?.aborted === true) return null;
    if (granted === undefined && (seen === null || isOwn())) throw undecided();
    if (granted === null && waits && seen !== null && seen.waiting.length >= waitingMax)
      throw new PgquorumError(
        'overloaded',
        `${waitingMax} holders already wait for the lease of ${resource}`,
      );
    if (granted === null) return null;
    // Wait until the bid is dropped. Otherwise the caller's next attempt could find the lease held by its own old
    // bid.
    await orAfter(timers, decidedWithinMs, left);
    const now = await open.reader.get(resource);
    return now === null ? null : held(now);
  }

  #granted(session: LeaseSession, bid: OwnBid, lease: Lease): Granted {
    bid.ended.signal.addEventListener('abort', () => this.#closeWhenIdle(), { once: true });
    const release = async (): Promise<void> => {
      await orAfter(this.#network.timers, decidedWithinMs, session.drop(bid, 'the lease was released'));
    };
    const isHeld = (): boolean => session.presence.isAlive() && !bid.ended.signal.aborted;
    const remainingMs = (): number => (isHeld() ? session.presence.remainingMs() : 0);
    return {
      kind: 'granted',
      lease: new WriterLease(lease, {
        store: this,
        signal: bid.ended.signal,
        isHeld,
        remainingMs,
        release,
        raise: (ceilingMs) =>
          this.#decided(
            session,
            session.send({ kind: 'raise', resource: lease.resource, epoch: lease.epoch, ceilingMs }),
          ),
        // The holder need not read its lease first, which saves a round trip.
        transfer: (how) =>
          isHeld()
            ? this.#using((open) => this.#transfer(open, lease, how))
            : this.#changing(lease.resource, String(lease.epoch), (open) => this.#transfer(open, lease, how)),
      }),
    };
  }

  async #changing<T>(
    resource: string,
    epoch: string,
    work: (open: Open, lease: Lease) => Promise<T>,
  ): Promise<T | Lost> {
    this.#checkOwn(resource);
    const wanted = parseEpoch(epoch);
    return this.#using(async (open) => {
      const lease = await open.reader.get(resource);
      return lease?.epoch === wanted ? work(open, lease) : lost(lease);
    });
  }

  async #decided(session: LeaseSession, sent: Promise<void>): Promise<void> {
    const isDone = await orAfter(
      this.#network.timers,
      decidedWithinMs,
      sent.then(() => true),
    );
    if (isDone !== true || !session.presence.isAlive()) throw undecided();
  }

  #checkOwn(resource: string): void {
    checkResource(resource, { mayBeOwn: this.#options.isOwn === true });
  }

  async #using<T>(work: (open: Open) => Promise<T>): Promise<T> {
    this.#calls += 1;
    try {
      if (this.#isClosed) throw new PgquorumError('not_ready', 'the lease store is closed');
      if (this.#open?.session.presence.isAlive() === true) return await work(this.#open);
      this.#opening ??= this.#begin().finally(() => (this.#opening = null));
      return await work(await this.#opening);
    } finally {
      this.#calls -= 1;
      this.#closeWhenIdle();
    }
  }

  async #begin(): Promise<Open> {
    const { timers } = this.#network;
    const presence = await Presence.begin(this.#network, this.#options.ttlMs);
    const session = new LeaseSession(presence, timers);
    this.#sessions.add(session);
    void session.closed.finally(() => this.#sessions.delete(session));
    return (this.#open = { session, reader: new LeaseReader(presence.links, timers) });
  }

  /** Closes the session after `idleMs` without calls and bids, so that an unused store keeps no connections. */
  #closeWhenIdle(): void {
    this.#cancelIdle?.();
    const session = this.#open?.session;
    const isIdle = (): boolean => this.#calls === 0 && session?.bids === 0 && !this.#isClosed;
    if (isIdle())
      this.#cancelIdle = this.#network.timers.after(idleMs, () => void (isIdle() && session!.close()));
  }
}

interface Acquiring extends AcquireOptions {
  readonly resource: string;
  readonly holder: string;
  readonly untilMs: number;
  wasInLine: boolean;
  /** The number of attempts that did not wait. */
  attempts: number;
}

interface Holding {
  readonly store: LeaseStore;
  readonly signal: AbortSignal;
  readonly isHeld: () => boolean;
  readonly remainingMs: () => number;
  readonly release: () => Promise<void>;
  readonly raise: (ceilingMs: number) => Promise<void>;
  readonly transfer: (how: Transfer) => Promise<Held | Lost>;
}

/** A lease that this process was granted. */
export class WriterLease implements AsyncDisposable {
  readonly resource: string;
  readonly holder: string;
  /** Higher than the epoch of every earlier holder. A write sends it in its fence. */
  readonly epoch: string;
  readonly since: string;
  readonly #lease: Lease;
  readonly #holding: Holding;

  constructor(lease: Lease, holding: Holding) {
    const { resource, holder, epoch, since } = lease;
    this.#lease = lease;
    this.resource = resource;
    this.holder = holder;
    this.epoch = String(epoch);
    this.since = since;
    this.#holding = holding;
  }

  /** Aborts when the lease is lost or released. Its reason is the error `lease_lost`, which says why. */
  get signal(): AbortSignal {
    return this.#holding.signal;
  }

  /**
   * Whether this process believes that it holds the lease. The cluster is not asked, so the answer may be wrong. A
   * write is safe only if it sends `epoch` in its fence.
   */
  get isHeld(): boolean {
    return this.#holding.isHeld();
  }

  /** How long the lease lasts if this process freezes now. Others can still release it earlier. */
  get remainingMs(): number {
    return this.#holding.remainingMs();
  }

  /** Whether the given lease is still held through this object's bid. False after an adoption or a new grant. */
  keeps({ session, ticket }: Lease): boolean {
    return session === this.#lease.session && ticket === this.#lease.ticket;
  }

  /** Asks a majority of the nodes whether this lease is still held. */
  check(): Promise<Held | Fenced> {
    return this.#holding.store.check(this.resource, this.epoch);
  }

  async transfer(to: string, how?: Omit<Transfer, 'to'>): Promise<Held | Lost> {
    checkHolder(to, 'to');
    const outcome = await this.#holding.transfer({ to, ...how });
    void this.release();
    return outcome;
  }

  /**
   * Raises the ceiling of the writer lease.
   *
   * @internal
   */
  raiseCeiling(ceilingMs: number): Promise<void> {
    return this.#holding.raise(ceilingMs);
  }

  /** Never rejects. If the cluster cannot decide now, the lease ends as soon as the cluster can decide again. */
  release(): Promise<void> {
    return this.#holding.release();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }
}
