/**
 * Proves to the nodes that a process is alive: the process holds one advisory lock on each node. Pure.
 *
 * A database frees the lock when the link (the connection) ends, and ends a link that was not used for the TTL. So the
 * lock is safe until one TTL after the last query that the node has answered. The process measures that time on its own
 * clock, and gives up a little earlier. When most of its locks may be free, other processes may declare it gone
 * (gone.ts). Its lease session has then ended permanently.
 */
import { PgquorumError } from '../platform/errors/error.ts';
import { Links } from './links.ts';
import { orAfter, type LeaseNetwork, type LeaseTimers, type LeaseQuery, type Report } from './port.ts';
import { readMajority } from './reader.ts';

/**
 * The process trusts its locks for this fraction of the TTL. The rest allows for clock drift, and gives the holder time
 * to stop.
 */
const trustedShare = 0.9;
/**
 * A TTL must be at least this many round trips long: the links are used four times in each TTL, and an answer may take
 * twice as long as usual.
 */
const roundTripsPerTtl = 8;
const measurements = 3;
/** The upper limit for `distanceMs`. A longer round trip means that the node is slow, not that it is far. */
const distanceMsMax = 1000;

/** The last report of a node. */
interface Heard extends Pick<Report, 'index' | 'leader'> {
  readonly askedAtMs: number;
  readonly roundTripMs: number;
  /** The shorter one of the last two round trips, so that one stall changes nothing. */
  readonly distanceMs: number;
}

export class Presence {
  readonly id: string;
  readonly ttlMs: number;
  readonly links: Links;
  /** Has only the nodes whose link is open. */
  readonly heard = new Map<string, Heard>();
  readonly #timers: LeaseTimers;
  readonly #over = new AbortController();
  #cancelTimer: (() => void) | undefined;
  #hasBegun = false;

  private constructor(network: LeaseNetwork, ttlMs: number) {
    this.id = network.newSession();
    this.ttlMs = ttlMs;
    this.#timers = network.timers;
    this.links = new Links(network, {
      prepare: (link) => link.hold(this.id, ttlMs),
      onReport: (name, { index, leader }, askedAtMs) => {
        // A late answer does not revive a session that has already expired.
        if (!this.isAlive()) return;
        const roundTripMs = this.#timers.now() - askedAtMs;
        const distanceMs = Math.min(
          roundTripMs,
          this.heard.get(name)?.roundTripMs ?? Infinity,
          distanceMsMax,
        );
        this.heard.set(name, { index, leader, askedAtMs, roundTripMs, distanceMs });
      },
      onLost: (name) => {
        this.heard.delete(name);
        this.#watch();
      },
    });
  }

  /** Resolves when the process holds its lock on a majority of the nodes. */
  static async begin(network: LeaseNetwork, ttlMs: number): Promise<Presence> {
    const presence = new Presence(network, ttlMs);
    try {
      await presence.#measure();
    } catch (cause) {
      await presence.links.close();
      throw cause;
    }
    presence.#hasBegun = true;
    presence.#watch();
    return presence;
  }

  /** Aborts when the session ends. Its reason is an error that says why. */
  get over(): AbortSignal {
    return this.#over.signal;
  }

  /** The round trip to the farthest node that answers. */
  get farthestMs(): number {
    return Math.max(0, ...[...this.heard.values()].map(({ distanceMs }) => distanceMs));
  }

  /**
   * Reads the clock instead of waiting for a timer, so the result is correct even right after the process was frozen.
   */
  isAlive(): boolean {
    if (this.#hasBegun && !this.over.aborted && this.#safeUntilMs() <= this.#timers.now())
      this.end(`the connections to most nodes were lost, or were not used for ${this.ttlMs} ms`);
    return !this.over.aborted;
  }

  /** How long the session stays alive if no node answers any more. */
  remainingMs(): number {
    return this.isAlive() ? Math.max(0, this.#safeUntilMs() - this.#timers.now()) : 0;
  }

  /**
   * The owner must call this at least four times in each TTL. If the answers take longer than a quarter of the TTL,
   * this method asks again to keep the locks. It still waits for the earlier answers, because they may say that a lease
   * has ended.
   */
  async read(query: LeaseQuery): Promise<Map<string, Report>> {
    const isEnough = (received: ReadonlyMap<string, Report>): boolean =>
      this.links.isMajority((name) => received.has(name));
    const reads: Promise<Map<string, Report>>[] = [];
    while (!this.over.aborted) {
      reads.push(this.links.read(query, { withinMs: this.ttlMs, isEnough }));
      const reports = await orAfter(this.#timers, this.ttlMs / 4, Promise.race(reads), this.over);
      this.#watch();
      if (reports !== undefined) return reports;
    }
    return new Map();
  }

  end(why: string): void {
    this.#cancelTimer?.();
    this.#over.abort(new PgquorumError('lease_lost', why));
  }

  /** Until this time the session holds at least half of its locks, so nobody can find a majority of them free. */
  #safeUntilMs(): number {
    const asked = this.links.voters.map(({ name }) => this.heard.get(name)?.askedAtMs ?? -Infinity);
    const half = Math.ceil(asked.length / 2);
    return asked.toSorted((a, b) => (a > b ? -1 : 1))[half - 1]! + trustedShare * this.ttlMs;
  }

  #watch(): void {
    this.#cancelTimer?.();
    if (!this.#hasBegun || !this.isAlive()) return;
    this.#cancelTimer = this.#timers.after(this.#safeUntilMs() - this.#timers.now(), () => this.#watch());
  }

  /** Throws `lease_ttl_too_short` if the majority answers too slowly each time. */
  async #measure(): Promise<void> {
    let fastestMs = Infinity;
    for (let times = 0; times < measurements; times += 1) {
      await readMajority(this.links, this.#timers, { resources: [] });
      const { voters } = this.links;
      const trips = voters
        .flatMap(({ name }) => this.heard.get(name)?.roundTripMs ?? [])
        .toSorted((a, b) => a - b);
      fastestMs = Math.min(fastestMs, trips[voters.length >> 1] ?? Infinity);
      if (fastestMs * roundTripsPerTtl <= this.ttlMs) return;
    }
    if (fastestMs === Infinity) throw this.links.tooFew(new Map());
    throw new PgquorumError(
      'lease_ttl_too_short',
      `a majority of the nodes needs ${Math.ceil(fastestMs)} ms to answer, so a TTL of ${this.ttlMs} ms would end ` +
        `leases by accident: use at least ${Math.ceil(fastestMs * roundTripsPerTtl)} ms`,
    );
  }
}
