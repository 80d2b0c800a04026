/**
 * The arithmetic of a search by codes (docs/internals/vector-index.md). Pure.
 *
 * A row's cost is its distance from the query vector; for the metric l2 it is half the square of the distance. A code
 * gives an estimate of the cost. The functions index_question and index_cutoff do the same arithmetic in SQL.
 *
 * Each estimate is lowered by a margin of twice its own standard deviation. Long rows have much larger errors than the
 * others, and would otherwise stand so far behind that no search reaches them.
 */
import type { Metric } from '#core/tables/definition.ts';
import { marginDeviations, queryBits, type Codebook } from '#core/tables/vector-index.ts';

/** The vector to search near: its numbers, or the packed bits of a bit vector. */
export type Near = Float32Array | Buffer;

/** The vector to search near, prepared for the codes of one codebook. */
export type QueryVector = WholeQuery | SignsQuery;

/** For codes that are whole vectors. Their estimates are exact. */
export interface WholeQuery {
  readonly kind: 'whole';
  readonly code: Near;
}

/**
 * For binary codes. An entry's estimate is `shift + weight * base - scale * (product + margin)`, where `product` is the
 * inner product of the entry's signs and the centred query vector, and `margin` is `marginDeviations * spread`.
 */
export interface SignsQuery {
  readonly kind: 'signs';
  /** Each element is rounded to a multiple of `step`. A plane has one bit of each element. The first has the signs. */
  readonly planes: readonly Buffer[];
  readonly step: number;
  readonly shift: number;
  readonly weight: number;
  /** The standard deviation of an estimate, for each unit of the entry's scale. */
  readonly spread: number;
  /** The signs times `signStep` stand for the whole query in a first test. `signError` is the length of the rest. */
  readonly signStep: number;
  readonly signError: number;
}

export const costOf = (metric: Metric, distance: number): number =>
  metric === 'l2' ? (distance * distance) / 2 : distance;

function dot(a: ArrayLike<number>, b: ArrayLike<number>): number {
  let sum = 0;
  for (let at = 0; at < a.length; at += 1) sum += a[at]! * b[at]!;
  return sum;
}

export function queryVectorOf(near: Near, { vectors: { metric }, centre, noise }: Codebook): QueryVector {
  if (!(near instanceof Float32Array)) return { kind: 'whole', code: near };
  const divisor = metric === 'cosine' ? Math.sqrt(dot(near, near)) : 1;
  if (centre === null) return { kind: 'whole', code: near.map((value) => value / divisor) };

  // For the inner product, the length of the query vector is arbitrary. So subtract its own part along the centre.
  const along = metric === 'inner-product' ? dot(near, centre) : null;
  const weight = along === null ? 1 : Math.max(1e-6, along / (dot(centre, centre) || 1));
  const centred = new Float64Array(near.length);
  let largest = 0;
  let sum = 0;
  let square = 0;
  for (let at = 0; at < near.length; at += 1) {
    const value = near[at]! / divisor - weight * centre[at]!;
    centred[at] = value;
    largest = Math.max(largest, Math.abs(value));
    sum += Math.abs(value);
    square += value * value;
  }
  const step = largest / 2 ** (queryBits - 1);
  const signStep = square / (sum || 1);
  return {
    kind: 'signs',
    planes: planesOf(centred, step),
    step,
    shift: along === null ? square / 2 : -along,
    weight,
    spread: Math.sqrt(noise ** 2 * square + (near.length * step ** 2) / 12),
    signStep,
    signError: Math.sqrt(Math.max(0, near.length * signStep ** 2 - square)),
  };
}

function planesOf(centred: Float64Array, step: number): Buffer[] {
  const levels = 2 ** queryBits;
  const bytes = Math.ceil(centred.length / 8);
  const packed = Buffer.allocUnsafe(queryBits * bytes).fill(0);
  for (let at = 0; at < centred.length; at += 1) {
    const level = Math.min(levels - 1, Math.floor(centred[at]! / (step || 1)) + levels / 2);
    for (let plane = 0; plane < queryBits; plane += 1)
      packed[plane * bytes + (at >> 3)]! |= ((level >> (queryBits - 1 - plane)) & 1) << (7 - (at & 7));
  }
  return Array.from({ length: queryBits }, (_, plane) => packed.subarray(plane * bytes, (plane + 1) * bytes));
}

/** The standard deviations of the estimates of the nearest entries. */
export interface Deviations {
  readonly typical: number;
  readonly least: number;
}

/**
 * Returns the estimate up to which entries must be ranked, so that rows with these costs are found with this recall.
 * `costs` is sorted. Without its margin, an estimate is too high by more than z deviations with a probability of at
 * most 1.4 exp(-2z). The factor 2 leaves some of the allowed misses to other causes. If the margin is more than the
 * recall needs, the cutoff is lowered, but only by what every entry has got.
 */
export function cutoffFor(costs: readonly number[], { typical, least }: Deviations, recall: number): number {
  const last = costs.at(-1)!;
  if (typical === 0 || !Number.isFinite(last)) return last;
  const missed = costs.reduce((sum, cost) => sum + Math.exp((2 * (cost - last)) / typical), 0) / costs.length;
  const beyondMargin = Math.max(0, Math.log((2 * missed) / (1 - recall))) / 2 - marginDeviations;
  return last + beyondMargin * (beyondMargin > 0 ? typical : least);
}
