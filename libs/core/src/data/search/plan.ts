/**
 * Decides how a search with a filter finds its rows on one node. Pure.
 *
 * A vector index returns rows in the order of their distance, and the filter is checked for each. That is fast if many
 * rows near the vector pass, and finds little if only few do. So a sample of the table estimates how many rows pass.
 * The plan assumes that these rows are spread evenly, and computes from that how far to read the index. If that gives
 * fewer than `k` rows, all rows that pass are searched.
 */
import type { FilterIndexes } from './filter-sql.ts';

import type { Quantization } from '../../collections/definition.ts';

/** The row counts in a random sample of the table's pages, and which indexes the table has. */
export interface Sample {
  readonly rows: number;
  readonly passing: number;
  /** The rows that indexes find, if they serve only a part of the filter. Otherwise null. */
  readonly found: number | null;
  /** The share of the pages in the sample, at most 1. */
  readonly share: number;
  /** There is a vector index, and no check has found that it misses rows. */
  readonly isVectorIndexed: boolean;
  readonly indexes: FilterIndexes;
}

/** How one node found its matches. */
export interface Explanation {
  readonly node: string;
  readonly way: SearchPlan['kind'];
  /** Estimated from the sample. Null if there was none. */
  readonly rowsMatching: number | null;
  /** Set if a quantized index has found the candidates. */
  readonly quantization?: Exclude<Quantization, 'none'>;
  /** Time spent in Postgres, including the sample. */
  readonly ms: number;
}

export type SearchPlan =
  /**
   * No filter: returns the nearest rows, using a vector index if there is one. With `isTenantIndexed`, uses the
   * tenant's index.
   */
  | {
      readonly kind: 'nearest';
      readonly isTenantIndexed?: true;
      readonly quantization?: Quantization;
      /** Multiplies the usual number of candidates, because a first attempt has found too few. */
      readonly times?: number;
    }
  /** Reads the nearest `read` rows, and takes the first `wanted` that pass. */
  | {
      readonly kind: 'index';
      readonly read: number;
      readonly wanted: number;
      readonly isTenantIndexed?: true;
      /** The quantization of the tenant's index. */
      readonly quantization?: Quantization;
    }
  /** Compares all rows that pass. If `indexes` is set, the indexes find these rows, so the other rows are not read. */
  | {
      readonly kind: 'all';
      readonly indexes?: FilterIndexes;
      readonly ifSmallTenant?: true;
      /** The search finds nothing if the indexes find more rows than this. */
      readonly ifFoundAtMost?: number;
    }
  /** Finds the rows that match the text, best first. */
  | { readonly kind: 'text' };

export const readsVectorIndex = (
  way: SearchPlan,
): way is Extract<SearchPlan, { kind: 'nearest' | 'index' }> =>
  way.kind === 'nearest' || way.kind === 'index';

/** An index returns rows only roughly in order, so a search takes this many rows for each requested match. */
const takenPerMatch = 1.2;
/**
 * The scan reads this multiple of the rows that it would need if the matching rows were spread evenly, plus `readMore`
 * rows.
 */
const readPerExpected = 2;
const readMore = 20;
/** The most rows to read through a vector index. An index scan would run out of memory with many more. */
const readMax = 100_000;
/** Reading one row through a vector index costs as much as filtering this many rows in a scan of the table. */
const filteredPerRead = 10;
/** Reading one row through a vector index costs as much as comparing this many rows that another index has found. */
const foundPerRead = 4;

export function planFilteredSearch(
  k: number,
  { rows, passing, found, share, isVectorIndexed, indexes }: Sample,
  isFilterIndexed: boolean,
): SearchPlan {
  const all: SearchPlan = isFilterIndexed ? { kind: 'all', indexes } : { kind: 'all' };
  if (!isVectorIndexed || passing === 0) return all;
  const wanted = Math.ceil(k * takenPerMatch);
  const read = Math.ceil((readPerExpected * k * rows) / passing) + readMore;
  const compared = isFilterIndexed
    ? passing / foundPerRead + ((found ?? passing) - passing) / filteredPerRead
    : rows / filteredPerRead;
  return read < Math.min(readMax, compared / share) ? { kind: 'index', read, wanted } : all;
}

/** Estimates how many rows of the whole table the indexes find for the filter. */
export const rowsFound = ({ found, passing, share }: Pick<Sample, 'found' | 'passing' | 'share'>): number =>
  (found ?? passing) / share;

/**
 * Applications send the same filter with changing values, and a sample takes longer than comparing a few rows. So if
 * indexes found few rows for a similar filter, the search assumes the same for this one. Returns null if the indexes
 * found many rows.
 */
export function planLikeSimilar(k: number, similar: Sample): SearchPlan | null {
  // Up to this many rows, `planFilteredSearch` would also compare all of them.
  const few = Math.ceil(Math.sqrt((readPerExpected * foundPerRead * k * similar.rows) / similar.share));
  return rowsFound(similar) > few ? null : { kind: 'all', indexes: similar.indexes, ifFoundAtMost: few };
}
