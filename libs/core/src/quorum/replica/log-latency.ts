/**
 * Decides whether writes at a consistency level above ONE wait until the change log has brought them from one node to
 * another, or are sent there directly. The log brings each write anyway, so waiting for it saves most of the work. But
 * it may be slow (a backlog, a broker) or stand still (no replicator runs). Each pair of nodes has its own latency.
 * Pure: the caller passes the time.
 */

/** The weight of the last write in the smoothed times. */
const weight = 1 / 8;
const patience = { times: 3, minMs: 50, maxMs: 1000, roundTrips: 2 };
/** The log is too slow if its lag exceeds `times` the time for sending directly, plus `moreMs`. */
const slow = { times: 2, moreMs: 20 };
/** Sending takes at least this many round trips. */
const sendRoundTrips = 2;
/** How long writes bypass the log before one of them tries it again. The time doubles after each failure. */
const bypassMs = { first: 1000, max: 16_000 };

export class LogLatency {
  readonly #roundTripMs: () => number;
  /**
   * The smoothed time until a write arrives through the change log, without the round trip of the query that checks it.
   */
  #lagMs = 5;
  /** The smoothed time for sending a write directly. */
  #sendMs = 10;
  #arrivedAtMs = -Infinity;
  #bypassedUntilMs = -Infinity;
  #bypassMs = bypassMs.first;

  /** `roundTripMs` returns the round trip from this process to the node that receives the writes. */
  constructor(roundTripMs: () => number) {
    this.#roundTripMs = roundTripMs;
  }

  /** Whether a write should wait for the log. */
  isFast(nowMs: number): boolean {
    return nowMs >= this.#bypassedUntilMs;
  }

  /** How long it usually takes until the receiving node confirms that a write has arrived. */
  get usualMs(): number {
    return this.#roundTripMs() + this.#lagMs;
  }

  /**
   * How long the query for a write's arrival waits on the receiving node. The limit includes round trips, because a
   * large write may need more of them than the query.
   */
  get patienceMs(): number {
    const { times, minMs, maxMs, roundTrips } = patience;
    const workMs = Math.min(Math.max(times * this.#lagMs, times * this.#sendMs, minMs), maxMs);
    return workMs + roundTrips * this.#roundTripMs();
  }

  /** Records that a write has arrived by the log. */
  arrived({ atMs, tookMs }: { readonly atMs: number; readonly tookMs: number }): void {
    const roundTripMs = this.#roundTripMs();
    this.#arrivedAtMs = atMs;
    // After the log was bypassed, the earlier times are out of date, and the new time replaces them.
    const share = this.#bypassMs > bypassMs.first ? 1 : weight;
    this.#lagMs += (Math.max(0, tookMs - roundTripMs) - this.#lagMs) * share;
    const sendMs = Math.max(this.#sendMs, sendRoundTrips * roundTripMs);
    if (this.#lagMs > slow.times * sendMs + slow.moreMs) this.#bypass(atMs);
    else this.#bypassMs = bypassMs.first;
  }

  /** Records that a write did not arrive in time. If others have arrived meanwhile, the log itself is not slow. */
  timedOut({ atMs, tookMs }: { readonly atMs: number; readonly tookMs: number }): void {
    if (this.#arrivedAtMs < atMs - tookMs) this.#bypass(atMs);
  }

  /** A write was sent directly. */
  sent(tookMs: number): void {
    this.#sendMs += (tookMs - this.#sendMs) * weight;
  }

  #bypass(atMs: number): void {
    if (!this.isFast(atMs)) return;
    this.#bypassedUntilMs = atMs + this.#bypassMs;
    this.#bypassMs = Math.min(2 * this.#bypassMs, bypassMs.max);
  }
}
