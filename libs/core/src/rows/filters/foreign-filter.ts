/**
 * Recognizes filters that are written for Qdrant, Weaviate or Elasticsearch, and refuses them. Read as pgquorum
 * filters, they would compare a field with an object, and silently match nothing. Pure.
 *
 * If the metadata really looks like a foreign filter, the caller can compare it with `$eq`, which is never refused
 * here.
 */
import { invalid, isObject } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';

type Fields = Readonly<Record<string, unknown>>;

const bounds = ['gt', 'gte', 'lt', 'lte'];
const operators = [...bounds, 'eq', 'ne', 'in', 'nin'];
const clauses = ['must', 'filter', 'should', 'must_not'];
const queries = ['term', 'terms', 'range', 'match', 'exists', 'ids'];

const isFields = (value: unknown): value is Fields => isObject(value) && !isRawNumber(value);
/** An object that is not empty, and has none of our operators. */
const isPlain = (value: unknown): value is Fields =>
  isFields(value) && Object.keys(value).length > 0 && !Object.keys(value).some((key) => key.startsWith('$'));
const hasOnly = (value: unknown, names: readonly string[]): boolean =>
  isPlain(value) && Object.keys(value).every((key) => names.includes(key));
const isClause = (value: unknown): boolean => (Array.isArray(value) ? value.every(isFields) : isPlain(value));

/** Checks one object of a filter, not the filters inside its `$and`, `$or` and `$not`. */
export function checkNotForeign(filter: Fields, path: string): void {
  const keys = Object.keys(filter);
  const field =
    keys.find((key) => !key.startsWith('$') && isForeign(key, filter)) ??
    keys.find((key) => key !== '$not' && hasOnly(filter[key], operators));
  if (field === undefined) return;
  throw invalid(
    `${path}.${field}: has the form of another database's filter; ` +
      'filters are written as in MongoDB, such as {"lang": "en", "year": {"$gte": 2020}} ' +
      `(to compare the field with exactly this value, write {${JSON.stringify(field)}: {"$eq": …}})`,
  );
}

function isForeign(key: string, filter: Fields): boolean {
  const value = filter[key];
  if (key === 'operator') return typeof value === 'string' && ['path', 'operands'].some(isList);
  if (key === 'key')
    return typeof value === 'string' && (isPlain(filter['match']) || isPlain(filter['range']));
  if (key === 'has_id') return isList(key);
  if (bounds.includes(key)) return typeof value === 'number' && hasOnly(filter, bounds);
  if (key === 'bool') return hasOnly(value, [...clauses, 'minimum_should_match']);
  if (queries.includes(key)) return isPlain(value) && !hasOnly(value, operators);
  return clauses.includes(key) && isClause(value);

  function isList(name: string): boolean {
    return Array.isArray(filter[name]);
  }
}
