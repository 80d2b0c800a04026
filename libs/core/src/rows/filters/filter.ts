/**
 * Parses a filter to a tree of conditions, and refuses invalid filters. Pure. filter-sql.ts makes SQL of the tree.
 *
 * The operators are MongoDB's, and so is their meaning (docs/guides/search.md). The parser turns each negative operator
 * into `not` of a positive one. So `$ne` matches an array only if none of its elements is equal.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid, isObject } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';
import { checkJson, metadataLevelsMax } from '../../quorum/index.ts';
import { checkNotForeign } from './foreign-filter.ts';

const levelsMax = 16;
const conditionsMax = 256;
/**
 * Limits the length of a field name. The index lookup repeats the name for each value of `$in`, so a long name would
 * fill the memory.
 */
const fieldLengthMax = 1024;
/** Limits the array positions in a field's path, because each one needs a subquery. */
const positionsMax = 4;

export type Filter = Readonly<Record<string, unknown>>;

/** Binds a value and returns its placeholder, e.g. `$3`. */
export type Bind = (value: unknown) => string;

export type Order = '>' | '>=' | '<' | '<=';

export type Comparison = {
  /** The parts of the field's name. The first may be `$id` or `$columns`. */
  readonly names: readonly string[];
  /** The position of the comparison in the request, for error messages. */
  readonly path: string;
} & (
  | { readonly kind: 'in'; readonly values: readonly unknown[] }
  | { readonly kind: 'order'; readonly order: Order; readonly value: unknown }
  | { readonly kind: 'contains'; readonly value: unknown }
  | { readonly kind: 'exists' }
);

export type Condition =
  /** Never has another `and` as a direct part. An `and` without parts is true. */
  | { readonly kind: 'and'; readonly parts: readonly Condition[] }
  | { readonly kind: 'or'; readonly parts: readonly Condition[] }
  | { readonly kind: 'not'; readonly part: Condition }
  /** Limits the rows to a tenant. Only tenant-filter.ts adds this condition, at the top of a filter. */
  | { readonly kind: 'tenant'; readonly tenant: string }
  /** For `groupBy`: the row has a value in `field` that is not among `values`. */
  | { readonly kind: 'other-group'; readonly field: string; readonly values: readonly unknown[] }
  | Comparison;

/**
 * The value of `$group`, which only page.ts adds to a filter. It is a class, so that a caller cannot send it as JSON.
 */
export class GroupCondition {
  readonly kind: 'in' | 'other-group';
  readonly field: string;
  readonly values: readonly unknown[];

  constructor({ kind, field, values }: GroupCondition) {
    this.kind = kind;
    this.field = field;
    this.values = values;
  }
}

/** Where the parser is. `used` is shared by all parts of a filter. */
interface Place {
  readonly path: string;
  readonly level: number;
  readonly used: { conditions: number };
}

export const parseFilter = (filter: unknown): Condition =>
  parseObject(filter, { path: 'filter', level: 1, used: { conditions: 0 } });

const unknownOperator = (path: string): PgquorumError =>
  new PgquorumError(
    'unknown_field',
    `${path} is no operator here: a field, $id and $columns.<name> take $eq, $ne, $gt, $gte, $lt, $lte, $in, $nin, ` +
      '$exists and $contains, and filters are combined with $and, $or and $not',
  );

function allOf(conditions: readonly Condition[]): Condition {
  const parts = conditions.flatMap((condition) => (condition.kind === 'and' ? condition.parts : [condition]));
  return parts.length === 1 ? parts[0]! : { kind: 'and', parts };
}

const not = (part: Condition): Condition => ({ kind: 'not', part });

function deeper(place: Place): Place {
  if (place.level >= levelsMax) throw invalid(`${place.path}: is nested more than ${levelsMax} levels deep`);
  return { ...place, level: place.level + 1 };
}

function parseObject(filter: unknown, place: Place): Condition {
  const { path } = place;
  if (!isFields(filter)) throw invalid(`${path}: must be an object`);
  const entries = Object.entries(filter);
  if (entries.some(([key]) => key.length > fieldLengthMax))
    throw invalid(`${path}: has a field name of more than ${fieldLengthMax} characters`);
  if (entries.length === 0) countCondition(place);
  const { $tenant: _, $group: __, ...sent } = filter;
  checkNotForeign(sent, path);
  return allOf(
    entries.map(([key, value]): Condition => {
      const here = { ...place, path: `${path}.${key}` };
      if (key === '$tenant' && place.level === 1) return { kind: 'tenant', tenant: value as string };
      if (value instanceof GroupCondition) return parseGroup(value, here);
      if (key === '$not') return not(parseObject(value, deeper(here)));
      if (key !== '$and' && key !== '$or') return parseField(key, value, here);
      if (!Array.isArray(value) || value.length === 0)
        throw invalid(`${here.path}: must be an array with at least one filter`);
      const parts = value.map((part, at) =>
        parseObject(part, deeper({ ...here, path: `${here.path}.${at}` })),
      );
      return key === '$and' ? allOf(parts) : { kind: 'or', parts };
    }),
  );
}

/** `$group` does not count towards `conditionsMax`, since the caller's filter may already be at that limit. */
const parseGroup = ({ kind, field, values }: GroupCondition, place: Place): Condition =>
  kind === 'in'
    ? parseField(field, { $in: values }, { ...place, used: { conditions: 0 } })
    : { kind, field, values };

/**
 * Throws if the filter has too many conditions. An empty filter counts as one. Postgres plans a huge statement for a
 * long time, and cannot be cancelled meanwhile.
 */
function countCondition({ used }: Place): void {
  if (++used.conditions > conditionsMax) throw invalid(`filter: has more than ${conditionsMax} conditions`);
}

const isFields = (value: unknown): value is Filter => isObject(value) && !isRawNumber(value);

const isOperators = (value: unknown): value is Filter =>
  isFields(value) && Object.keys(value).some((key) => key.startsWith('$'));

export const isScalar = (value: unknown): boolean => !isFields(value) && !Array.isArray(value);

/** Whether a part of a path is a number. Such a part means an element of an array, and also a field of this name. */
export const isPosition = (name: string): boolean => /^(0|[1-9]\d{0,8})$/.test(name);

function parseField(field: string, value: unknown, place: Place): Condition {
  const { path } = place;
  if (field.startsWith('$') && field !== '$id' && !field.startsWith('$columns.')) throw unknownOperator(path);
  const names = field.split('.');
  if (names.some((name) => name === '')) throw invalid(`${path}: is not a valid field name`);
  if (names.length > metadataLevelsMax || names.filter(isPosition).length > positionsMax)
    throw invalid(
      `${path}: must have at most ${metadataLevelsMax} parts, of which ${positionsMax} are numbers`,
    );
  checkValue(names, path);
  return isOperators(value) ? parseOperators(names, value, place) : parseOperator(names, '$eq', value, place);
}

const parseOperators = (names: readonly string[], operators: Filter, place: Place): Condition =>
  allOf(
    Object.entries(operators).map(([operator, operand]) =>
      parseOperator(names, operator, operand, { ...place, path: `${place.path}.${operator}` }),
    ),
  );

const orders = { $gt: '>', $gte: '>=', $lt: '<', $lte: '<=' } as const;

function parseOperator(names: readonly string[], operator: string, value: unknown, place: Place): Condition {
  const { path } = place;
  if (operator === '$not') {
    if (!isOperators(value)) throw invalid(`${path}: must be an object of operators, such as {"$gt": 5}`);
    return not(parseOperators(names, value, deeper(place)));
  }
  countCondition(place);
  checkValue(value, path);
  switch (operator) {
    case '$eq':
    case '$ne':
    case '$in':
    case '$nin': {
      const values = operator === '$eq' || operator === '$ne' ? [value] : value;
      if (!Array.isArray(values)) throw invalid(`${path}: must be an array`);
      const isIn = { kind: 'in', names, path, values } as const;
      return operator === '$eq' || operator === '$in' ? isIn : not(isIn);
    }
    case '$exists':
      if (typeof value !== 'boolean') throw invalid(`${path}: must be true or false`);
      return value ? { kind: 'exists', names, path } : not({ kind: 'exists', names, path });
    case '$contains':
      return { kind: 'contains', names, path, value };
    case '$gt':
    case '$gte':
    case '$lt':
    case '$lte':
      if (typeof value !== 'number' && typeof value !== 'string' && !isRawNumber(value))
        throw invalid(`${path}: must be a number or a string`);
      return { kind: 'order', names, path, order: orders[operator], value };
    default:
      throw unknownOperator(path);
  }
}

function checkValue(value: unknown, path: string): void {
  if (value === undefined) throw invalid(`${path}: has no value`);
  try {
    checkJson(value, 1);
  } catch {
    throw invalid(`${path}: has a value that metadata cannot store`);
  }
}

/** Whether a valid filter lets every row pass, such as `{"$and": [{}]}` or `{"a": {"$nin": []}}`. */
export const passesAll = (filter: Filter): boolean => constantOf(parseFilter(filter)) === true;

/** The result that a condition has for every row. Null if it depends on the row. */
function constantOf(condition: Condition): boolean | null {
  if (condition.kind === 'and' || condition.kind === 'or') {
    const parts = condition.parts.map(constantOf);
    const decisive = condition.kind === 'or';
    return parts.includes(decisive) ? decisive : parts.includes(null) ? null : !decisive;
  }
  if (condition.kind !== 'not')
    return condition.kind === 'in' && condition.values.length === 0 ? false : null;
  const inner = constantOf(condition.part);
  return inner === null ? null : !inner;
}

/** A valid filter without its values. Of a list, only the order of magnitude of its length is kept. */
export const shapeOf = (filter: unknown): string =>
  JSON.stringify(parseFilter(filter), (key, part: unknown) => {
    if (key === 'values') return Math.floor(Math.log2((part as unknown[]).length + 1));
    return key === 'value' || key === 'path' ? undefined : part;
  });
