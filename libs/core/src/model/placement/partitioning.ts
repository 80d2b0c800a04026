/**
 * The shard to which a key belongs, by hash or by range. SQL computes the same (tables/key-sql.ts), and
 * tests compare both with fixed values. Pure.
 *
 * By range, the shard is the number of split points that are not greater than the key's canonical text. Both are
 * compared as bytes of UTF-8, which is the order of the collation "C" in SQL. JavaScript compares strings by UTF-16
 * units, which gives another order for characters above U+FFFF.
 */
import type { ShardNumber } from '../versioning/version.ts';
import { keyHash } from './key-hash.ts';

export interface RangePartitioning {
  readonly type: 'range';
  /** Ascending, compared as bytes. There is one more shard than split points. */
  readonly splitPoints: readonly string[];
}

export interface Partitioned {
  readonly shards: number;
  /** Undefined if the keys are partitioned by hash. */
  readonly partitioning?: RangePartitioning | undefined;
}

export function shardOf(key: string, { shards, partitioning }: Partitioned): ShardNumber {
  if (partitioning === undefined) return (keyHash(key) % shards) as ShardNumber;
  const { splitPoints } = partitioning;
  const bytes = Buffer.from(key);
  let low = 0;
  let high = splitPoints.length;
  while (low < high) {
    const middle = (low + high) >>> 1;
    if (Buffer.compare(Buffer.from(splitPoints[middle]!), bytes) <= 0) low = middle + 1;
    else high = middle;
  }
  return low as ShardNumber;
}

/** Describes the first error in the split points. Null if there is none. */
export function splitPointsProblem(points: readonly string[]): string | null {
  for (const [at, point] of points.entries()) {
    if (point === '' || point.includes('\0') || !point.isWellFormed() || Buffer.byteLength(point) > 512)
      return `splitPoints.${at}: must be a string of 1 to 512 bytes without the character NUL`;
    if (at > 0 && Buffer.compare(Buffer.from(points[at - 1]!), Buffer.from(point)) >= 0)
      return `splitPoints.${at}: must be greater than the split point before it, in byte order`;
  }
  return null;
}

/** The shards from `first` to the last. */
export const shardsFrom = ({ shards }: Partitioned, first: number): ShardNumber[] =>
  Array.from({ length: shards - first }, (_, at) => (first + at) as ShardNumber);
