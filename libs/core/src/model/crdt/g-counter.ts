/**
 * Counters that only grow. Each node counts in its own cell. Only that node writes the cell, and the cell never
 * decreases. So of two states of a cell, the greater one is the newer one. The value of the counter is the sum of all
 * cells. Pure.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NodeNumber } from '../clocks/dot.ts';
import { sumOf } from './sum.ts';

/** Node -> the total that it has counted. */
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

export function checkAmount(amount: number): void {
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

  /** Each node must count under its own number. A node that lost its state must take a new number. */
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
