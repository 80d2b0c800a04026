/**
 * Limits how often each caller may call. Each caller has a bucket of credits, which fills at a fixed rate up to the
 * credits of one second, the burst. A call takes one credit. Pure: the caller passes the time.
 */

interface Bucket {
  credits: number;
  atMs: number;
}

/**
 * At most this many callers are remembered. The one that has not called for the longest time is forgotten, and starts
 * again with a full bucket.
 */
const callersMax = 10_000;
/** Allows for rounding errors when a bucket is refilled in many small steps. */
const tolerance = 1e-9;

export class CallRates {
  readonly #perMs: number;
  readonly #burst: number;
  /** In the order of their last calls, the latest at the end. */
  readonly #buckets = new Map<string, Bucket>();

  constructor(perS: number) {
    this.#perMs = perS / 1000;
    this.#burst = perS;
  }

  /** Returns 0 if the caller may go on, else the time in ms until it may. A refused call takes no credit. */
  take(caller: string, nowMs: number): number {
    const { credits, atMs } = this.#buckets.get(caller) ?? { credits: this.#burst, atMs: nowMs };
    const filled = Math.min(this.#burst, credits + Math.max(0, nowMs - atMs) * this.#perMs);
    const mayCall = filled >= 1 - tolerance;
    const left = mayCall ? filled - 1 : filled;
    this.#buckets.delete(caller);
    this.#buckets.set(caller, { credits: left, atMs: nowMs });
    if (this.#buckets.size > callersMax) this.#buckets.delete(this.#buckets.keys().next().value!);
    return mayCall ? 0 : Math.ceil((1 - filled) / this.#perMs);
  }
}
