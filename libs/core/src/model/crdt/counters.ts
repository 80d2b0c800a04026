/**
 * CRDT counters. In a counter that only grows, each node counts in its own cell. Only that node writes the cell, and
 * the cell never decreases. So of two states of a cell, the greater one is the newer one. The value of the counter is
 * the sum of all cells. Pure.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NodeNumber } from '../clocks/dot.ts';

/*
 * Exact sums of safe integers. A sum beyond 2^53 - 1 is clamped to that value. The result does not depend on the order
 * of the terms, so it is the same on every node.
 */

const counterMax = Number.MAX_SAFE_INTEGER;

export function sumOf(parts: readonly number[]): number {
  const total = exactSum(parts);
  if (typeof total === 'number') return total;
  const max = BigInt(counterMax);
  return Number(total > max ? max : total < -max ? -max : total);
}

/** Whether the sum would exceed 2^53 - 1 if `amount` were added. */
export function sumOverflows(parts: readonly number[], amount: number): boolean {
  const total = exactSum([...parts, amount]);
  if (typeof total === 'number') return false;
  return amount > 0 ? total > BigInt(counterMax) : total < -BigInt(counterMax);
}

function exactSum(parts: readonly number[]): number | bigint {
  let total = 0;
  let size = 0;
  for (const part of parts) {
    total += part;
    size += Math.abs(part);
  }
  return size <= counterMax ? total : parts.reduce((sum, part) => sum + BigInt(part), 0n);
}

/** Node number -> the total that this node has added to the counter. */
export type Cells = { readonly [node: string]: number };

export const noCells: Cells = Object.freeze({});

export function mergeCells(a: Cells, b: Cells): Cells {
  if (a === b) return a;
  let merged: Record<string, number> | undefined;
  for (const node in b) {
    if (b[node]! <= (a[node] ?? 0)) continue;
    merged ??= { ...a };
    merged[node] = b[node]!;
  }
  return merged ?? a;
}

/** Returns null if the cell would exceed 2^53 - 1. */
export function addToCell(cells: Cells, node: number, amount: number): Cells | null {
  const total = (cells[node] ?? 0) + amount;
  return Number.isSafeInteger(total) ? { ...cells, [node]: total } : null;
}

/** Whether the value is a whole number from 1 to 2^53 - 1. */
export const isAmount = (value: unknown): value is number =>
  Number.isSafeInteger(value) && (value as number) > 0;

function checkAmount(amount: number): void {
  if (!isAmount(amount))
    throw new PgquorumError('invalid_request', 'the amount must be a whole number of at least 1');
}

/**
 * A counter that only grows, as an immutable value: `increment` and `merge` return a new counter.
 *
 *     const here = new GCounter(1).increment();
 *     const there = new GCounter(2).increment(4);
 *     here.merge(there).value; // 5
 */
export class GCounter {
  readonly node: NodeNumber;
  readonly cells: Cells;

  /**
   * Each node must use its own node number. A node that lost its state must take a new number, or a merge would lose
   * its new counts.
   */
  constructor(node: number, cells: Cells = noCells) {
    this.node = node as NodeNumber;
    this.cells = cells;
  }

  increment(amount = 1): GCounter {
    checkAmount(amount);
    const cells = addToCell(this.cells, this.node, amount);
    if (cells === null) throw new PgquorumError('invalid_request', 'the counter would exceed 2^53 - 1');
    return new GCounter(this.node, cells);
  }

  merge(other: GCounter): GCounter {
    return new GCounter(this.node, mergeCells(this.cells, other.cells));
  }

  /** At most 2^53 - 1. */
  get value(): number {
    return sumOf(Object.values(this.cells));
  }

  toJSON(): Cells {
    return this.cells;
  }
}

/*
 * Counters that can grow and shrink. Each node keeps two totals, of what it added and of what it subtracted, in a pair
 * that only this node writes.
 */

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

/** The numbers whose sum is the counter's value. */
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

  /**
   * Each node must use its own node number. A node that lost its state must take a new number, or a merge would lose
   * its new counts.
   */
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
