/**
 * Moves the operations that a restored node has made under its old number to its new one. Other nodes may know the same
 * dots, and greater cells of the old number, from operations that the node has lost. Pure.
 *
 * Invariant: the fields keep their values, and the old number keeps only what it had before these operations.
 */
import { dotText, type Dot } from '../clocks/dot.ts';
import type { Cells, Pair, Pairs } from './counters.ts';
import type { Dots } from './dots.ts';
import { fieldState, type FieldState } from './field.ts';
import type { Incarnation } from './incarnation.ts';
import { dotOf, incarnationsOf, stateOf, type CrdtState } from './state.ts';

export interface Renumbering {
  readonly oldNumber: number;
  /** The later counters of the old number belong to the operations that move. */
  readonly lastConfirmed: number;
  /** The new dot of all these operations. */
  readonly dot: Dot;
}

/** `before` is the state before the first operation that moves. */
export function renumberFields(state: CrdtState, before: CrdtState, renumbering: Renumbering): CrdtState {
  const entries = Object.entries(incarnationsOf(state)).map(([name, incarnation]) => {
    const { origin, counter } = dotOf(name);
    return [
      moves(origin, counter, renumbering) ? dotText(renumbering.dot) : name,
      renumberIncarnation(incarnation, before?.[name] ?? {}, renumbering),
    ] as const;
  });
  return stateOf(Object.fromEntries(entries));
}

const moves = (origin: number, counter: number, { oldNumber, lastConfirmed }: Renumbering): boolean =>
  origin === oldNumber && counter > lastConfirmed;

const mapValues = <T>(
  entries: Readonly<Record<string, T>>,
  map: (value: T, key: string) => T,
): Record<string, T> =>
  Object.fromEntries(Object.entries(entries).map(([key, value]) => [key, map(value, key)]));

/** Sets the entries of both numbers. If `kept` is undefined, the old number gets none. */
function split<T>(
  entries: Readonly<Record<string, T>>,
  { kept, moved }: { readonly kept: T | undefined; readonly moved: T },
  { oldNumber, dot }: Renumbering,
): Record<string, T> {
  const { [oldNumber]: _, ...others } = entries;
  return { ...others, ...(kept !== undefined && { [oldNumber]: kept }), [dot.origin]: moved };
}

/** `kept` is the counter that remains for the old number. */
export function renumberDots(dots: Dots, renumbering: Renumbering, kept?: number): Dots {
  const { oldNumber, lastConfirmed, dot } = renumbering;
  return (dots[oldNumber] ?? 0) > lastConfirmed
    ? split(dots, { kept, moved: dot.counter }, renumbering)
    : dots;
}

function renumberIncarnation(
  { ops, f, k }: Incarnation,
  before: Incarnation,
  renumbering: Renumbering,
): Incarnation {
  return {
    ...(ops && { ops: renumberDots(ops, renumbering, before.ops?.[renumbering.oldNumber]) }),
    ...(f && { f: mapValues(f, (field, name) => renumberField(field, before.f?.[name] ?? {}, renumbering)) }),
    ...(k && { k: mapValues(k, ({ at, d }) => ({ at: renumberDots(at, renumbering), d })) }),
  };
}

function renumberField({ g, p, r, s }: FieldState, before: FieldState, renumbering: Renumbering): FieldState {
  const { oldNumber, dot } = renumbering;
  return fieldState({
    g: g && renumberCells(g, before.g?.[oldNumber], renumbering),
    p: p && renumberPairs(p, before.p?.[oldNumber], renumbering),
    r: r && moves(r[2], r[3], renumbering) ? [r[0], r[1], dot.origin, dot.counter] : r,
    s: s && mapValues(s, (dots) => renumberDots(dots, renumbering)),
  })!;
}

function renumberCells(cells: Cells, kept: number | undefined, renumbering: Renumbering): Cells {
  const { oldNumber, dot } = renumbering;
  const moved = (cells[oldNumber] ?? 0) - (kept ?? 0) + (cells[dot.origin] ?? 0);
  return moved === 0 ? cells : split(cells, { kept, moved }, renumbering);
}

function renumberPairs(pairs: Pairs, kept: Pair | undefined, renumbering: Renumbering): Pairs {
  const { oldNumber, dot } = renumbering;
  const movedOf = (side: 0 | 1): number =>
    (pairs[oldNumber]?.[side] ?? 0) - (kept?.[side] ?? 0) + (pairs[dot.origin]?.[side] ?? 0);
  const moved: Pair = [movedOf(0), movedOf(1)];
  return moved.every((total) => total === 0) ? pairs : split(pairs, { kept, moved }, renumbering);
}
