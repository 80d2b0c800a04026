/**
 * Gives each node its own range of a sequence whose increment is above one. Such a sequence must keep its increment:
 * Hibernate and other ORMs use the numbers between two `nextval` calls, and refuse to start if the increment is not
 * that of their mapping. So the nodes draw from ranges of 100 million numbers, and Postgres keeps each node inside its
 * range. A node that has used most of its range continues twenty ranges later.
 *
 * Ranges are counted from 0. The place of a range is that count modulo twenty, and each node has its own place. All
 * state is in the catalog: the start value is in the node's range, and the maximum ends in 98,999,997. Except in range
 * 0, the minimum is up to 19 below the range, and this distance is the place of the very first node. A node that joins
 * a cluster that has had n nodes gets the nth place after the first node's, or the next free place.
 * pgquorum.skip_numbers and pgquorum.step_sequences have the rule in SQL. Pure.
 */
import { places, remainder, type NodeSequence } from './sequence-steps.ts';

export interface BoundedSequence extends NodeSequence {
  readonly min: bigint;
  readonly max: bigint;
}

export interface Range {
  readonly min: bigint;
  readonly max: bigint;
  /** The first number to draw. */
  readonly start: bigint;
}

const size = 100_000_000n;
/** A gap between ranges, so that the block of numbers that one `nextval` reserves never reaches into another range. */
const gap = 1_000_003n;
const incrementMax = 500_000n;
const typeMax: Readonly<Record<string, bigint>> = { integer: 2n ** 31n - 1n, bigint: 2n ** 63n - 1n };

const endOf = (range: bigint): bigint => (range + 1n) * size - gap;
const rangeOf = (number: bigint): bigint => (number < 0n ? 0n : number / size);

export const isRanged = ({ increment, max }: Pick<BoundedSequence, 'increment' | 'max'>): boolean =>
  increment > 1n && max === endOf(rangeOf(max));

/** The special maximum of a sequence that uses ranges, but has no range yet. */
export const openEnd = (type: string): bigint => endOf(rangeOf(typeMax[type]!) - 1n);

/**
 * Whether the sequence gets ranges instead of interleaved steps (sequence-steps.ts). `isStepped` says that an increment
 * of twenty was set by pgquorum, so the sequence keeps its steps. Steps that a user has chosen are kept too.
 */
export function takesRanges(nodes: readonly BoundedSequence[], isStepped: boolean): boolean {
  const { increment, start } = nodes[0]!;
  const isCopy = (sequence: BoundedSequence): boolean =>
    sequence.increment === increment &&
    remainder(sequence.start - start, increment) === 0n &&
    Object.values(typeMax).includes(sequence.max);
  const fits = increment > 1n && increment <= incrementMax && !(isStepped && increment === places);
  return nodes.some(isRanged) || (fits && nodes.every(isCopy));
}

/**
 * For each node, whether it has a range and keeps it. It keeps the range if no earlier node in the list has one at
 * the same place (the range's number modulo twenty). On the schema node, the range of a new sequence has no end yet.
 * After a restore no range has an end, and no node keeps its range.
 */
export function keepRanges(nodes: readonly BoundedSequence[], isJoining: boolean): boolean[] {
  const isKnown =
    isJoining ||
    nodes.some((sequence) => isRanged(sequence) && sequence.max === endOf(rangeOf(sequence.start)));
  const own = nodes.map((sequence) =>
    isKnown && isRanged(sequence) ? rangeOf(sequence.start) % places : null,
  );
  return own.map((place, at) => place !== null && own.indexOf(place) === at);
}

export interface RangeOptions {
  /** An upper bound for the numbers that nodes without a range have drawn. */
  readonly highest: bigint;
  /** How many nodes the cluster has had. A new node does not take the place of a removed one. */
  readonly nodesEver?: number | undefined;
}

/**
 * Returns the new range of each node, or null for a node that keeps its range. At most twenty nodes can have a range.
 */
export function rangesFor(
  nodes: readonly BoundedSequence[],
  { highest, nodesEver = 0 }: RangeOptions,
): (Range | null)[] {
  const keeps = keepRanges(nodes, nodesEver > 0);
  const kept = nodes.filter((_, at) => keeps[at]);
  const ranges = kept.map(({ start }) => rangeOf(start)).toSorted((a, b) => Number(a - b));
  const taken = new Set(ranges.map((range) => range % places));
  const above = kept.length === 0 ? highest + nodes[0]!.increment : 0n;
  // After twenty nodes, the places of removed nodes are used again. A new range then begins above the ranges of all
  // nodes.
  const lowest = ranges.at(nodesEver < places ? 0 : -1) ?? rangeOf(above + size / 5n);
  const zero =
    kept[0] === undefined ? lowest % places : kept[0].min < size / 2n ? 0n : remainder(-kept[0].min, size);
  let place = kept.length === 0 ? zero : zero + BigInt(nodesEver);
  return keeps.map((isKept, at) => {
    if (isKept) return null;
    while (taken.has(place % places) && taken.size < places) place += 1n;
    taken.add(place % places);
    const range = lowest + remainder(place - lowest, places);
    const first = range * size + 1n;
    return {
      min: range === 0n ? nodes[at]!.min : range * size - zero,
      max: endOf(range),
      start: above > first ? above : first,
    };
  });
}

export const boundsSql = ({ min, max }: Range): string => `minvalue ${min} maxvalue ${max}`;
