/**
 * Last-write-wins registers: the value with the greatest (hlc, origin, counter) wins. A new value is always greater
 * than the one that it replaces, even if the clock is wrong. Pure.
 */
import { hlcFromMs, nextHlc } from '../clocks/hlc.ts';
import type { Dot, HlcValue, NodeNumber } from '../clocks/dot.ts';

export type Json = null | boolean | number | string | readonly Json[] | { readonly [key: string]: Json };

/** The hlc is a text, because a JSON number cannot hold all its digits. */
export type Register = readonly [value: Json, hlc: string, origin: number, counter: number];

export function compareRegisters(a: Register, b: Register): number {
  if (a[1] !== b[1]) return BigInt(a[1]) < BigInt(b[1]) ? -1 : 1;
  return a[2] === b[2] ? a[3] - b[3] : a[2] - b[2];
}

export const mergeRegisters = (a: Register, b: Register): Register => (compareRegisters(b, a) > 0 ? b : a);

export interface SetRegister {
  readonly value: Json;
  readonly hlc: HlcValue;
  readonly dot: Dot;
}

/** Makes a register that wins over `current`, which is the greatest register that the node has seen. */
export const setRegister = (current: Register | null, { value, hlc, dot }: SetRegister): Register => [
  value,
  nextHlc(hlc, current === null ? null : (BigInt(current[1]) as HlcValue)).toString(),
  dot.origin,
  dot.counter,
];

/**
 * A register in which the last write wins, as an immutable value. The caller passes in the time.
 *
 *     const here = new LwwRegister<string>(1).set('blue', nowMs);
 *     here.merge(there).value; // the value that was set last; if the times are equal, the greater node number wins
 */
export class LwwRegister<T extends Json = Json> {
  readonly node: NodeNumber;
  readonly #register: Register | null;

  constructor(node: number, register: Register | null = null) {
    this.node = node as NodeNumber;
    this.#register = register;
  }

  set(value: T, wallMs: number): LwwRegister<T> {
    // The hlc grows each time a node replaces a value that it has seen. So the hlc alone orders the node's own values,
    // whatever this counter is.
    const dot: Dot = { origin: this.node, counter: (this.#register?.[3] ?? 0) + 1 };
    return new LwwRegister<T>(this.node, setRegister(this.#register, { value, hlc: hlcFromMs(wallMs), dot }));
  }

  merge(other: LwwRegister<T>): LwwRegister<T> {
    const ours = this.#register;
    const theirs = other.#register;
    return new LwwRegister<T>(
      this.node,
      ours === null ? theirs : theirs === null ? ours : mergeRegisters(ours, theirs),
    );
  }

  /** Null if no value was set. */
  get value(): T | null {
    return (this.#register?.[0] ?? null) as T | null;
  }

  toJSON(): Register | null {
    return this.#register;
  }
}
