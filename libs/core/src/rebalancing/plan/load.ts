/**
 * Measures how often shards are read, finds the shards that get far more requests than the others, and decides whether
 * moving them is worth it. Pure.
 */
import { sum } from '../../model/placement/parts.ts';
import { rounded, type PlannedNode, type RebalancePlan } from './plan.ts';

/** A read that was counted this long ago has a third of the weight of a new one. */
const memoryMs = 60_000;
const keptMax = 100_000;

/** The reads per second through one gateway, by `keyOf`. */
export type ReadReport = Readonly<Record<string, number>>;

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

  /** Leaves out rates that round to zero, so that a report is empty when the gateway is idle. */
  report(nowMs: number): ReadReport {
    const rates = this.#counters
      .keys()
      .map((key) => [key, rounded((this.#weight(key, nowMs) * 1000) / memoryMs)] as const);
    return Object.fromEntries(rates.filter(([, perSecond]) => perSecond > 0));
  }

  #weight(key: string, nowMs: number): number {
    const counter = this.#counters.get(key);
    return counter === undefined ? 0 : counter.weight * Math.exp((counter.atMs - nowMs) / memoryMs);
  }
}

const keyOf = (collection: string, shard: number | null): string => `${collection}/${shard ?? ''}`;

/** The reads per second of a shard through all gateways. */
export const readsIn = (reports: readonly ReadReport[], collection: string, shard: number): number =>
  sum(reports, (report) => (report[keyOf(collection, shard)] ?? 0) + (report[keyOf(collection, null)] ?? 0));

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

/** An automatic rebalance by load must lower the highest load of any node by this fraction. */
const reliefMin = 0.2;

/**
 * Returns the busiest node for its weight, if the plan lowers the highest load enough to start by itself. Otherwise
 * null.
 *
 * Each such plan lowers the highest load by far more than the rates vary. So under a steady load the moves come to an
 * end. In particular, a shard that is hot by itself is not passed on: the next node would be just as busy.
 */
export function relievedBy({ nodes, steps }: RebalancePlan): PlannedNode | null {
  // The other replicas answer for a node that is not up, so the loads in such a plan are not the real ones.
  if (steps.length === 0 || nodes.some(({ state, before }) => state !== 'up' && before.shards > 0))
    return null;
  const busiest = nodes.reduce((a, b) => (b.before.load / b.weight > a.before.load / a.weight ? b : a));
  const limit = ((1 - reliefMin) * busiest.before.load) / busiest.weight;
  const isNoticeable = busiest.before.load - busiest.after.load >= perSecondMin;
  return isNoticeable && nodes.every(({ after, weight }) => after.load / weight <= limit) ? busiest : null;
}
