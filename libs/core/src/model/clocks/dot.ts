/** What identifies a write: the node that made it, and a counter of that node. Pure. */

declare const brand: unique symbol;

export type Brand<T, B extends string> = T & { readonly [brand]?: B };

/** A node's number: a smallint that is never reused. */
export type NodeNumber = Brand<number, 'NodeNumber'>;

/** 48-bit milliseconds << 16 | 16-bit logical part. */
export type HlcValue = Brand<bigint, 'Hlc'>;

/** The unique identifier of one write. */
export interface Dot {
  readonly origin: NodeNumber;
  readonly counter: number;
}

export const sameDot = (a: Dot, b: Dot): boolean => a.origin === b.origin && a.counter === b.counter;

/** A version's text in `ETag`, `If-Match` and logs. */
export const dotText = (dot: Dot): string => `${dot.origin}.${dot.counter}`;
