/**
 * The state of one CRDT field. Each node stores what it adds under its own node number, so merging the states of
 * several nodes loses nothing. The rules of each type are in separate files. Pure.
 *
 * The state has a part for each type that the field ever had. Only the part of the declared type is read. So if a field
 * is declared again with another type, the field starts empty, and nodes that learn the new type at different times
 * still agree.
 *
 * Empty values (a set without elements, a field without parts) are left out, so that equal states are equal JSON.
 */
import { mergeCells, mergePairs, type Cells, type Pairs } from './counters.ts';
import { mergeRegisters, type Register } from './lww-register.ts';
import { mergeElements, type Elements } from './or-set.ts';
import type { SeenBy } from './dots.ts';
import { mergeEntries, unlessEmpty } from './entries.ts';

export const crdtTypes = ['g-counter', 'pn-counter', 'lww-register', 'or-set'] as const;
export type CrdtType = (typeof crdtTypes)[number];

/** The fields that a collection declares (`conflicts.crdt`). */
export type CrdtFields = { readonly [field: string]: CrdtType };

export interface FieldState {
  readonly g?: Cells;
  readonly p?: Pairs;
  readonly r?: Register;
  readonly s?: Elements;
}

export type FieldStates = { readonly [field: string]: FieldState };

const either = <T>(a: T | undefined, b: T | undefined, merge: (a: T, b: T) => T): T | undefined =>
  a === undefined ? b : b === undefined ? a : merge(a, b);

/** Returns undefined if the merged state is empty. */
function mergeFieldStates(a: FieldState = none, b: FieldState = none, seen: SeenBy): FieldState | undefined {
  const g = either(a.g, b.g, mergeCells);
  const p = either(a.p, b.p, mergePairs);
  const r = either(a.r, b.r, mergeRegisters);
  const s = mergeElements(a.s, b.s, seen);
  return g === a.g && p === a.p && r === a.r && s === a.s && a !== none ? a : fieldState({ g, p, r, s });
}

/** Leaves out parts that are undefined. */
export function fieldState(parts: {
  readonly g: Cells | undefined;
  readonly p: Pairs | undefined;
  readonly r: Register | undefined;
  readonly s: Elements | undefined;
}): FieldState | undefined {
  const state: { -readonly [P in keyof FieldState]: FieldState[P] } = {};
  if (parts.g !== undefined) state.g = parts.g;
  if (parts.p !== undefined) state.p = parts.p;
  if (parts.r !== undefined) state.r = parts.r;
  if (parts.s !== undefined) state.s = parts.s;
  return unlessEmpty(state);
}

const none: FieldState = Object.freeze({});

/** Merges all fields of both sides. Returns undefined if nothing is left. */
export const mergeFields = (
  a: FieldStates | undefined,
  b: FieldStates | undefined,
  seen: SeenBy,
): FieldStates | undefined =>
  mergeEntries<FieldState>(a, b, (ours, theirs) => mergeFieldStates(ours, theirs, seen));
