/**
 * Decides whether writes beyond ONE wait until the change log has brought them from one node to another, or are sent
 * there directly. The log brings each write anyway, so waiting for it saves most of the work. But it may be slow (a
 * backlog, a broker) or stand still (no replicator runs). Each pair of nodes has its own pace. Pure: the caller passes
 * the time.
 */

/** The weight of the last write in the smoothed times. */
const weight = 1 / 8;
/** The delay before the first poll, as a fraction of the usual time. */
const firstPoll = 0.6;
const timeout = { times: 3, minMs: 20, maxMs: 1000 };
/** The log is too slow if it takes this many times as long as sending, and a little more. */
const slow = { times: 2, moreMs: 20 };
/** How long writes bypass the log before one of them tries it again. The time doubles after each failure. */
const bypassMs = { first: 1000, max: 16_000 };

export class LogPace {
  /** The smoothed times for a write to arrive by the log, and to be sent directly. */
  #logMs = 5;
  #sendMs = 10;
  #arrivedAtMs = -Infinity;
  #bypassedUntilMs = -Infinity;
  #bypassMs = bypassMs.first;

  /** Whether a write should wait for the log. */
  isFast(nowMs: number): boolean {
    return nowMs >= this.#bypassedUntilMs;
  }

  /** How long the log usually takes. */
  get usualMs(): number {
    return this.#logMs;
  }

  /**
   * The delay between a commit and the first poll. Only a poll finds a write, so this must be less than the usual time:
   * otherwise that time could only grow.
   */
  get firstPollMs(): number {
    return this.#logMs * firstPoll;
  }

  /** How long a write waits for the log before it is sent directly. */
  get timeoutMs(): number {
    const longerMs = Math.max(this.#logMs, this.#sendMs);
    return Math.min(Math.max(timeout.times * longerMs, timeout.minMs), timeout.maxMs);
  }

  /** Records that a write has arrived by the log. */
  arrived({ atMs, tookMs }: { readonly atMs: number; readonly tookMs: number }): void {
    this.#arrivedAtMs = atMs;
    // After a bypass, the earlier times are out of date.
    this.#logMs += (tookMs - this.#logMs) * (this.#bypassMs > bypassMs.first ? 1 : weight);
    if (this.#logMs > slow.times * this.#sendMs + slow.moreMs) this.#bypass(atMs);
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
