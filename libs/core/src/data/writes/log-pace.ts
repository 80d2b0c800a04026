/**
 * Decides whether writes beyond ONE wait until the change log has brought them from one node to another, or are sent
 * there directly. The log brings each write anyway, so waiting for it saves most of the work. But it may be slow (a
 * backlog, a broker) or stand still (no replicator runs). Each pair of nodes has its own pace. Pure: the caller passes
 * the time.
 */

/** The weight of the last write in the smoothed times. */
const weight = 1 / 8;
/** When to look first, as a part of the usual time. */
const firstLook = 0.6;
const patience = { times: 3, minMs: 20, maxMs: 1000 };
/** The log is too slow if it takes this many times as long as sending, and a little more. */
const slow = { times: 2, moreMs: 20 };
/** How long writes are sent directly before one of them waits for the log again. Doubled each time. */
const restMs = { first: 1000, max: 16_000 };

export class LogPace {
  /** How long the log takes, and how long sending takes. */
  #logMs = 5;
  #sendMs = 10;
  #arrivedAtMs = -Infinity;
  #restsUntilMs = -Infinity;
  #restMs = restMs.first;

  /** Whether a write should wait for the log. */
  isFast(nowMs: number): boolean {
    return nowMs >= this.#restsUntilMs;
  }

  /** How long the log usually takes. */
  get usualMs(): number {
    return this.#logMs;
  }

  /**
   * When to look for a write after its commit. A write is found by a look, so this must be less than the usual time:
   * otherwise that time could only grow.
   */
  get firstLookMs(): number {
    return this.#logMs * firstLook;
  }

  /** How long a write waits for the log before it is sent directly. */
  get patienceMs(): number {
    const longerMs = Math.max(this.#logMs, this.#sendMs);
    return Math.min(Math.max(patience.times * longerMs, patience.minMs), patience.maxMs);
  }

  /** The log has brought a write. */
  arrived({ atMs, tookMs }: { readonly atMs: number; readonly tookMs: number }): void {
    this.#arrivedAtMs = atMs;
    // After a rest, the earlier times say nothing any more.
    this.#logMs += (tookMs - this.#logMs) * (this.#restMs > restMs.first ? 1 : weight);
    if (this.#logMs > slow.times * this.#sendMs + slow.moreMs) this.#rest(atMs);
    else this.#restMs = restMs.first;
  }

  /** The log has not brought a write in time. If it has brought others meanwhile, only this one is held up. */
  late({ atMs, tookMs }: { readonly atMs: number; readonly tookMs: number }): void {
    if (this.#arrivedAtMs < atMs - tookMs) this.#rest(atMs);
  }

  /** A write was sent directly. */
  sent(tookMs: number): void {
    this.#sendMs += (tookMs - this.#sendMs) * weight;
  }

  #rest(atMs: number): void {
    if (!this.isFast(atMs)) return;
    this.#restsUntilMs = atMs + this.#restMs;
    this.#restMs = Math.min(2 * this.#restMs, restMs.max);
  }
}
