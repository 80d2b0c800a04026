/** The values that users see: one for each declared CRDT field. pgquorum.crdt_values computes the same in SQL. Pure. */
import { unreachable } from '../../platform/errors/error.ts';
import type { CrdtFields, CrdtType } from './field.ts';
import { mergeAmounts, type Amounts } from './incarnation.ts';
import { mergeRegisters, type Json, type Register } from './lww-register.ts';
import { sortElements } from './or-set.ts';
import { pairParts, sumOf } from './counters.ts';
import { incarnationsOf, type CrdtState, type Incarnations } from './state.ts';

export type CrdtValues = { readonly [field: string]: Json };

/** Contains every declared field: 0, null or [] if no operation was executed on it. */
export function valuesOf(state: CrdtState, fields: CrdtFields): CrdtValues {
  const incarnations = incarnationsOf(state);
  const keyed = keyedAmounts(incarnations);
  return Object.fromEntries(
    Object.entries(fields).map(([field, type]) => [field, valueIn(incarnations, keyed, field, type)]),
  );
}

export function valueOf(state: CrdtState, field: string, type: CrdtType): Json {
  const incarnations = incarnationsOf(state);
  return valueIn(incarnations, keyedAmounts(incarnations), field, type);
}

function valueIn(incarnations: Incarnations, keyed: readonly Amounts[], field: string, type: CrdtType): Json {
  switch (type) {
    case 'g-counter':
    case 'pn-counter':
      return sumOf(counterParts(incarnations, keyed, field, type));
    case 'lww-register':
      return greatestRegister(incarnations, field)?.[0] ?? null;
    case 'or-set':
      return sortElements(
        new Set(
          Object.values(incarnations).flatMap((incarnation) => Object.keys(incarnation.f?.[field]?.s ?? {})),
        ),
      );
    default:
      return unreachable(type);
  }
}

/**
 * The numbers whose sum is the counter's value: the cells of all incarnations, and the amount of each request. A
 * request counts once, even if nodes have executed it in different incarnations.
 */
export function counterParts(
  incarnations: Incarnations,
  keyed: readonly Amounts[],
  field: string,
  type: 'g-counter' | 'pn-counter',
): number[] {
  const cells = Object.values(incarnations).flatMap((incarnation) => {
    const state = incarnation.f?.[field];
    return type === 'g-counter' ? Object.values(state?.g ?? {}) : pairParts(state?.p ?? {});
  });
  const amounts = keyed.map((d) => d[field] ?? 0).filter((amount) => type === 'pn-counter' || amount > 0);
  return [...cells, ...amounts];
}

/** The amounts of each distinct request. */
export function keyedAmounts(incarnations: Incarnations): Amounts[] {
  const amounts = new Map<string, Amounts>();
  for (const incarnation of Object.values(incarnations)) {
    for (const request in incarnation.k) {
      const other = amounts.get(request);
      const { d } = incarnation.k[request]!;
      amounts.set(request, other === undefined ? d : mergeAmounts(other, d));
    }
  }
  return [...amounts.values()];
}

export function greatestRegister(incarnations: Incarnations, field: string): Register | null {
  const registers = Object.values(incarnations).flatMap((incarnation) =>
    incarnation.f?.[field]?.r === undefined ? [] : [incarnation.f[field].r],
  );
  return registers.length === 0 ? null : registers.reduce(mergeRegisters);
}
