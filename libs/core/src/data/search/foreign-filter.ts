/**
 * Recognizes filters that are written for Qdrant, Weaviate or Elasticsearch, and refuses them with an error that
 * suggests the equivalent filter. Read as pgquorum filters, they would compare a field with an object, and silently
 * match nothing. Pure.
 *
 * If the metadata really looks like a foreign filter, the caller can compare it with `$eq`, which is never refused
 * here.
 */
import { invalid, isObject } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';
import { checkJson } from '../writes/item.ts';

type Fields = Readonly<Record<string, unknown>>;
/** The equivalent filter in our syntax. Null if there is none, or if the foreign form is unknown. */
type Meant = Fields | null;

const bounds = ['gt', 'gte', 'lt', 'lte'];
const operators = [...bounds, 'eq', 'ne', 'in', 'nin'];
const clauses = ['must', 'filter', 'should', 'must_not'];
const queries = ['term', 'terms', 'range', 'match', 'exists', 'ids'];
/** A longer filter is not shown in an error. */
const shownMax = 1000;

const isFields = (value: unknown): value is Fields => isObject(value) && !isRawNumber(value);
/** An object that is not empty, and has none of our operators. */
const isPlain = (value: unknown): value is Fields =>
  isFields(value) && Object.keys(value).length > 0 && !Object.keys(value).some((key) => key.startsWith('$'));
const hasOnly = (value: unknown, names: readonly string[]): boolean =>
  isPlain(value) && Object.keys(value).every((key) => names.includes(key));
const isClause = (value: unknown): boolean => (Array.isArray(value) ? value.every(isFields) : isPlain(value));

/** Checks one object of a filter, not the filters inside its `$and`, `$or` and `$not`. */
export function checkNotForeign(filter: Fields, path: string): void {
  const field = Object.keys(filter).find((key) => !key.startsWith('$') && isForeign(key, filter));
  if (field !== undefined) throw refusal(path, field, filter, () => translate(filter));
  const bare = Object.entries(filter).filter(([key, value]) => key !== '$not' && hasOnly(value, operators));
  if (bare.length === 0) return;
  const corrected = Object.fromEntries(bare.map(([key, value]) => [key, withDollars(value as Fields)]));
  throw refusal(path, bare[0]![0], filter, () => ({ ...filter, ...corrected }));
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

function refusal(path: string, field: string, filter: Fields, meant: () => Meant): Error {
  try {
    checkJson(filter, 1);
  } catch {
    return invalid(`${path}: has a value that metadata cannot store`);
  }
  const text = JSON.stringify(meant());
  const advice =
    text === 'null' || text.length > shownMax
      ? 'filters are written as in MongoDB, such as {"lang": "en", "year": {"$gte": 2020}}'
      : `did you mean ${text}?`;
  return invalid(
    `${path}.${field}: has the form of another database's filter; ${advice} ` +
      `(to compare the field with exactly this value, write {${JSON.stringify(field)}: {"$eq": …}})`,
  );
}

const withDollars = (given: Fields): Fields =>
  Object.fromEntries(
    Object.entries(given).flatMap(([name, value]) =>
      value === null && bounds.includes(name) ? [] : [[`$${name}`, value]],
    ),
  );

function combine(operator: '$and' | '$or', parts: readonly Meant[]): Meant {
  if (parts.length === 0 || parts.includes(null)) return null;
  return parts.length === 1 ? parts[0]! : { [operator]: parts };
}

const negate = (meant: Meant): Meant => meant && { $not: meant };

function translate(given: unknown): Meant {
  if (!isFields(given)) return null;
  const { key, operator } = given;
  if (hasOnly(given, bounds)) return { '<field>': withDollars(given) };
  if (hasOnly(given, clauses)) return ofClauses(given);
  if (typeof operator === 'string') return ofWeaviate(given);
  if (typeof key === 'string') return ofQdrant(key.replaceAll('[]', ''), given);
  const [first, ...more] = Object.entries(given);
  if (first === undefined || more.length > 0) return null;
  const [name, value] = first;
  if (name === 'has_id') return { $id: { $in: value } };
  return name === 'bool' ? ofBool(value) : ofElasticsearch(name, value);
}

/** Translates `must`, `should`, `must_not` and `filter`, as used by Qdrant and in Elasticsearch's `bool`. */
function ofClauses(given: Fields): Meant {
  const parts = Object.entries(given).flatMap(([name, value]) => {
    const inner = [value ?? []].flat().map(translate);
    if (inner.length === 0 || name === 'must' || name === 'filter') return inner;
    return [name === 'should' ? combine('$or', inner) : negate(combine('$or', inner))];
  });
  return combine('$and', parts);
}

/** Beside `must` or `filter`, Elasticsearch's `should` only changes the score, unless a minimum is set. */
function ofBool(given: unknown): Meant {
  if (!isFields(given)) return null;
  const { should, minimum_should_match: minimum, ...rest } = given;
  const needed = minimum ?? ('must' in rest || 'filter' in rest ? 0 : 1);
  if (needed !== 0 && needed !== 1) return null;
  return translate(needed === 0 ? rest : { ...rest, should });
}

function ofQdrant(field: string, { match, range }: Fields): Meant {
  if (hasOnly(range, bounds)) return { [field]: withDollars(range as Fields) };
  if (!isFields(match)) return null;
  if ('value' in match) return { [field]: match['value'] };
  if ('any' in match) return { [field]: { $in: match['any'] } };
  return 'except' in match ? { [field]: { $nin: match['except'] } } : null;
}

function ofElasticsearch(query: string, given: unknown): Meant {
  if (!isFields(given) || Object.keys(given).length !== 1) return null;
  const [field, value] = Object.entries(given)[0]!;
  if (query === 'ids') return { $id: { $in: value } };
  if (query === 'exists') return typeof value === 'string' ? { [value]: { $ne: null } } : null;
  if (query === 'terms') return { [field]: { $in: value } };
  if (query === 'range') return hasOnly(value, bounds) ? { [field]: withDollars(value as Fields) } : null;
  if (query !== 'term' && query !== 'match') return null;
  return { [field]: isFields(value) ? (value['value'] ?? value['query']) : value };
}

const weaviateOperators = new Map([
  ['NotEqual', '$ne'],
  ['GreaterThan', '$gt'],
  ['GreaterThanEqual', '$gte'],
  ['LessThan', '$lt'],
  ['LessThanEqual', '$lte'],
  ['ContainsAny', '$in'],
  ['ContainsNone', '$nin'],
]);

function ofWeaviate({ operator, operands, path, ...rest }: Fields): Meant {
  if (Array.isArray(operands)) {
    const all = combine(operator === 'Or' ? '$or' : '$and', operands.map(translate));
    return operator === 'Not' ? negate(all) : all;
  }
  const value = Object.entries(rest).find(([name]) => name.startsWith('value'))?.[1];
  if (!Array.isArray(path) || !path.every((name) => typeof name === 'string') || value === undefined)
    return null;
  const field = path.join('.').replace(/^id$/, () => '$id');
  if (operator === 'Equal') return { [field]: value };
  if (operator === 'IsNull') return { [field]: value === true ? null : { $ne: null } };
  if (operator === 'ContainsAll')
    return combine(
      '$and',
      [value].flat().map((one) => ({ [field]: one })),
    );
  const ours = weaviateOperators.get(operator as string);
  return ours === undefined ? null : { [field]: { [ours]: value } };
}
