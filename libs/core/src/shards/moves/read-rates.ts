/** Counts how often each shard is read. Old reads count less and less, so the result shows the current rate. Pure. */

/** A read that was counted this long ago has a third of the weight of a new one. */
const memoryMs = 60_000;
const keptMax = 100_000;

interface Counter {
  readonly weight: number;
  readonly atMs: number;
}

export class ReadRates {
  readonly #counters = new Map<string, Counter>();

  /** `shard` is null for reads of all shards of the collection. They are counted only once, for the collection. */
  note(collection: string, shard: number | null, nowMs: number): void {
    const key = keyOf(collection, shard);
    const weight = this.#weight(key, nowMs) + 1;
    if (this.#counters.size >= keptMax && !this.#counters.has(key)) this.#counters.clear();
    this.#counters.set(key, { weight, atMs: nowMs });
  }

  perSecond(collection: string, shard: number, nowMs: number): number {
    const weight =
      this.#weight(keyOf(collection, shard), nowMs) + this.#weight(keyOf(collection, null), nowMs);
    return (weight * 1000) / memoryMs;
  }

  #weight(key: string, nowMs: number): number {
    const counter = this.#counters.get(key);
    return counter === undefined ? 0 : counter.weight * Math.exp((counter.atMs - nowMs) / memoryMs);
  }
}

const keyOf = (collection: string, shard: number | null): string => `${collection}/${shard ?? ''}`;
