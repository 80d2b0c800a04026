/**
 * Compiles metadata filters to SQL conditions with bound values. Pure.
 *
 * `{field: value}` means equality. A field may be a path, `a.b`. Comparisons only match values of the same type:
 * `{"age": {"$gt": 5}}` does not match the text "6". Texts are compared by code point, so the result is the same on
 * every node, whatever its collation. `$ne` and `$not` also match if the field is missing.
 *
 * In a collection with CRDT fields, `crdt.views` is the value of the field `views`, and `crdt.title.de` is a path
 * within a register. Every other path is metadata.
 */
import type { CrdtFields } from '../../model/crdt/field.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { checkJson } from '../writes/item.ts';
import { invalid, isObject } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';

const levelsMax = 16;
const conditionsMax = 256;
/** The index gets a copy of the field's name for each value of `$in`, so a long name would fill the memory. */
const fieldLengthMax = 1024;
/** `$in` with more values than this does not use the index, which is searched once for each value. */
const indexedValuesMax = 1000;

export type Filter = Readonly<Record<string, unknown>>;

/** Binds a value and returns its placeholder, e.g. `$3`. */
export type Bind = (value: unknown) => string;

export interface FilterTarget {
  readonly bind: Bind;
  /** The column of the metadata. */
  readonly column: string;
  /**
   * Returns a condition that uses an index to find the rows that contain one of several documents. It is used at most
   * once in a filter, for a condition that all rows must meet.
   */
  readonly lookUp?: ((documents: string) => string) | undefined;
  /** CRDT fields with their types, and the SQL expression of their state. */
  readonly crdt?: { readonly fields: CrdtFields; readonly state: string } | undefined;
}

interface State extends FilterTarget {
  /** Shared by all parts of a filter. */
  readonly used: { conditions: number; isLookedUp: boolean };
}

export const compileFilter = (filter: unknown, target: FilterTarget): string =>
  compileObject(filter, { ...target, used: { conditions: 0, isLookedUp: false } }, 'filter', 1);

const unknownOperator = (path: string): PgquorumError =>
  new PgquorumError(
    'unknown_field',
    `${path} is no operator here: a field takes $eq, $ne, $gt, $gte, $lt, $lte, $in, $exists and $contains, and ` +
      'filters are combined with $and, $or and $not',
  );

function compileObject(filter: unknown, state: State, path: string, level: number): string {
  if (!isObject(filter) || isRawNumber(filter)) throw invalid(`${path}: must be an object`);
  if (level > levelsMax) throw invalid(`${path}: is nested more than ${levelsMax} levels deep`);
  const parts = Object.entries(filter).map(([key, value]) => {
    if (key.length > fieldLengthMax)
      throw invalid(`${path}: has a field name of more than ${fieldLengthMax} characters`);
    const here = `${path}.${key}`;
    if (key === '$and' || key === '$or') return compileList(key, value, state, here, level);
    if (key === '$not')
      return `not coalesce(${compileObject(value, { ...state, lookUp: undefined }, here, level + 1)}, false)`;
    if (key.startsWith('$')) throw unknownOperator(here);
    return compileField(key, value, state, here);
  });
  if (parts.length > 0) return `(${parts.join(' and ')})`;
  countCondition(state);
  return 'true';
}

/** An empty filter counts too. Postgres plans a huge statement for a long time, and cannot be cancelled meanwhile. */
function countCondition({ used }: State): void {
  if (++used.conditions > conditionsMax) throw invalid(`filter: has more than ${conditionsMax} conditions`);
}

function compileList(key: '$and' | '$or', value: unknown, state: State, path: string, level: number): string {
  if (!Array.isArray(value) || value.length === 0)
    throw invalid(`${path}: must be an array with at least one filter`);
  const inner = key === '$and' ? state : { ...state, lookUp: undefined };
  const parts = value.map((one, at) => compileObject(one, inner, `${path}.${at}`, level + 1));
  return `(${parts.join(key === '$and' ? ' and ' : ' or ')})`;
}

const isOperators = (value: unknown): value is Readonly<Record<string, unknown>> =>
  isObject(value) && !isRawNumber(value) && Object.keys(value).some((key) => key.startsWith('$'));

function compileField(field: string, value: unknown, state: State, path: string): string {
  const names = field.split('.');
  if (names.some((name) => name === '')) throw invalid(`${path}: is not a valid field name`);
  checkValue(names, path);
  const where = placeOf(names, state, path);
  if (!isOperators(value)) return compileOperator({ ...where, operator: '$eq', operand: value, state, path });
  return `(${Object.entries(value)
    .map(([operator, operand]) =>
      compileOperator({ ...where, operator, operand, state, path: `${path}.${operator}` }),
    )
    .join(' and ')})`;
}

/** The SQL expression of a JSON document, and a path within it. */
interface Place {
  readonly document: string;
  readonly names: readonly string[];
  /**
   * Whether the containment operator `@>` can find the values there. An index on the column serves it. It does not
   * support positions in arrays.
   */
  readonly isContained: boolean;
}

const isPosition = (name: string): boolean => /^-?\d+$/.test(name);

function placeOf(names: readonly string[], { bind, column, crdt }: State, path: string): Place {
  const [first, field, ...rest] = names;
  if (crdt === undefined || first !== 'crdt' || field === undefined)
    return { document: column, names, isContained: !names.some(isPosition) };
  const type = Object.hasOwn(crdt.fields, field) ? crdt.fields[field] : undefined;
  if (type === undefined)
    throw new PgquorumError('crdt_unknown_field', `${path}: the collection declares no such CRDT field`);
  return {
    document: `pgquorum.crdt_value(${crdt.state}, ${bind(field)}::text, ${bind(type)}::text)`,
    names: rest,
    isContained: false,
  };
}

interface Comparison extends Place {
  readonly operator: string;
  readonly operand: unknown;
  readonly state: State;
  readonly path: string;
}

const orders: Readonly<Record<string, string>> = { $gt: '>', $gte: '>=', $lt: '<', $lte: '<=' };

function compileOperator(comparison: Comparison): string {
  const { operator, operand, state, path } = comparison;
  countCondition(state);
  checkValue(operand, path);
  switch (operator) {
    case '$eq':
      return equals(comparison);
    case '$ne':
      return `not coalesce(${equals(comparison)}, false)`;
    case '$in':
      return isOneOf(comparison);
    case '$exists':
      if (typeof operand !== 'boolean') throw invalid(`${path}: must be true or false`);
      return `${fieldSql(comparison)} is ${operand ? 'not ' : ''}null`;
    case '$contains':
      return contains(comparison);
    case '$gt':
    case '$gte':
    case '$lt':
    case '$lte':
      return compare(comparison, orders[operator]!);
    default:
      throw unknownOperator(path);
  }
}

const fieldSql = ({ document, names, state }: Comparison): string =>
  `(${document} #> ${state.bind(names)}::text[])`;

/** Compares scalars by containment, which an index on the metadata serves. Compares arrays and objects by equality. */
function equals(comparison: Comparison): string {
  const { document, names, isContained, operand, state } = comparison;
  return isScalar(operand) && isContained
    ? `${document} @> ${state.bind(within(names, operand))}::jsonb`
    : `coalesce(${fieldSql(comparison)} = ${state.bind(JSON.stringify(operand))}::jsonb, false)`;
}

/**
 * The condition on the field compares a row with all values at once, which is fast. The index is searched separately
 * for each value: in a single condition for all values, the server would compare each row that it finds with all of
 * them.
 */
function isOneOf(comparison: Comparison): string {
  const { names, isContained, operand, state, path } = comparison;
  if (!Array.isArray(operand)) throw invalid(`${path}: must be an array`);
  const isIn = `coalesce(${fieldSql(comparison)} =
    any(${state.bind(operand.map((one) => JSON.stringify(one)))}::jsonb[]), false)`;
  if (state.lookUp === undefined || state.used.isLookedUp || !isContained || !isIndexed(operand)) return isIn;
  state.used.isLookedUp = true;
  const documents = `${state.bind(operand.map((one) => within(names, one)))}::jsonb[]`;
  return `(${isIn} and ${state.lookUp(documents)})`;
}

const isIndexed = (values: readonly unknown[]): boolean =>
  values.length <= indexedValuesMax && values.every(isScalar);

/** Containment alone would also match parts of elements: `{"a": 1}` in `[{"a": 1, "b": 2}]`. */
function contains(comparison: Comparison): string {
  const { document, names, isContained, operand, state } = comparison;
  const elements = (): string => {
    const field = fieldSql(comparison);
    return `jsonb_array_elements(case jsonb_typeof(${field}) when 'array' then ${field} end)`;
  };
  const isElement = () =>
    `exists (select from ${elements()} e where e = ${state.bind(JSON.stringify(operand))}::jsonb)`;
  if (!isContained) return isElement();
  const found = `${document} @> ${state.bind(within(names, [operand]))}::jsonb`;
  return isScalar(operand) ? found : `(${found} and ${isElement()})`;
}

/**
 * Whether an index on the metadata can find the rows that pass. It must serve at least one condition that all rows have
 * to meet.
 */
export function isServedByIndex(filter: unknown): boolean {
  if (!isObject(filter)) return false;
  return Object.entries(filter).some(([field, value]) => {
    if (field === '$and') return Array.isArray(value) && value.some(isServedByIndex);
    if (field.startsWith('$') || field.split('.').some(isPosition)) return false;
    if (!isOperators(value)) return isScalar(value);
    const { $eq, $in, $contains } = value;
    return (
      ($eq !== undefined && isScalar($eq)) ||
      $contains !== undefined ||
      (Array.isArray($in) && isIndexed($in))
    );
  });
}

/** Whether a valid filter is empty, however that is written: `{"$and": [{}]}`, `{"$or": [{}, …]}`. */
export const passesAll = (filter: Filter): boolean => constantOf(filter) === true;

/** The result that a filter has for every row. Null if it depends on the row. */
function constantOf(filter: Filter): boolean | null {
  const parts = Object.entries(filter).map(([key, value]) => {
    if (key === '$and' || key === '$or') return combined((value as Filter[]).map(constantOf), key === '$or');
    if (key !== '$not')
      return isOperators(value) && (value['$in'] as unknown[] | undefined)?.length === 0 ? false : null;
    const inner = constantOf(value as Filter);
    return inner === null ? null : !inner;
  });
  return combined(parts, false);
}

/** `decisive` is the value of one part that decides the whole: true for `or`, false for `and`. */
const combined = (parts: readonly (boolean | null)[], decisive: boolean): boolean | null =>
  parts.includes(decisive) ? decisive : parts.includes(null) ? null : !decisive;

const isScalar = (value: unknown): boolean =>
  typeof value !== 'object' || value === null || isRawNumber(value);

/** A document that contains only this value, at this path. */
const within = (names: readonly string[], value: unknown): string =>
  names.reduceRight<string>((inner, name) => `{${JSON.stringify(name)}:${inner}}`, JSON.stringify(value));

function compare(comparison: Comparison, order: string): string {
  const { operand, state, path } = comparison;
  const field = fieldSql(comparison);
  if (typeof operand === 'number' || isRawNumber(operand))
    return `coalesce(jsonb_typeof(${field}) = 'number'
      and ${field} ${order} ${state.bind(JSON.stringify(operand))}::jsonb, false)`;
  if (typeof operand === 'string')
    return `coalesce(jsonb_typeof(${field}) = 'string'
      and (${field} #>> '{}') collate "C" ${order} ${state.bind(operand)}::text, false)`;
  throw invalid(`${path}: must be a number or a string`);
}

function checkValue(value: unknown, path: string): void {
  if (value === undefined) throw invalid(`${path}: has no value`);
  try {
    checkJson(value, 1);
  } catch {
    throw invalid(`${path}: has a value that metadata cannot store`);
  }
}
