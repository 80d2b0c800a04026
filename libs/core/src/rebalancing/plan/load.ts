/** Measures how often shards are read, and finds the shards that get far more requests than the others. Pure. */
import { sum } from '../../model/placement/parts.ts';
import { rounded } from './plan.ts';

/** A read that was counted this long ago has a third of the weight of a new one. */
const memoryMs = 60_000;
const keptMax = 100_000;

interface Counter {
  readonly weight: number;
  readonly atMs: number;
}

/** Old reads count less and less, so the result shows the current rate. */
export class ReadRates {
  readonly #counters = new Map<string, Counter>();

  /** Counts a read. `shard` is null for a read of all shards. Such a read is stored once, for the whole collection. */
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

interface Rates {
  readonly writesPerSecond: number | null;
  readonly readsPerSecond: number;
}

const timesMin = 2;
/** A shard with fewer requests per second is never hot, however idle the other shards are. */
const perSecondMin = 5;

export const requestsOf = ({ writesPerSecond, readsPerSecond }: Rates): number =>
  (writesPerSecond ?? 0) + readsPerSecond;

/** Returns the shards with far more requests than `othersPerSecond`, which is the average of the other shards. */
export function hotShards<S extends Rates>(shards: readonly S[]): (S & { othersPerSecond: number })[] {
  if (shards.length < 2) return [];
  const total = sum(shards, requestsOf);
  return shards.flatMap((shard) => {
    const others = (total - requestsOf(shard)) / (shards.length - 1);
    const isHot = requestsOf(shard) >= Math.max(perSecondMin, timesMin * others);
    return isHot ? [{ ...shard, othersPerSecond: rounded(others) }] : [];
  });
}
