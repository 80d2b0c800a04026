/**
 * The lease session of one process: its bids (requests for leases), and the commands that it sends to the Raft log.
 * Pure.
 *
 * One loop does everything. Each round asks all nodes, which also keeps the session's advisory locks alive
 * (presence.ts). Steps that are queued while a command is undecided go together in the next command. While nothing
 * happens, a round reads one row, however many leases the session holds or waits for: that row shows whether another
 * session has changed one of them.
 *
 * A round waits for a majority. If the nodes are far away, rounds alone would notice a decision up to a round trip
 * late. So while a command is undecided, each node is also asked between the rounds.
 *
 * Invariant: a bid is granted only when a majority of the nodes has the lease (reader.ts says why).
 */
import { isDeepStrictEqual } from 'node:util';
import { backoffMs } from '../platform/backoff.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { goneSessions } from './gone.ts';
import { newestReport } from './links.ts';
import { orAfter, pauseOn, type LeaseTimers, type Report } from './port.ts';
import type { Presence } from './presence.ts';
import type { Lease, LeaseCommand, LeaseStep, SessionState } from '../topology/index.ts';

type Bidding = Extract<LeaseStep, { kind: 'claim' | 'adopt' }>;
type WithoutTicket<S> = S extends unknown ? Omit<S, 'ticket'> : never;

/** A bid as its own session knows it. */
export class OwnBid {
  readonly resource: string;
  readonly ticket: number;
  /** Resolves when the bid is in the Raft log. */
  readonly placed = Promise.withResolvers<void>();
  /** Null if the bid has ended before it was granted. */
  readonly granted = Promise.withResolvers<Lease | null>();
  readonly ended = new AbortController();
  isPlaced = false;
  /** The lease of the resource when it was last read, whoever held it. */
  seen: Lease | null = null;

  constructor(resource: string, ticket: number) {
    this.resource = resource;
    this.ticket = ticket;
  }
}

interface Queued {
  readonly step: LeaseStep;
  readonly bid?: OwnBid;
  readonly stored?: () => void;
}

/** A callback that waits until the nodes have applied the log up to `index`. */
interface Storing {
  readonly index: number;
  readonly done: () => void;
  /** Until this time, a grant waits for all nodes to store the lease. Afterwards a majority is enough. */
  readonly allUntilMs: number;
}

const stepsMax = 1000;
const fewSteps = 32;
const bidsMax = 20_000;
/** If a command is not decided within this time plus `roundTripsToDecide` round trips, the next node is asked. */
const askNextMs = 400;
const roundTripsToDecide = 3;
/** The reads between the rounds: how many in a round trip, how many at most, and the shortest interval. */
const between = { perRoundTrip: 10, max: 50, everyMsMin: 8 };
/** If the round trip is shorter than this, the rounds are frequent enough, and no reads are sent between them. */
const farMs = 30;
const pollBackoff = { firstMs: 3, maxMs: 100, growth: 1.3 };
/** How often a session that waits for a lease checks whether its holder is gone. */
const judgeEveryMs = 200;
/**
 * How long a new holder waits for all nodes to store its lease. A node checks the epoch of a write against its
 * own copy of the leases, so a lagging node would not recognize the epoch of the new holder.
 */
const allWithinMs = 300;
/** Round trips that are added to `allWithinMs`: the decision must reach the farthest node, which must then answer. */
const roundTripsToAll = 2;
const goodbyeWithinMs = 1000;

export class LeaseSession {
  readonly presence: Presence;
  /** Resolves when the session has ended and its connections are closed. */
  readonly closed: Promise<void>;
  readonly #timers: LeaseTimers;
  readonly #bids = new Map<number, OwnBid>();
  /** The bids that are in the log, and still wait for their lease. */
  readonly #waiting = new Set<OwnBid>();
  readonly #queue: Queued[] = [];
  #sent: {
    readonly command: LeaseCommand;
    readonly batch: readonly Queued[];
    asked: number;
    askAtMs: number;
    /** Whether rounds read the leases of this command. For a large command they are read only after it is decided. */
    isRead: boolean;
  } | null = null;
  #storing: Storing[] = [];
  /**
   * Node -> a log index that the node did not reach in time. New holders do not wait for the node until it reaches that
   * index.
   */
  readonly #late = new Map<string, number>();
  #state: SessionState | null = null;
  /** True if another session has changed a bid of this one. The next round reads all bids to find out which. */
  #isTouched = false;
  #index = 0;
  #tickets = 0;
  #commands = 0;
  #pauses = 0;
  #wake = new AbortController();
  #judging: Promise<readonly string[]> | null = null;
  #judgedAtMs = -Infinity;
  #endings = 0;
  #lastEnding: LeaseCommand | null = null;
  /** Node -> how many reads from between the rounds wait for its answer. */
  readonly #unanswered = new Map<string, number>();

  constructor(presence: Presence, timers: LeaseTimers) {
    this.presence = presence;
    this.#timers = timers;
    presence.over.addEventListener('abort', () => this.#endAll(), { once: true });
    this.closed = this.#run();
  }

  get bids(): number {
    return this.#bids.size;
  }

  /** Throws `lease_lost` if the session is over. */
  bid(step: WithoutTicket<Bidding>): OwnBid {
    this.presence.over.throwIfAborted();
    if (this.#bids.size >= bidsMax)
      throw new PgquorumError('overloaded', `this process holds or waits for ${bidsMax} leases`);
    const bid = new OwnBid(step.resource, (this.#tickets += 1));
    this.#bids.set(bid.ticket, bid);
    this.#enqueue({ step: { ...step, ticket: bid.ticket }, bid });
    return bid;
  }

  /**
   * Ends a bid at once. Resolves when a majority of the nodes has stored the end of the bid, or the session is
   * over.
   */
  async drop(bid: OwnBid, why: string): Promise<void> {
    if (bid.ended.signal.aborted) return;
    this.#end(bid, new PgquorumError('lease_lost', why));
    const unsent = this.#queue.findIndex((queued) => queued.bid === bid);
    if (unsent >= 0) this.#queue.splice(unsent, 1);
    else await this.send({ kind: 'drop', resource: bid.resource, ticket: bid.ticket });
  }

  /** Resolves when a majority of the nodes has the step, or the session is over. */
  async send(step: Exclude<LeaseStep, Bidding>): Promise<void> {
    const stored = new Promise<void>((resolve) => this.#enqueue({ step, stored: resolve }));
    await orAfter(this.#timers, Infinity, stored, this.presence.over);
  }

  /** Proposes the end of all sessions that are gone, and returns their ids. Concurrent callers share one check. */
  endGone(): Promise<readonly string[]> {
    this.#judging ??= this.#judge().finally(() => (this.#judging = null));
    return this.#judging;
  }

  close(): Promise<void> {
    this.presence.end('the lease store was closed');
    return this.closed;
  }

  async #judge(): Promise<readonly string[]> {
    this.#judgedAtMs = this.#timers.now();
    const sessions = await goneSessions(this.presence.links, this.presence.id);
    if (sessions.length === 0) {
      this.#endings = 0;
      this.#lastEnding = null;
    } else {
      // Repeat the very same command, with its time, so that the leader appends it only once.
      const last = this.#lastEnding;
      const next = this.#ending(sessions);
      this.#lastEnding = last !== null && isDeepStrictEqual(last, { ...next, at: last.at }) ? last : next;
      void this.#propose(this.#lastEnding, this.#endings++);
      this.#hurry();
    }
    return sessions.map(({ id }) => id);
  }

  #ending(sessions: readonly SessionState[]): LeaseCommand {
    return {
      kind: 'end-sessions',
      at: this.#timers.date(),
      sessions: sessions.map(({ id, opened }) => ({ id, opened })),
    };
  }

  #enqueue(queued: Queued): void {
    this.#queue.push(queued);
    if (this.#sent !== null) return;
    // Send the command without waiting for the current round to end. The microtask lets steps of the same moment share
    // one command.
    void Promise.resolve().then(() => this.presence.isAlive() && this.#sendNext());
    this.#hurry();
  }

  #hurry(): void {
    this.#pauses = 0;
    this.#wake.abort();
  }

  async #run(): Promise<void> {
    const { presence } = this;
    try {
      while (presence.isAlive()) {
        this.#wake = new AbortController();
        const beganMs = this.#timers.now();
        this.#sendNext();
        if (this.#waiting.size > 0 && beganMs >= this.#judgedAtMs + judgeEveryMs) void this.endGone();
        await this.#poll();
        this.#resolveStored();
        if (this.#sent === null && this.#queue.length > 0) continue;
        const isBusy =
          this.#sent !== null || this.#isTouched || this.#storing.length + this.#waiting.size > 0;
        const beatMs = beganMs + presence.ttlMs / 4 - this.#timers.now();
        const pollMs = isBusy ? backoffMs(pollBackoff, this.#pauses) : Infinity;
        await pauseOn(this.#timers, Math.min(beatMs, pollMs), this.#wake.signal);
        this.#pauses += 1;
      }
      // Propose the end of this session. That only saves time: the other sessions would notice the end a moment later.
      if (this.#state !== null)
        await orAfter(this.#timers, goodbyeWithinMs, this.#propose(this.#ending([this.#state]), 0));
    } finally {
      presence.end('the session has failed');
      await presence.links.close();
    }
  }

  #sendNext(): void {
    if (this.#sent === null && this.#queue.length > 0) {
      const batch = this.#queue.splice(0, stepsMax);
      const command: LeaseCommand = {
        kind: 'lease-steps',
        at: this.#timers.date(),
        session: this.presence.id,
        number: (this.#commands += 1),
        steps: batch.map(({ step }) => step),
      };
      this.#sent = { command, batch, asked: 0, askAtMs: 0, isRead: batch.length <= fewSteps };
      this.#pauses = 0;
      if (this.#sent.isRead) void this.#askBetween(batch);
    }
    if (this.#sent === null || this.#timers.now() < this.#sent.askAtMs) return;
    this.#sent.askAtMs = this.#timers.now() + askNextMs + roundTripsToDecide * this.presence.farthestMs;
    void this.#propose(this.#sent.command, this.#sent.asked++);
  }

  /** The first attempt goes to the leader, and further ones to each node in turn. */
  async #propose(command: LeaseCommand, attempt: number): Promise<void> {
    const { links, heard } = this.presence;
    const votes = (member: number): number =>
      [...heard.values()].filter(({ leader }) => leader === member).length;
    const order = links.nodes
      .filter(({ name }) => heard.has(name))
      .toSorted((a, b) => votes(b.member) - votes(a.member));
    if (order.length > 0)
      await links.on(order[attempt % order.length]!.name, (link) => link.propose(command));
  }

  async #poll(): Promise<void> {
    const readsAll = this.#isTouched;
    const bids = readsAll ? [...this.#bids.values()] : [];
    const steps = this.#sent?.isRead === true ? this.#sent.batch.map(({ step }) => step) : [];
    const resources = new Set([...bids, ...steps].map((bidOrStep) => bidOrStep.resource));
    const reports = await this.presence.read({ resources: [...resources], session: this.presence.id });
    if (reports.size === 0 || !this.presence.isAlive()) return;
    this.#take(newestReport(reports), resources, readsAll);
  }

  /** Asks each node about the last command, until its steps are decided and stored, or the next one is sent. */
  async #askBetween(batch: readonly Queued[]): Promise<void> {
    const { presence } = this;
    if (presence.farthestMs < farMs) return;
    const everyMs = Math.max(between.everyMsMin, presence.farthestMs / between.perRoundTrip);
    const command = this.#commands;
    const isLast = (): boolean => this.#commands === command && presence.isAlive();
    const resources = new Set(batch.map(({ step }) => step.resource));
    const query = { resources: [...resources], session: presence.id };
    const ask = async (name: string): Promise<void> => {
      const count = (more: number): unknown =>
        this.#unanswered.set(name, (this.#unanswered.get(name) ?? 0) + more);
      // Limit the unanswered reads of a node that hangs, so that they do not crowd out the reads of the regular rounds.
      if ((this.#unanswered.get(name) ?? 0) > between.perRoundTrip) return;
      count(1);
      const patience = { withinMs: Infinity, isEnough: () => false, only: [name] };
      const report = (await presence.links.read(query, patience)).get(name);
      count(-1);
      if (report === undefined || !isLast()) return;
      this.#take(report, resources, false);
      this.#resolveStored();
    };
    for (let left = between.max; left > 0; left -= 1) {
      await pauseOn(this.#timers, everyMs, presence.over);
      if (!isLast() || (this.#sent === null && this.#storing.length === 0)) return;
      for (const name of presence.heard.keys()) void ask(name);
    }
  }

  /** Processes a report that has the leases of `resources`. `hasAll`: `resources` covers all bids of this session. */
  #take(report: Report, resources: ReadonlySet<string>, hasAll: boolean): void {
    if (report.index < this.#index) return;
    this.#index = report.index;
    const { session } = report;
    if (this.#state !== null && session?.opened !== this.#state.opened)
      return this.presence.end('the other processes have found the connections of this one closed');
    if (session === null) return;
    this.#isTouched = !hasAll && (this.#isTouched || session.touched !== (this.#state?.touched ?? 0));
    if (this.#isTouched) this.#hurry();
    this.#state = session;
    if (this.#sent !== null && session.last === this.#commands) {
      // The read may have been sent before the command, and then lacks the leases of the command.
      if (this.#sent.batch.every(({ step }) => resources.has(step.resource)))
        this.#noteDecided(this.#sent.batch);
      else {
        this.#sent.isRead = true;
        this.#hurry();
      }
    }
    this.#follow(report, resources);
  }

  #noteDecided(batch: readonly Queued[]): void {
    this.#sent = null;
    for (const { bid, stored } of batch) {
      if (stored !== undefined) this.#storing.push({ index: this.#index, done: stored, allUntilMs: 0 });
      if (bid === undefined || bid.ended.signal.aborted) continue;
      bid.isPlaced = true;
      bid.placed.resolve();
      this.#waiting.add(bid);
    }
  }

  /** Grants or ends this session's bids for these resources, according to the leases in the report. */
  #follow(report: Report, resources: ReadonlySet<string>): void {
    if (resources.size === 0) return;
    const leases = new Map(report.leases.map((lease) => [lease.resource, lease]));
    for (const bid of this.#bids.values()) {
      if (!bid.isPlaced || !resources.has(bid.resource)) continue;
      const lease = (bid.seen = leases.get(bid.resource) ?? null);
      const isOwn = ({ session, ticket }: Pick<Lease, 'session' | 'ticket'>): boolean =>
        session === this.presence.id && ticket === bid.ticket;
      if (lease !== null && isOwn(lease)) {
        if (!this.#waiting.delete(bid)) continue;
        const done = (): void => bid.granted.resolve(lease);
        const allUntilMs = this.#timers.now() + allWithinMs + roundTripsToAll * this.presence.farthestMs;
        this.#storing.push({ index: this.#index, done, allUntilMs });
        this.#pauses = 0;
      } else if (lease?.waiting.some(isOwn) !== true)
        this.#end(
          bid,
          new PgquorumError('lease_lost', `the lease of ${bid.resource} was released or handed over`),
        );
    }
  }

  #resolveStored(): void {
    if (!this.presence.isAlive()) return;
    const { links, heard } = this.presence;
    this.#storing = this.#storing.filter(({ index, done, allUntilMs }) => {
      if (!links.isMajority((name) => (heard.get(name)?.index ?? 0) >= index)) return true;
      const behind = [...heard].filter(
        ([name, has]) => has.index < index && has.index >= (this.#late.get(name) ?? 0),
      );
      if (behind.length > 0 && this.#timers.now() < allUntilMs) return true;
      if (allUntilMs > 0) for (const [name] of behind) this.#late.set(name, index);
      done();
      return false;
    });
  }

  #end(bid: OwnBid, reason: unknown): void {
    this.#bids.delete(bid.ticket);
    this.#waiting.delete(bid);
    bid.placed.resolve();
    bid.granted.resolve(null);
    bid.ended.abort(reason);
  }

  #endAll(): void {
    for (const bid of this.#bids.values()) this.#end(bid, this.presence.over.reason);
    this.#wake.abort();
  }
}
