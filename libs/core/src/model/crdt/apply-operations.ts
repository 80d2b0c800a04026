/**
 * Applies operations to a CRDT state, on the node that executes them. Pure. pgquorum.crdt_apply does the same in SQL,
 * and an integration test compares both.
 */
import { unreachable } from '../../platform/errors/error.ts';
import type { Dot, HlcValue } from '../clocks/dot.ts';
import { fieldState, type CrdtFields, type FieldState } from './field.ts';
import { addToCell, addToPair, noCells, noPairs, sumOverflows } from './counters.ts';
import { emptyIncarnation, type Incarnation } from './incarnation.ts';
import { setRegister } from './lww-register.ts';
import { operationProblem, type CrdtProblem, type Operation, type Operations } from './operation.ts';
import { addElement, elementsMax, elementText, removeElement, type Element } from './or-set.ts';
import { currentIncarnation, incarnationsOf, type CrdtState, type Incarnations } from './state.ts';
import { counterParts, greatestRegister, keyedAmounts } from './values.ts';
import { unlessEmpty } from './entries.ts';

export interface ApplyOperations {
  readonly state: CrdtState;
  readonly fields: CrdtFields;
  readonly operations: Operations;
  /** The new dot that identifies these operations. The key's clock `seen` must cover it from now on. */
  readonly dot: Dot;
  readonly hlc: HlcValue;
  /**
   * The request's id as a lower-case UUID, so that the request counts once even if it is repeated on another node. Null
   * if nobody can repeat the request.
   */
  readonly request: string | null;
}

export type AppliedOperations =
  /** `changed` is false if the request was already executed. */
  | { readonly ok: true; readonly state: CrdtState; readonly changed: boolean }
  | { readonly ok: false; readonly problem: CrdtProblem };

/** Applies all operations or none. */
export function applyOperations(input: ApplyOperations): AppliedOperations {
  const { state, fields, operations, dot, request } = input;
  let incarnations = incarnationsOf(state);
  const names = Object.keys(operations).sort();
  for (const field of names) {
    const problem = operationProblem(field, operations[field], fields);
    if (problem !== null) return { ok: false, problem };
  }
  if (request !== null && knowsRequest(incarnations, request)) return { ok: true, state, changed: false };
  const amounts: Record<string, number> = {};
  for (const field of names) {
    const change = changeField(incarnations, field, operations[field]!, input);
    if (!change.ok) return change;
    incarnations = change.incarnations;
    if (change.keyed !== undefined) amounts[field] = change.keyed;
  }
  const incarnation = currentIncarnation(incarnations);
  const ops = { ...incarnations[incarnation]!.ops, [dot.origin]: dot.counter };
  const next: Incarnation = { ...incarnations[incarnation]!, ops };
  const keyed = unlessEmpty(amounts);
  return {
    ok: true,
    changed: true,
    state: {
      ...incarnations,
      [incarnation]:
        request === null || keyed === undefined
          ? next
          : { ...next, k: { ...next.k, [request]: { at: { [dot.origin]: dot.counter }, d: keyed } } },
    },
  };
}

const knowsRequest = (incarnations: Incarnations, request: string): boolean =>
  Object.values(incarnations).some((incarnation) => incarnation.k?.[request] !== undefined);

type Changed =
  | { readonly ok: true; readonly incarnations: Incarnations; readonly keyed?: number }
  | { readonly ok: false; readonly problem: CrdtProblem };

function changeField(
  incarnations: Incarnations,
  field: string,
  operation: Operation,
  input: ApplyOperations,
): Changed {
  if ('increment' in operation) return count(incarnations, field, operation.increment, input);
  if ('decrement' in operation) return count(incarnations, field, -operation.decrement, input);
  if ('add' in operation) return add(incarnations, field, operation.add, input.dot);
  if ('remove' in operation) return { ok: true, incarnations: remove(incarnations, field, operation.remove) };
  if ('set' in operation) {
    const { dot, hlc } = input;
    const r = setRegister(greatestRegister(incarnations, field), { value: operation.set, hlc, dot });
    return {
      ok: true,
      incarnations: withField(incarnations, currentIncarnation(incarnations), field, { r }),
    };
  }
  return unreachable(operation);
}

const overflow = (field: string, detail: string): Changed => ({
  ok: false,
  problem: { code: 'crdt_overflow', field, detail: `crdt.${field}: ${detail}` },
});

function count(incarnations: Incarnations, field: string, amount: number, input: ApplyOperations): Changed {
  const type = input.fields[field] === 'g-counter' ? 'g-counter' : 'pn-counter';
  const beyond = overflow(field, 'the counter would exceed 9007199254740991');
  if (sumOverflows(counterParts(incarnations, keyedAmounts(incarnations), field, type), amount))
    return beyond;
  if (input.request !== null) return { ok: true, incarnations, keyed: amount };
  const counted = addToOwn(incarnations, {
    incarnation: currentIncarnation(incarnations),
    field,
    type,
    node: input.dot.origin,
    amount,
  });
  return counted === null ? beyond : { ok: true, incarnations: counted };
}

export interface OwnAmount {
  readonly incarnation: string;
  readonly field: string;
  readonly type: 'g-counter' | 'pn-counter';
  readonly node: number;
  readonly amount: number;
}

/** Adds an amount to a node's own total (its cell) in a counter field. Null if the result would exceed 2^53 - 1. */
export function addToOwn(
  incarnations: Incarnations,
  { incarnation, field, type, node, amount }: OwnAmount,
): Incarnations | null {
  const state = incarnations[incarnation]!.f?.[field];
  if (type === 'g-counter') {
    const g = addToCell(state?.g ?? noCells, node, amount);
    return g === null ? null : withField(incarnations, incarnation, field, { g });
  }
  const p = addToPair(state?.p ?? noPairs, node, amount);
  return p === null ? null : withField(incarnations, incarnation, field, { p });
}

function add(incarnations: Incarnations, field: string, value: Element, dot: Dot): Changed {
  const incarnation = currentIncarnation(incarnations);
  const elements = incarnations[incarnation]!.f?.[field]?.s ?? {};
  const element = elementText(value)!;
  if (!Object.hasOwn(elements, element) && Object.keys(elements).length >= elementsMax)
    return overflow(field, `the set would have more than ${elementsMax} elements`);
  return {
    ok: true,
    incarnations: withField(incarnations, incarnation, field, { s: addElement(elements, element, dot) }),
  };
}

/** Removes the element from all incarnations, so that it cannot reappear. */
function remove(incarnations: Incarnations, field: string, value: Element): Incarnations {
  const element = elementText(value)!;
  let next = incarnations;
  for (const incarnation in incarnations) {
    const s = incarnations[incarnation]!.f?.[field]?.s;
    if (s !== undefined && Object.hasOwn(s, element))
      next = withField(next, incarnation, field, { s: removeElement(s, element) });
  }
  return next;
}

/** Returns a copy of `incarnations` in which `parts` replace the same parts of one field's state. */
function withField(
  incarnations: Incarnations,
  incarnation: string,
  field: string,
  parts: Partial<FieldState>,
): Incarnations {
  const { f = {}, ...rest } = incarnations[incarnation] ?? emptyIncarnation;
  const { [field]: old, ...others } = f;
  const state = fieldState({ g: old?.g, p: old?.p, r: old?.r, s: old?.s, ...parts });
  const next = unlessEmpty(state === undefined ? others : { ...others, [field]: state });
  return { ...incarnations, [incarnation]: next === undefined ? rest : { ...rest, f: next } };
}
