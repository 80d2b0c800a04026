/**
 * Limits how fast each edge (the replication from one node to another) may read. Each edge has its own bucket,
 * and shares another one with all edges into the same node. Pure: the caller passes in the clock.
 */
import type { Limits } from './limits.ts';
import { ByteBucket } from './byte-bucket.ts';

/** A reader of a change log uses a limiter to stay below the bandwidth limit. */
export interface Limiter {
  /** Counts bytes that were read. */
  spend(bytes: number): void;
  /**
   * How long to wait before reading more. The limit may change during the wait, so wait only a part of this time, and
   * then call again.
   */
  waitMs(): number;
  /** How many bytes to request at once, so that the data arrives evenly. Null if there is no limit. */
  readonly askBytesMax: number | null;
}

/** One read asks for as many bytes as the limit allows in this time. */
const askMs = 250;

export class EdgeLimiter implements Limiter {
  readonly #buckets: readonly ByteBucket[];
  readonly #clock: () => number;
  #spent = 0;
  #heldMs = 0;
  #heldUntilMs = 0;

  constructor(buckets: readonly ByteBucket[], clock: () => number) {
    this.#buckets = buckets;
    this.#clock = clock;
  }

  /** Bytes read so far. */
  get spent(): number {
    return this.#spent;
  }

  /** How long the limit has delayed this edge. A wait that is not over yet counts only up to now. */
  get heldMs(): number {
    return this.#heldMs - Math.max(0, this.#heldUntilMs - this.#clock());
  }

  get askBytesMax(): number | null {
    const rates = this.#buckets.flatMap((bucket) => bucket.bytesPerSecond ?? []);
    return rates.length === 0 ? null : (Math.min(...rates) * askMs) / 1000;
  }

  spend(bytes: number): void {
    const nowMs = this.#clock();
    this.#spent += bytes;
    for (const bucket of this.#buckets) bucket.spend(bytes, nowMs);
  }

  waitMs(): number {
    const nowMs = this.#clock();
    const waitMs = Math.max(0, ...this.#buckets.map((bucket) => bucket.waitMs(nowMs)));
    const untilMs = nowMs + waitMs;
    // The added amount may be negative: if the limit was raised, the wait ends sooner than the last call assumed.
    this.#heldMs += untilMs - Math.max(nowMs, this.#heldUntilMs);
    this.#heldUntilMs = untilMs;
    return waitMs;
  }
}

export interface NamedLimiter {
  readonly origin: number;
  readonly target: number;
  readonly limiter: EdgeLimiter;
}

export class Limiters {
  readonly #clock: () => number;
  #limits: Limits;
  readonly #edges = new Map<string, NamedLimiter & { readonly own: ByteBucket }>();
  readonly #targets = new Map<number, ByteBucket>();

  constructor(limits: Limits, clock: () => number) {
    this.#limits = limits;
    this.#clock = clock;
  }

  get all(): readonly NamedLimiter[] {
    return [...this.#edges.values()];
  }

  get limits(): Limits {
    return this.#limits;
  }

  of(origin: number, target: number): EdgeLimiter {
    const key = `${origin} ${target}`;
    const found = this.#edges.get(key);
    if (found !== undefined) return found.limiter;
    const own = new ByteBucket(this.#limits.bytesPerSecond, this.#clock());
    const limiter = new EdgeLimiter([own, this.#totalOf(target)], this.#clock);
    this.#edges.set(key, { origin, target, limiter, own });
    return limiter;
  }

  limit(limits: Limits): void {
    this.#limits = limits;
    for (const { own } of this.#edges.values()) own.limit(limits.bytesPerSecond, this.#clock());
    for (const total of this.#targets.values()) total.limit(limits.totalBytesPerSecond, this.#clock());
  }

  #totalOf(target: number): ByteBucket {
    const found =
      this.#targets.get(target) ?? new ByteBucket(this.#limits.totalBytesPerSecond, this.#clock());
    this.#targets.set(target, found);
    return found;
  }
}
