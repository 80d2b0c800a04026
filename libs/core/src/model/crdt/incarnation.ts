/**
 * One incarnation of a row: the operations on its CRDT fields since the row was inserted. Pure.
 *
 * An incarnation is removed as a whole. If somebody inserts a deleted row again, the row starts with an empty
 * incarnation, which replaces the incarnations that the inserting node has seen.
 */
import { join, type Clock } from '../clocks/clock.ts';
import { mergeDots, type Dots, type SeenBy } from './dots.ts';
import { mergeEntries } from './entries.ts';
import { mergeFields, type FieldStates } from './field.ts';

export interface Incarnation {
  /** Node number -> the write counter of that node's last operation in this incarnation. */
  readonly ops?: Clock;
  readonly f?: FieldStates;
  readonly k?: KeyedRequests;
}

/** Increments of requests that have an id, by that id. A request that two nodes executed therefore counts once. */
export type KeyedRequests = { readonly [request: string]: Keyed };

export interface Keyed {
  /** The dots of the operations that executed the request, one for each node that executed it. */
  readonly at: Dots;
  /** Field -> the amount to add, negative for a decrement. It is the same on every node that executed the request. */
  readonly d: Amounts;
}

export type Amounts = { readonly [field: string]: number };

export const emptyIncarnation: Incarnation = Object.freeze({});

/** Returns `a` itself if `b` adds nothing. */
export function mergeIncarnations(a: Incarnation, b: Incarnation, seen: SeenBy): Incarnation {
  if (a === b) return a;
  const merged: { -readonly [P in keyof Incarnation]: Incarnation[P] } = {};
  const ops = a.ops === undefined ? b.ops : b.ops === undefined ? a.ops : join(a.ops, b.ops);
  const f = mergeFields(a.f, b.f, seen);
  const k = mergeEntries<Keyed>(a.k, b.k, (ours, theirs) => mergeKeyed(ours, theirs, seen));
  if (ops === a.ops && f === a.f && k === a.k) return a;
  if (ops !== undefined) merged.ops = ops;
  if (f !== undefined) merged.f = f;
  if (k !== undefined) merged.k = k;
  return merged;
}

/**
 * Merges the entry of one request. If one side has seen the entry but no longer has it, that side has moved the amounts
 * into the counters (fold.ts), so the entry is dropped.
 */
function mergeKeyed(a: Keyed | undefined, b: Keyed | undefined, seen: SeenBy): Keyed | undefined {
  const at = mergeDots(a?.at, b?.at, seen);
  if (at === undefined) return undefined;
  const d = a === undefined ? b!.d : b === undefined ? a.d : mergeAmounts(a.d, b.d);
  return at === a?.at && d === a.d ? a : { at, d };
}

/**
 * Merges two copies of a request's amounts. They differ only if two requests have the same id. The greater amount then
 * wins, so all nodes get the same result.
 */
export function mergeAmounts(a: Amounts, b: Amounts): Amounts {
  let merged: Record<string, number> | undefined;
  for (const field in b) {
    if (b[field]! <= (a[field] ?? -Infinity)) continue;
    merged ??= { ...a };
    merged[field] = b[field]!;
  }
  return merged ?? a;
}
