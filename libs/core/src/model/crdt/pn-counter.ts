/**
 * Counters that can grow and shrink. Each node keeps two totals, of what it added and of what it subtracted, in a pair
 * that only this node writes. Pure.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NodeNumber } from '../clocks/dot.ts';
import { checkAmount } from './g-counter.ts';
import { sumOf } from './sum.ts';

/** Node -> [total added, total subtracted]. Neither total ever decreases. */
export type Pairs = { readonly [node: string]: Pair };
export type Pair = readonly [plus: number, minus: number];

export const noPairs: Pairs = Object.freeze({});

export function mergePairs(a: Pairs, b: Pairs): Pairs {
  if (a === b) return a;
  let merged: Record<string, Pair> | undefined;
  for (const node in b) {
    const [plus, minus] = b[node]!;
    const ours = a[node];
    if (ours !== undefined && ours[0] >= plus && ours[1] >= minus) continue;
    merged ??= { ...a };
    merged[node] = ours === undefined ? b[node]! : [Math.max(ours[0], plus), Math.max(ours[1], minus)];
  }
  return merged ?? a;
}

/** Returns null if a total would exceed 2^53 - 1. */
export function addToPair(pairs: Pairs, node: number, amount: number): Pairs | null {
  const [plus, minus] = pairs[node] ?? [0, 0];
  const pair: Pair = amount > 0 ? [plus + amount, minus] : [plus, minus - amount];
  return pair.every(Number.isSafeInteger) ? { ...pairs, [node]: pair } : null;
}

/** The numbers whose sum is the value. */
export const pairParts = (pairs: Pairs): number[] =>
  Object.values(pairs).flatMap(([plus, minus]) => [plus, -minus]);

/**
 * A counter that can grow and shrink, as an immutable value.
 *
 *     new PNCounter(1).increment(3).merge(new PNCounter(2).decrement()).value; // 2
 */
export class PNCounter {
  readonly node: NodeNumber;
  readonly pairs: Pairs;

  /** Each node must count under its own number. A node that lost its state must take a new number. */
  constructor(node: number, pairs: Pairs = noPairs) {
    this.node = node as NodeNumber;
    this.pairs = pairs;
  }

  increment(amount = 1): PNCounter {
    checkAmount(amount);
    return this.#add(amount);
  }

  decrement(amount = 1): PNCounter {
    checkAmount(amount);
    return this.#add(-amount);
  }

  merge(other: PNCounter): PNCounter {
    return new PNCounter(this.node, mergePairs(this.pairs, other.pairs));
  }

  /** Between -(2^53 - 1) and 2^53 - 1. */
  get value(): number {
    return sumOf(pairParts(this.pairs));
  }

  toJSON(): Pairs {
    return this.pairs;
  }

  #add(amount: number): PNCounter {
    const pairs = addToPair(this.pairs, this.node, amount);
    if (pairs === null) throw new PgquorumError('invalid_request', 'the counter would exceed 2^53 - 1');
    return new PNCounter(this.node, pairs);
  }
}
