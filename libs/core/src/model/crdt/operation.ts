/**
 * Checks operations on CRDT fields, as users send them: `{field: {increment | decrement: n} | {add | remove: v} | {set:
 * v}}`. Pure. Functions return problems instead of throwing. The codes match the SQLSTATEs that the SQL functions
 * raise.
 */
import { isObject } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';
import type { CrdtFields, CrdtType } from './field.ts';
import { isAmount } from './counters.ts';
import type { Json } from './lww-register.ts';
import { elementBytesMax, elementsMax, elementText, type Element } from './or-set.ts';

export type Operation =
  | { readonly increment: number }
  | { readonly decrement: number }
  | { readonly add: Element }
  | { readonly remove: Element }
  | { readonly set: Json };
/** At most one operation per field. */
export type Operations = { readonly [field: string]: Operation };
export type Verb = 'increment' | 'decrement' | 'add' | 'remove' | 'set';

export type CrdtProblemCode =
  'crdt_unknown_field' | 'crdt_wrong_operation' | 'crdt_bad_value' | 'crdt_overflow';

export interface CrdtProblem {
  readonly code: CrdtProblemCode;
  /** Null if the problem is not about one field. */
  readonly field: string | null;
  readonly detail: string;
}

export type ParsedOperations =
  | { readonly ok: true; readonly operations: Operations }
  | { readonly ok: false; readonly problem: CrdtProblem };

export const verbsOf: Readonly<Record<CrdtType, readonly Verb[]>> = {
  'g-counter': ['increment'],
  'pn-counter': ['increment', 'decrement'],
  'lww-register': ['set'],
  'or-set': ['add', 'remove'],
};

export const registerBytesMax = 64 * 1024;
export const registerLevelsMax = 64;

/** Parses the member `crdt` of a request body. Reports the first wrong field, in the order of the names. */
export function parseOperations(body: unknown, fields: CrdtFields): ParsedOperations {
  const refused = (problem: CrdtProblem): ParsedOperations => ({ ok: false, problem });
  if (!isObject(body) || isRawNumber(body))
    return refused(badValue(null, 'crdt: must be an object that maps field names to operations'));
  const names = Object.keys(body).sort();
  if (names.length === 0) return refused(badValue(null, 'crdt: must contain at least one field'));
  for (const field of names) {
    const problem = operationProblem(field, body[field], fields);
    if (problem !== null) return refused(problem);
  }
  return { ok: true, operations: body as Operations };
}

/** The problem with one operation, or null. */
export function operationProblem(field: string, operation: unknown, fields: CrdtFields): CrdtProblem | null {
  const type = Object.hasOwn(fields, field) ? fields[field] : undefined;
  if (type === undefined) return unknownField(field);
  if (!isObject(operation) || isRawNumber(operation) || Object.keys(operation).length !== 1)
    return wrongOperation(field, type);
  const verb = Object.keys(operation)[0] as Verb;
  if (!verbsOf[type].includes(verb)) return wrongOperation(field, type);
  const problem = valueProblem(verb, operation[verb]);
  return problem === null ? null : badValue(field, `crdt.${field}.${verb}: ${problem}`);
}

/**
 * Checks the values that a request wants to assign to CRDT fields, and returns the first problem or null. The values
 * have the form that a read returns. This does not check whether operations can bring a field to the wanted value,
 * because that depends on the field's current state.
 */
export function valuesProblem(values: unknown, fields: CrdtFields): CrdtProblem | null {
  if (!isObject(values) || isRawNumber(values))
    return badValue(null, 'crdt: must be an object that maps field names to values');
  for (const field of Object.keys(values).sort()) {
    const type = Object.hasOwn(fields, field) ? fields[field] : undefined;
    const problem = type === undefined ? unknownField(field) : valueOfTypeProblem(field, type, values[field]);
    if (problem !== null) return problem;
  }
  return null;
}

function valueOfTypeProblem(field: string, type: CrdtType, value: unknown): CrdtProblem | null {
  if (type === 'lww-register') return operationProblem(field, { set: value }, { [field]: type });
  if (type === 'or-set') {
    if (!Array.isArray(value)) return badValue(field, `crdt.${field}: must be an array`);
    if (value.length > elementsMax)
      return badValue(field, `crdt.${field}: must have at most ${elementsMax} elements`);
    const wrong = value.find((element) => elementText(element) === null);
    return wrong === undefined ? null : operationProblem(field, { add: wrong }, { [field]: type });
  }
  const isCount = Number.isSafeInteger(value) && (type === 'pn-counter' || (value as number) >= 0);
  return isCount ? null : badValue(field, `crdt.${field}: must be a valid value of a ${type}`);
}

const unknownField = (field: string): CrdtProblem => ({
  code: 'crdt_unknown_field',
  field,
  detail: `crdt.${field}: the collection declares no such field`,
});

const badValue = (field: string | null, detail: string): CrdtProblem => ({
  code: 'crdt_bad_value',
  field,
  detail,
});

const wrongOperation = (field: string, type: CrdtType): CrdtProblem => ({
  code: 'crdt_wrong_operation',
  field,
  detail:
    `crdt.${field}: must be an object with one of the operations ${verbsOf[type].join(', ')}, because the field ` +
    `is a ${type}`,
});

function valueProblem(verb: Verb, value: unknown): string | null {
  switch (verb) {
    case 'increment':
    case 'decrement':
      return isAmount(value) ? null : 'must be a whole number from 1 to 9007199254740991';
    case 'add':
    case 'remove':
      return elementText(value) === null
        ? `must be a string of at most ${elementBytesMax} bytes as JSON, a boolean, or a whole number of at most ` +
            '9007199254740991'
        : null;
    case 'set':
      return registerProblem(value, 1) ?? sizeProblem(value);
  }
}

const sizeProblem = (value: unknown): string | null =>
  Buffer.byteLength(JSON.stringify(value)) > registerBytesMax
    ? `is larger than ${registerBytesMax} bytes`
    : null;

/** Refuses what jsonb cannot store, and numbers that some nodes would round and others not. */
function registerProblem(value: unknown, level: number): string | null {
  if (value === undefined) return 'is missing';
  if (typeof value === 'string') return textProblem(value);
  if (typeof value === 'number') return Number.isFinite(value) ? null : 'has a number that is not finite';
  if (typeof value === 'boolean' || value === null) return null;
  if (typeof value !== 'object') return 'must be JSON';
  if (isRawNumber(value)) return 'has a number with more digits than a double can store';
  if (level > registerLevelsMax) return `has more than ${registerLevelsMax} levels`;
  for (const [key, inner] of Object.entries(value)) {
    const problem = textProblem(key) ?? registerProblem(inner, level + 1);
    if (problem !== null) return problem;
  }
  return null;
}

function textProblem(text: string): string | null {
  if (text.includes('\0')) return 'contains the character NUL';
  return text.isWellFormed() ? null : 'contains an unpaired surrogate';
}

export const crdtFieldsMax = 64;
