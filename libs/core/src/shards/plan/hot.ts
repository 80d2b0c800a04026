/** Finds the shards of a collection that get far more requests than the others. Pure. */
import { rounded } from './plan.ts';
import { sum } from './shares.ts';

interface Rates {
  readonly writesPerSecond: number | null;
  readonly readsPerSecond: number;
}

const timesMin = 2;
/** A shard with fewer requests is no burden, however idle the others are. */
const perSecondMin = 5;

export const requestsOf = ({ writesPerSecond, readsPerSecond }: Rates): number =>
  (writesPerSecond ?? 0) + readsPerSecond;

/** `othersPerSecond` is the average of the other shards. */
export function hotShards<S extends Rates>(shards: readonly S[]): (S & { othersPerSecond: number })[] {
  if (shards.length < 2) return [];
  const total = sum(shards, requestsOf);
  return shards.flatMap((shard) => {
    const others = (total - requestsOf(shard)) / (shards.length - 1);
    const isHot = requestsOf(shard) >= Math.max(perSecondMin, timesMin * others);
    return isHot ? [{ ...shard, othersPerSecond: rounded(others) }] : [];
  });
}
