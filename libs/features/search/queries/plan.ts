/**
 * Decides how a search with a filter finds its rows on one node. Pure.
 *
 * A vector index returns rows in the order of their distance, and the filter is checked for each. That is fast if many
 * rows near the vector pass, and finds little if only few do. So a sample of the table estimates how many rows pass.
 * The plan assumes that these rows are spread evenly, and computes from that how far to read the index. If that gives
 * fewer than `k` rows, all rows that pass are searched.
 */
import type { FilterIndexes } from '#core/rows/index.ts';

import type { Quantization } from '#core/tables/definition.ts';
import type { Sample } from '#core/rows/filters/sample.ts';
import type { ByFields } from '../fields/remembered.pg.ts';

/** How one node found its matches. */
export interface Explanation {
  readonly node: string;
  readonly way: Exclude<SearchPlan['kind'], 'codes'>;
  /** Estimated from the sample. Null if there was none. */
  readonly rowsMatching: number | null;
  /** Set if a quantized index has found the candidates. */
  readonly quantization?: Exclude<Quantization, 'none'>;
  /** With the index `async`: who has compared the codes, how many, and how many keys Postgres was sent to rank. */
  readonly codes?: 'gateway' | 'node';
  readonly compared?: number;
  /** The fields of the filter that the gateway has tested. */
  readonly fields?: readonly string[];
  readonly candidates?: number;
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
      /** The node may have codes that the gateway does not know of. They might allow a better plan. */
      readonly checksIndex?: true;
    }
  | CodePlan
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

/** How a search uses the codes of the index `async`. */
export interface CodePlan {
  readonly kind: 'codes';
  /** The share of the rows that pass the filter. */
  readonly share: number;
  /** The search tests the filter on at most this many of the nearest candidates. */
  readonly candidatesMax: number;
  /** If they are not enough, it lists the keys that pass in this way, and compares their codes. */
  readonly listsKeys: SearchPlan | null;
  /** The scan skips the rows that fail this test. `share` is then that of the other rows. */
  readonly byFields?: ByFields;
}

export const unfilteredCodes: CodePlan = {
  kind: 'codes',
  share: 1,
  candidatesMax: Infinity,
  listsKeys: null,
};

/** The processor time of the steps of a search, in microseconds for each row. */
const costUs = {
  /** A further candidate: a deeper scan of the codes, and the lookup of its row. */
  lookup: 7,
  foundByIndex: 1.5,
  scanned: 0.4,
  listed: 0.7,
  onKeptList: 0.05,
  compared: 0.6,
  comparedInToast: 8,
  statement: 400,
};
/** A search ranks about this many rows for each match. */
const rankedPerMatch = { whole: 2, binary: 6 };
/** The keys of more rows than these would take too much memory. */
export const listedMax = 200_000;

/** No search waits longer than this for a list that only later searches will repay. */
const investedUsMax = 100_000;

interface FilteredCodes {
  readonly k: number;
  readonly isBinary: boolean;
  readonly isToasted: boolean;
  /** The number of recent searches with this filter. As many are expected to share a list of its keys. */
  readonly uses: number;
}

/** Chooses the cheapest way: test the filter on the nearest codes, list the keys that pass, or compare all. */
export function planFilteredCodes(
  { k, isBinary, isToasted, uses }: FilteredCodes,
  sample: Sample,
  all: Extract<SearchPlan, { kind: 'all' }>,
  scannedShare = 1,
): SearchPlan {
  const passing = sample.passing / sample.share;
  const share = Math.min(1, sample.passing / sample.rows / scannedShare);
  const ranked = k * (isBinary ? rankedPerMatch.binary : rankedPerMatch.whole);
  if (passing <= ranked) return all;
  const compareUs = isToasted ? costUs.comparedInToast : costUs.compared;
  const findUs = all.indexes
    ? rowsFound(sample) * costUs.foundByIndex
    : (sample.rows / sample.share) * costUs.scanned;
  const allUs = findUs + (passing - ranked) * compareUs;
  const listingUs = passing > listedMax ? Infinity : findUs + passing * costUs.listed + 2 * costUs.statement;
  const listUs = listingUs / (listingUs > investedUsMax ? 1 : uses) + passing * costUs.onKeptList;
  const affordable = Math.floor(Math.min(allUs, listUs) / costUs.lookup);
  // Work that is done does not count against going on, so a search may use twice the time of the other way.
  const candidatesMax = ranked / share - ranked < affordable ? 2 * (affordable + ranked) : 0;
  const listsKeys = listUs < allUs ? all : null;
  return candidatesMax === 0 && listsKeys === null ? all : { kind: 'codes', share, candidatesMax, listsKeys };
}

/** If a search by fields needs so many candidates, the test has not decided its filter after all. */
const byFieldsMax = { perRanked: 10, more: 2000 };

/** For a filter that the remembered fields decide. It needs no sample. */
export const planByFields = (k: number, byFields: ByFields): CodePlan => ({
  kind: 'codes',
  share: 1,
  candidatesMax: byFieldsMax.perRanked * rankedPerMatch.binary * k + byFieldsMax.more,
  listsKeys: null,
  byFields,
});

/**
 * For a filter of which the remembered fields decide only a part. Returns null if another way is cheaper
 * nevertheless.
 */
export function planByPart(
  codes: FilteredCodes,
  { sample, all }: { readonly sample: Sample; readonly all: Extract<SearchPlan, { kind: 'all' }> },
  byFields: ByFields,
): CodePlan | null {
  const plan = planFilteredCodes(codes, sample, all, byFields.sharePassing());
  return plan.kind === 'codes' && plan.candidatesMax > 0 ? { ...plan, listsKeys: null, byFields } : null;
}

/** For a filter whose list of keys is kept. The plan says what to do if the list turns out to be outdated. */
export function planWithList(
  codes: FilteredCodes,
  sample: Sample,
  all: Extract<SearchPlan, { kind: 'all' }>,
): CodePlan {
  const plan = planFilteredCodes({ ...codes, uses: 1 }, sample, all);
  return plan.kind === 'codes' ? plan : { kind: 'codes', share: 1, candidatesMax: 0, listsKeys: all };
}

/** Estimates how many rows of the whole table the indexes find for the filter. */
export const rowsFound = ({ found, passing, share }: Pick<Sample, 'found' | 'passing' | 'share'>): number =>
  (found ?? passing) / share;

/** Whether comparing the rows that the indexes find is as fast as any search by codes. */
export const findsFew = (sample: Sample): boolean => rowsFound(sample) <= 200;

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
