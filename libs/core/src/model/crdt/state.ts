/**
 * The CRDT state of a key, as stored in the column `crdt` of its version table. Pure.
 *
 * The state consists of lives. A life begins when the row is inserted, and has the dot of that insert as its name. It
 * contains all operations on the CRDT fields since then.
 *
 * Operations draw their dots from the same sequence as writes of rows. So the key's `seen` is also the causal context
 * of this state: if one side has seen a life, an addition or a request but does not have it, it was removed. This only
 * works if a state is always sent and merged as a whole, together with a `seen` that covers all its dots.
 *
 * A key has several lives after nodes have inserted it concurrently. All of them count until an insert that has seen
 * them replaces them. A deleted row keeps its lives, so that concurrent operations are not lost if the deletion loses.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { covers, type Clock } from '../clocks/clock.ts';
import { dotText, type Dot, type NodeNumber } from '../clocks/dot.ts';
import { sameJson } from '../same-json.ts';
import type { SeenBy } from './dots.ts';
import { emptyIncarnation, mergeIncarnations, type Incarnation } from './incarnation.ts';
import { unlessEmpty } from './entries.ts';

/** Dot of the insert -> life. */
export type Lives = { readonly [dot: string]: Incarnation };
/**
 * Null means `{"0.0": {}}`: the row existed before its collection had CRDT fields, and no operation was executed on it
 * yet.
 */
export type CrdtState = Lives | null;

/** A state and its causal context. */
export interface SeenCrdt {
  readonly crdt: CrdtState;
  readonly seen: Clock;
}

/** The name of a life that began before the collection had CRDT fields. Every node has seen this dot. */
const firstDot = '0.0';
const firstLife: Lives = Object.freeze({ [firstDot]: emptyIncarnation });

export const livesOf = (state: CrdtState): Lives => state ?? firstLife;

export const stateOf = (lives: Lives): CrdtState => {
  const keys = Object.keys(lives);
  return keys.length === 1 && keys[0] === firstDot && Object.keys(lives[firstDot]!).length === 0
    ? null
    : lives;
};

/** The state after an insert without an existing row. It replaces all earlier lives that the inserting node has. */
export const newLife = (insert: Dot): CrdtState => ({ [dotText(insert)]: emptyIncarnation });

/**
 * Commutative, associative and idempotent for all states that nodes can reach. Returns `a.crdt` itself if `b` adds
 * nothing.
 */
export function mergeCrdt(a: SeenCrdt, b: SeenCrdt): CrdtState {
  if (a.crdt === b.crdt) return a.crdt;
  const [ours, theirs] = [livesOf(a.crdt), livesOf(b.crdt)];
  const seen = { a: a.seen, b: b.seen };
  const lives = mergeLives(ours, theirs, seen);
  if (lives === ours) return a.crdt;
  if (lives !== undefined) return stateOf(lives);
  throw new PgquorumError(
    'invariant_broken',
    'each side has removed the lives of the other side, so nothing of the key is left: ' +
      `${[...Object.keys(ours), ...Object.keys(theirs)].join(', ')}`,
  );
}

/** If one side does not have a life, the life survives only if that side has not seen its insert. */
function mergeLives(ours: Lives, theirs: Lives, seen: SeenBy): Lives | undefined {
  const merged: Record<string, Incarnation> = {};
  let same = true;
  for (const dot in ours) {
    const other = theirs[dot];
    const kept = other === undefined && covers(seen.b, dotOf(dot)) ? undefined : ours[dot]!;
    const life = kept === undefined || other === undefined ? kept : mergeIncarnations(kept, other, seen);
    if (life !== undefined) merged[dot] = life;
    if (life !== ours[dot]) same = false;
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
 * The life on which operations are executed: the one with the greatest (counter, origin). All nodes that have the same
 * lives choose the same one.
 */
export function currentLife(lives: Lives): string {
  return Object.keys(lives).reduce((best, text) => {
    const [a, b] = [dotOf(best), dotOf(text)];
    return b.counter > a.counter || (b.counter === a.counter && b.origin > a.origin) ? text : best;
  });
}

/**
 * Operations that a clock does not cover, only the last one of each origin. If the clock of a deletion does not cover
 * them, the deletion was made without knowing them. That is a conflict, which must be recorded.
 */
export function uncovered(state: CrdtState, clock: Clock): Dot[] {
  const last = new Map<number, number>();
  for (const life of Object.values(livesOf(state))) {
    for (const origin in life.ops) {
      const counter = life.ops[origin]!;
      if ((clock[origin] ?? 0) >= counter) continue;
      last.set(Number(origin), Math.max(counter, last.get(Number(origin)) ?? 0));
    }
  }
  return [...last]
    .map(([origin, counter]) => ({ origin: origin as NodeNumber, counter }))
    .sort((a, b) => a.origin - b.origin);
}

/** Whether two states are equal. The order of keys in the JSON does not matter. */
export const sameCrdt = (a: CrdtState, b: CrdtState): boolean => sameJson(livesOf(a), livesOf(b));
