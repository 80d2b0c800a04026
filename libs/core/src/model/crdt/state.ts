/**
 * The CRDT state of a key, as stored in the column `crdt` of its version table. Pure.
 *
 * The state consists of incarnations. An incarnation begins when the row is inserted, and has the dot of that insert as
 * its name. It contains all operations on the CRDT fields since then.
 *
 * Operations get their dots from the same sequence as writes of rows. So the key's clock `seen` is also the causal
 * context of this state: if one side of a merge has seen an incarnation, an addition or a request but no longer
 * contains it, that side has removed the item. This only works if a state is always sent and merged as a whole,
 * together with a `seen` that covers all its dots.
 *
 * A key has several incarnations after nodes have inserted it concurrently. All of them count until an insert that has
 * seen them replaces them. A deleted row keeps its incarnations, so that concurrent operations are not lost if the
 * deletion loses.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { covers, type Clock } from '../clocks/clock.ts';
import { dotText, type Dot, type NodeNumber } from '../clocks/dot.ts';
import { sameJson } from '../same-json.ts';
import type { SeenBy } from './dots.ts';
import { emptyIncarnation, mergeIncarnations, type Incarnation } from './incarnation.ts';
import { unlessEmpty } from './entries.ts';

/** Dot of the insert -> incarnation. */
export type Incarnations = { readonly [dot: string]: Incarnation };
/**
 * Null means `{"0.0": {}}`: the row existed before its collection had CRDT fields, and no operation was executed on it
 * yet.
 */
export type CrdtState = Incarnations | null;

/** A CRDT state, and the clock of all dots that the state has seen (its causal context). */
export interface SeenCrdt {
  readonly crdt: CrdtState;
  readonly seen: Clock;
}

/** The name of an incarnation that began before the collection had CRDT fields. Every clock covers this dot. */
const firstDot = '0.0';
const firstIncarnation: Incarnations = Object.freeze({ [firstDot]: emptyIncarnation });

export const incarnationsOf = (state: CrdtState): Incarnations => state ?? firstIncarnation;

export const stateOf = (incarnations: Incarnations): CrdtState => {
  const keys = Object.keys(incarnations);
  return keys.length === 1 && keys[0] === firstDot && Object.keys(incarnations[firstDot]!).length === 0
    ? null
    : incarnations;
};

/**
 * The state after an insert of a key that has no live row: one empty incarnation. It replaces all earlier incarnations
 * that the inserting node has.
 */
export const newIncarnation = (insert: Dot): CrdtState => ({ [dotText(insert)]: emptyIncarnation });

/**
 * Merges two CRDT states. The merge is commutative, associative and idempotent for all states that nodes can reach.
 * Returns `a.crdt` itself if `b` adds nothing.
 */
export function mergeCrdt(a: SeenCrdt, b: SeenCrdt): CrdtState {
  if (a.crdt === b.crdt) return a.crdt;
  const ours = incarnationsOf(a.crdt);
  const theirs = incarnationsOf(b.crdt);
  const seen = { a: a.seen, b: b.seen };
  const incarnations = mergeAll(ours, theirs, seen);
  if (incarnations === ours) return a.crdt;
  if (incarnations !== undefined) return stateOf(incarnations);
  throw new PgquorumError(
    'invariant_broken',
    'each side has removed the incarnations of the other side, so nothing of the key is left: ' +
      `${[...Object.keys(ours), ...Object.keys(theirs)].join(', ')}`,
  );
}

/** An incarnation that only one side has survives only if the other side has not seen the insert that began it. */
function mergeAll(ours: Incarnations, theirs: Incarnations, seen: SeenBy): Incarnations | undefined {
  const merged: Record<string, Incarnation> = {};
  let same = true;
  for (const dot in ours) {
    const other = theirs[dot];
    const kept = other === undefined && covers(seen.b, dotOf(dot)) ? undefined : ours[dot]!;
    const incarnation =
      kept === undefined || other === undefined ? kept : mergeIncarnations(kept, other, seen);
    if (incarnation !== undefined) merged[dot] = incarnation;
    if (incarnation !== ours[dot]) same = false;
  }
  for (const dot in theirs) {
    if (ours[dot] !== undefined || covers(seen.a, dotOf(dot))) continue;
    merged[dot] = theirs[dot]!;
    same = false;
  }
  return same ? ours : unlessEmpty(merged);
}

export function dotOf(text: string): Dot {
  const point = text.indexOf('.');
  return { origin: Number(text.slice(0, point)) as NodeNumber, counter: Number(text.slice(point + 1)) };
}

/**
 * The incarnation on which operations are executed: the one with the greatest (counter, origin). All nodes that have
 * the same incarnations choose the same one.
 */
export function currentIncarnation(incarnations: Incarnations): string {
  return Object.keys(incarnations).reduce((best, text) => {
    const a = dotOf(best);
    const b = dotOf(text);
    return b.counter > a.counter || (b.counter === a.counter && b.origin > a.origin) ? text : best;
  });
}

/**
 * Returns the dot of each origin's last operation, if `clock` does not cover that dot. If `clock` belongs to a delete,
 * the row was deleted without knowledge of these operations. That is a conflict, which must be recorded.
 */
export function uncovered(state: CrdtState, clock: Clock): Dot[] {
  const last = new Map<number, number>();
  for (const incarnation of Object.values(incarnationsOf(state))) {
    for (const origin in incarnation.ops) {
      const counter = incarnation.ops[origin]!;
      if ((clock[origin] ?? 0) >= counter) continue;
      last.set(Number(origin), Math.max(counter, last.get(Number(origin)) ?? 0));
    }
  }
  return [...last]
    .map(([origin, counter]) => ({ origin: origin as NodeNumber, counter }))
    .sort((a, b) => a.origin - b.origin);
}

/** Whether two states are equal. The order of keys in the JSON does not matter. */
export const sameCrdt = (a: CrdtState, b: CrdtState): boolean =>
  sameJson(incarnationsOf(a), incarnationsOf(b));
