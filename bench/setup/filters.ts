/**
 * The metadata of the search benchmarks, and filters on it. The metadata of a row follows from a hash of the number of
 * its vector. So it changes when the row is replaced, and says nothing about the direction of the vector.
 */
const lots = 1_000_000;
const tagValues = 200;
/** A row has two tags, so about a tenth of the rows has one of these. */
const tagsOfFilter = 10;
/** Steps of this prime visit all numbers below a bound that it does not divide, before any comes again. */
export const stride = 611_953;

/** The last step of MurmurHash3. */
function hashOf(value: number): number {
  const first = Math.imul(value ^ (value >>> 16), 0x85eb_ca6b);
  const second = Math.imul(first ^ (first >>> 13), 0xc2b2_ae35);
  return (second ^ (second >>> 16)) >>> 0;
}

export const lotOf = (vector: number): number => hashOf(vector) % lots;

const tagOf = (seed: number): string => `tag${hashOf(seed) % tagValues}`;

export const tagsOf = (vector: number): string[] => [tagOf(~(2 * vector)), tagOf(~(2 * vector + 1))];

export interface Filter {
  /** For the API. Undefined if all rows pass. */
  readonly json: object | undefined;
  /** The same filter, if it is a range of `lot`. */
  readonly range?: { readonly from: number; readonly below: number };
  passes(vector: number): boolean;
}

export interface FilterKind {
  readonly name: string;
  /** The filter for one search. */
  next(): Filter;
}

const allPass: Filter = { json: undefined, passes: () => true };

export const noFilter: FilterKind = { name: 'no filter', next: () => allPass };

/** No range is returned twice in one process. */
function newRanges(percent: number): FilterKind {
  const width = (lots * percent) / 100;
  const starts = lots - width;
  let used = 0;
  return {
    name: `new filter, ${percent} % pass`,
    next: () => {
      if (used === starts) throw new Error(`all ${starts} ranges were used: choose fewer or shorter turns`);
      const from = (used++ * stride) % starts;
      const below = from + width;
      return {
        json: { lot: { $gte: from, $lt: below } },
        range: { from, below },
        passes: (vector) => lotOf(vector) >= from && lotOf(vector) < below,
      };
    },
  };
}

export const newHalf = newRanges(50);
export const newTenth = newRanges(10);
export const newHundredth = newRanges(1);
export const newFilters = [newHalf, newTenth, newHundredth];

let drawnTags = 0;

/** There are so many sets of tags that none is drawn twice. */
function drawTagFilter(): Filter {
  const wanted = new Set<string>();
  while (wanted.size < tagsOfFilter) wanted.add(tagOf(drawnTags++));
  return {
    json: { tags: { $in: [...wanted] } },
    passes: (vector) => tagsOf(vector).some((tag) => wanted.has(tag)),
  };
}

const frequentTags = drawTagFilter();

export const repeatedTags: FilterKind = { name: 'repeated filter on an array', next: () => frequentTags };
export const newTags: FilterKind = { name: 'new filter on an array', next: drawTagFilter };
