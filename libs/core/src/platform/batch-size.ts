/**
 * The number of keys in the next batch of bulk work. Large batches are cheap for each key, but their locks make users
 * wait. So a batch grows while it is fast, and shrinks if it takes too long or fails.
 */
import { monotonicMs } from './runtime.ts';

export interface BatchLimits {
  readonly first: number;
  readonly max: number;
  /** How long a batch should take. A slow batch does not shrink below `first`. */
  readonly aimMs: number;
}

const growthMax = 3;

export class BatchSize {
  readonly #limits: BatchLimits;
  #keys: number;

  constructor(limits: BatchLimits) {
    this.#limits = limits;
    this.#keys = Math.min(limits.first, limits.max);
  }

  get keys(): number {
    return this.#keys;
  }

  /**
   * Runs a batch, and chooses the next size by how long the batch took. Pass `keys` if the batch has fewer keys than
   * the current size.
   */
  async run<T>(batch: (keys: number) => Promise<T>, keys = this.#keys): Promise<T> {
    const { first, max, aimMs } = this.#limits;
    const beganMs = monotonicMs();
    const done = await batch(keys);
    const fitting = Math.max(first, Math.floor((keys * aimMs) / Math.max(1, monotonicMs() - beganMs)));
    this.#keys = Math.min(max, Math.max(this.#keys, keys * growthMax), fitting);
    return done;
  }

  /** Call this after a failure. Returns false if the batch had only one key already. */
  shrink(): boolean {
    const before = this.#keys;
    this.#keys = Math.max(1, before >> 3);
    return before > 1;
  }
}
