/**
 * Folding: when nobody can repeat a request any more, its increments move from the map of requests (`Incarnation.k`)
 * into one node's total (its cell) in the counter. Pure.
 *
 * Other nodes, which still have the request's entry, learn of the folding through a normal merge. The folded state has
 * seen the dots of that entry but no longer has the entry, so the merge removes the entry and takes the greater cell.
 * Of the nodes that executed a request, only the one with the lowest node number folds it, so that the request is
 * folded only once.
 */
import type { NodeNumber } from '../clocks/dot.ts';
import { addToOwn } from './apply-operations.ts';
import type { Dots } from './dots.ts';
import type { CrdtFields } from './field.ts';
import type { Amounts, Incarnation } from './incarnation.ts';
import { incarnationsOf, stateOf, type CrdtState, type Incarnations } from './state.ts';

export interface Fold {
  readonly state: CrdtState;
  /**
   * The type of a field decides to which kind of cell an amount is added. Amounts for fields that are not declared are
   * kept, in case the fields are declared later.
   */
  readonly fields: CrdtFields;
  readonly me: NodeNumber;
  /**
   * Returns true if every replica has seen the dots in `at`, and will refuse the request if it comes again
   * (pgquorum.request remembers it, or it is too old to be accepted). A request that is folded before then may be
   * counted twice.
   */
  readonly stable: (request: string, at: Dots) => boolean;
}

/** Returns the state itself if there is nothing to fold. */
export function fold({ state, fields, me, stable }: Fold): CrdtState {
  let incarnations = incarnationsOf(state);
  const folded = new Map<string, Set<string>>();
  for (const { request, incarnation, at, d } of foldable(incarnations)) {
    if (lowestOrigin(at) !== me || !stable(request, at)) continue;
    const counted = count(incarnations, { incarnation, d, fields, me });
    if (counted === null) continue;
    incarnations = counted;
    let ofIncarnation = folded.get(incarnation);
    if (ofIncarnation === undefined) folded.set(incarnation, (ofIncarnation = new Set()));
    ofIncarnation.add(request);
  }
  return folded.size === 0 ? state : stateOf(without(incarnations, folded));
}

/** The number of the node that must fold a request. */
export const lowestOrigin = (at: Dots): NodeNumber => Math.min(...Object.keys(at).map(Number)) as NodeNumber;

export interface PendingRequest {
  readonly request: string;
  readonly incarnation: string;
  readonly at: Dots;
  readonly d: Amounts;
}

/**
 * The requests that are not folded yet. A request that nodes executed in different incarnations is left out. It is not
 * known yet which of these incarnations will survive. If the request were folded into one of them, it could be lost
 * with that incarnation.
 */
export function foldable(incarnations: Incarnations): PendingRequest[] {
  const pending = new Map<string, PendingRequest | null>();
  for (const incarnation in incarnations) {
    const { k } = incarnations[incarnation]!;
    for (const request in k)
      pending.set(request, pending.has(request) ? null : { request, incarnation, ...k[request]! });
  }
  return [...pending.values()].filter((request) => request !== null);
}

interface Counted {
  readonly incarnation: string;
  readonly d: Amounts;
  readonly fields: CrdtFields;
  readonly me: NodeNumber;
}

/** Returns null if not all amounts can be added: a field is not a counter now, or a cell would exceed 2^53 - 1. */
function count(incarnations: Incarnations, { incarnation, d, fields, me }: Counted): Incarnations | null {
  let next: Incarnations | null = incarnations;
  for (const [field, amount] of Object.entries(d)) {
    const type = fields[field];
    if (type !== 'g-counter' && type !== 'pn-counter') return null;
    if (type === 'g-counter' && amount < 0) return null;
    next = addToOwn(next, { incarnation, field, type, node: me, amount });
    if (next === null) return null;
  }
  return next;
}

/**
 * Removes all requests at once. Removing a thousand requests one by one would copy the map a thousand times while the
 * key is locked.
 */
function without(incarnations: Incarnations, folded: ReadonlyMap<string, ReadonlySet<string>>): Incarnations {
  const next: Record<string, Incarnation> = { ...incarnations };
  for (const [incarnation, requests] of folded) {
    const { k, ...rest } = next[incarnation]!;
    const left = Object.entries(k!).filter(([request]) => !requests.has(request));
    next[incarnation] = left.length === 0 ? rest : { ...rest, k: Object.fromEntries(left) };
  }
  return next;
}
