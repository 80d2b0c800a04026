/**
 * Makes the SQL condition of a filter, on the table's alias `t`, with bound values. Searches, lists, exports, writes by
 * filter and checks all get their condition here, so a filter means the same everywhere. Pure.
 *
 * For a row that does not pass, the condition may be null instead of false. Index lookups are added to the condition,
 * and do not replace it. They find at least the rows that pass, and never decide alone whether a row passes.
 *
 * JSON is compared by SQL/JSON paths in lax mode, which treats arrays as MongoDB does: a step into a field goes through
 * an array of objects, and a comparison holds if it holds for one element. Only values of the same type match, and
 * texts are compared by code point, whatever the collation of the node.
 */
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { metadataColumn, tableNameOf } from '../../tables/definition.ts';
import { isVersionOfSql } from '../../tables/key-sql.ts';
import { rangeLookupSql } from '../../tables/range-index.ts';
import { ofTenantSql } from '../../tables/tenants.ts';
import { versionTable } from '../../tables/trigger.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid, isObject, notSupported } from '../../platform/requests/fields.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { columnOf, columnSql, idFilterSql } from './filter-columns.ts';
import {
  isPosition,
  isScalar,
  parseFilter,
  type Bind,
  type Comparison,
  type Condition,
  type Filter,
} from './filter.ts';
import { splitTenant, tenantFilter } from './tenant-filter.ts';

/** Up to this many values are compared one after the other. A longer list is hashed. */
const shortListMax = 16;
/** The index is searched once for each value of a long list, but for at most this many values in one filter. */
const lookedUpMax = 1000;

export type Filtered = Pick<CollectionRow, 'table' | 'definition' | 'columns'>;

/**
 * The valid indexes that exist on a node. They include indexes that the user has created, and may lack an index that
 * the collection's definition asks for.
 */
export interface FilterIndexes {
  readonly metadata: boolean;
  /** The fields among the definition's `rangeFields` that have an index. */
  readonly ranges: readonly string[];
  /** The columns that are the first column of a B-tree index. */
  readonly columns: readonly string[];
}

interface Target {
  readonly collection: Filtered;
  readonly bind: Bind;
  /** With a tenant, `$id` means the ids as the tenant sends them, without the tenant's name. */
  readonly tenant: string | null;
}

interface Options {
  readonly bind: Bind;
  /** If set, the condition is written in a form that can use these indexes. */
  readonly indexes?: FilterIndexes | null;
  /**
   * If the indexes find more rows than this, the condition is false for all rows. The remaining rows are then not read.
   */
  readonly ifFoundAtMost?: number;
}

export function rowFilterSql(
  collection: Filtered,
  filter: unknown,
  { bind, indexes = null, ifFoundAtMost }: Options,
): string {
  if (filter === null) return 'true';
  const condition = parseFilter(filter);
  const target = { collection, bind, tenant: splitTenant(filter).tenant };
  const served = indexes && servedPart(condition, collection, indexes);
  if (served === null) return conditionSql(condition, target);
  if (ifFoundAtMost !== undefined) {
    const most = `${bind(ifFoundAtMost)}::int`;
    const found = `select t.ctid from ${quoteTable(tableNameOf(collection.table))} t
      where ${lookupSql(served, target)}`;
    return `(t.ctid = any((select f.ctids from (select array(${found} limit ${most} + 1) as ctids offset 0) f
      where cardinality(f.ctids) <= ${most})::tid[]) and coalesce(${conditionSql(condition, target)}, false))`;
  }
  const others = partsOf(condition).filter((part) => !partsOf(served).includes(part));
  return `(${[lookupSql(served, target), ...others.map((part) => conditionSql(part, target))].join(' and ')})`;
}

/** Throws if the filter is invalid. Returns null if it is missing or `{}`, and there is no tenant. */
export function parseRowFilter(
  collection: Filtered,
  rawFilter: unknown,
  tenant: string | null,
): Filter | null {
  const filter = tenantFilter(collection, rawFilter, tenant);
  if (filter == null || (isObject(filter) && Object.keys(filter).length === 0)) return null;
  rowFilterSql(collection, filter, { bind: () => '$1' });
  return filter as Filter;
}

/** Whether these indexes can find the rows that pass the filter, without a scan of the whole table. */
export const isServedByIndex = (collection: Filtered, filter: unknown, indexes: FilterIndexes): boolean =>
  filter !== null && servedPart(parseFilter(filter), collection, indexes) !== null;

/** The condition for the rows that the indexes find. Null unless the indexes serve only a part of the filter. */
export function foundByIndexSql(
  collection: Filtered,
  filter: unknown,
  { bind, indexes }: { readonly bind: Bind; readonly indexes: FilterIndexes },
): string | null {
  const condition = parseFilter(filter);
  const served = servedPart(condition, collection, indexes);
  return served === null || served === condition
    ? null
    : conditionSql(served, { collection, bind, tenant: splitTenant(filter).tenant });
}

/**
 * SQL: the values of a field as a JSON array, found in the same way as a filter finds them. Throws if rows cannot be
 * grouped by the field.
 */
export function groupsSql(collection: Filtered, field: string, bind: Bind, path = 'groupBy.field'): string {
  const [first] = partsOf(parseFilter({ [field]: { $exists: true } }));
  if (first?.kind !== 'exists' || first.names[0] === '$id') throw invalid(`${path}: must name a field`);
  const comparison = { ...first, path };
  const { names } = comparison;
  const { document, at } = isMetadata(comparison, collection)
    ? valuesOf(metadataSql(collection), names, bind)
    : valuesOf(
        names[0] === 'crdt'
          ? crdtSql(comparison, { collection, bind, tenant: null })
          : `to_jsonb(t.${quoteName(columnOf(collection, comparison).name)})`,
        names.slice(2),
        bind,
      );
  return `jsonb_path_query_array(${document}, ${bind(`${at}[*]`)}::jsonpath)`;
}

const partsOf = (condition: Condition): readonly Condition[] =>
  condition.kind === 'and' ? condition.parts : [condition];

export const isMetadata = ({ names: [first, field] }: Comparison, { definition }: Filtered): boolean =>
  !first!.startsWith('$') &&
  (first !== 'crdt' || field === undefined || definition.conflicts.crdt === undefined);

const isIndexable = (value: unknown): boolean => value !== null && isScalar(value);

/**
 * The condition without the parts that no index serves, so it holds for at least the same rows. Null if nothing is
 * left. If indexes serve the whole condition, returns the same object.
 */
function servedPart(whole: Condition, collection: Filtered, indexes: FilterIndexes): Condition | null {
  let lookedUp = 0;
  const isServed = (comparison: Comparison): boolean => {
    const { kind, names } = comparison;
    const values = kind === 'in' ? comparison.values : kind === 'contains' ? [comparison.value] : [null];
    if (names[0] === '$id')
      return kind === 'in' || (kind === 'order' && collection.table.attached === undefined);
    if (names[0] === '$columns') {
      const { name, kind: type } = columnOf(collection, comparison);
      const isSorted = kind === 'in' || (kind === 'order' && type !== 'text');
      return type !== 'json' && isSorted && indexes.columns.includes(name);
    }
    if (!isMetadata(comparison, collection)) return false;
    if (kind === 'order') return indexes.ranges.includes(names.join('.'));
    if (!indexes.metadata || names.some(isPosition) || !values.every(isIndexable)) return false;
    if (values.length <= shortListMax) return true;
    if (lookedUp + values.length > lookedUpMax) return false;
    lookedUp += values.length;
    return true;
  };
  const prune = (condition: Condition): Condition | null => {
    if (condition.kind === 'not' || condition.kind === 'other-group') return null;
    if (condition.kind === 'tenant') return condition;
    if (condition.kind !== 'and' && condition.kind !== 'or') return isServed(condition) ? condition : null;
    const parts = condition.parts.map(prune).filter((part) => part !== null);
    if (parts.length === 0 || (condition.kind === 'or' && parts.length < condition.parts.length)) return null;
    return condition.parts.every((part, at) => part === parts[at]) ? condition : { ...condition, parts };
  };
  return prune(whole);
}

/**
 * Whether the index lookup for this condition needs a subquery. Postgres cannot combine a subquery with other index
 * scans.
 */
function hasSubquery(served: Condition, collection: Filtered): boolean {
  if (served.kind === 'and' || served.kind === 'or')
    return served.parts.some((part) => hasSubquery(part, collection));
  if (served.kind !== 'in') return false;
  if (served.names[0] === '$id') return collection.table.key.length > 1;
  return isMetadata(served, collection) && served.values.length > shortListMax;
}

/** Like `conditionSql`, but adds the index lookups. `served` must be a result of `servedPart`. */
function lookupSql(served: Condition, target: Target): string {
  const { collection, bind } = target;
  const rows = quoteTable(tableNameOf(collection.table));
  const among = (select: string): string => `t.ctid = any(array(${select}))`;
  const parts = partsOf(served).map((part) => {
    if (part.kind === 'or') {
      const branches = part.parts.map((branch) => lookupSql(branch, target));
      if (!hasSubquery(part, collection)) return `(${branches.join(' or ')})`;
      const found = branches
        .map((branch) => `select t.ctid from ${rows} t where ${branch}`)
        .join(' union all ');
      // Rows of different partitions can have the same ctid, so the condition is checked again.
      return `(${conditionSql(part, target)}) is true and ${among(found)}`;
    }
    if (part.kind !== 'in' || !isMetadata(part, collection) || !hasSubquery(part, collection))
      return conditionSql(part, target);
    // In a single lookup for all values, the server would compare each row that it finds with every value. `offset 0`
    // makes the server look up each value separately.
    const paths = bind(part.values.map((value) => equalsPath(`$${stepsOf(part.names)}`, [value])));
    return `${conditionSql(part, target)} and ${among(`select f.ctid from unnest(${paths}::jsonpath[]) p(path),
      lateral (select t.ctid from ${rows} t where ${metadataSql(collection)} @@ p.path offset 0) f`)}`;
  });
  const bounds = partsOf(served).filter((part) => part.kind === 'order' && isMetadata(part, collection));
  const ranges = Map.groupBy(bounds as Extract<Comparison, { kind: 'order' }>[], ({ names }) =>
    names.join('.'),
  );
  return `(${[...parts, ...[...ranges].map(([field, own]) => rangeLookupSql(field, own, bind))].join(' and ')})`;
}

function conditionSql(condition: Condition, target: Target): string {
  const { collection, bind } = target;
  if (condition.kind === 'not') return `((${conditionSql(condition.part, target)}) is not true)`;
  if (condition.kind === 'and' || condition.kind === 'or')
    return `(${condition.parts.map((part) => conditionSql(part, target)).join(` ${condition.kind} `) || 'true'})`;
  if (condition.kind === 'tenant') return ofTenantSql(collection, condition.tenant, { alias: 't', bind });
  if (condition.kind === 'other-group')
    return `exists (select from jsonb_array_elements(${groupsSql(collection, condition.field, bind)}) g(v)
      where jsonb_typeof(g.v) in ('string', 'number', 'boolean')
        and g.v <> all(${bind(condition.values.map((value) => JSON.stringify(value)))}::jsonb[]))`;
  const { names } = condition;
  if (isMetadata(condition, collection)) return jsonSql(metadataSql(collection), condition, bind);
  if (names[0] === '$id') return idFilterSql(collection.table, condition, target);
  const within = { ...condition, names: names.slice(2) };
  if (names[0] === 'crdt') return jsonSql(crdtSql(condition, target), within, bind);
  const column = columnOf(collection, condition);
  return column.kind === 'json'
    ? jsonSql(`to_jsonb(t.${quoteName(column.name)})`, within, bind)
    : columnSql(column, condition, bind);
}

function metadataSql({ table }: Filtered): string {
  const column = metadataColumn(table);
  if (column === null)
    throw notSupported('filter', 'the table has no metadata column; filter by $id or by $columns.<name>');
  return `t.${quoteName(column)}`;
}

/** `crdt.views` is the value of the field `views`, and `crdt.title.de` is a path within a register. */
function crdtSql({ names, path }: Comparison, { collection: { table, definition }, bind }: Target): string {
  const field = names[1]!;
  const fields = definition.conflicts.crdt!;
  if (!Object.hasOwn(fields, field))
    throw new PgquorumError('crdt_unknown_field', `${path}: the collection declares no such CRDT field`);
  // A subquery instead of a join, so that the index can still return the rows in order.
  const state = `(select f.crdt from ${versionTable(table)} f where ${isVersionOfSql(table, 'f', 't')})`;
  return `pgquorum.crdt_value(${state}, ${bind(field)}::text, ${bind(fields[field])}::text)`;
}

const stepsOf = (names: readonly string[]): string =>
  names.map((name) => `.${JSON.stringify(name)}`).join('');

const equalsPath = (at: string, values: readonly unknown[]): string =>
  values.map((value) => `${at} == ${JSON.stringify(value)}`).join(' || ');

/** The values of a field: those that the SQL/JSON path `at` finds in `document`. */
interface Values {
  readonly document: string;
  readonly at: string;
}

/**
 * A number in a field's path means an array position or a field of that name, which one SQL/JSON path cannot express.
 * So at each number, the values of both meanings are collected in an array, and the path continues in that array.
 */
function valuesOf(root: string, names: readonly string[], bind: Bind): Values {
  let document = root;
  let at = '$';
  for (const name of names) {
    if (!isPosition(name)) {
      at += stepsOf([name]);
      continue;
    }
    document = `(select jsonb_path_query_array(s.v, '$[*]."${name}"')
      || jsonb_path_query_array(s.v, 'strict $[*] ? (@.type() == "array" && @.size() > ${name})[${name}]')
      from jsonb_path_query_array(${document}, ${bind(at)}::jsonpath) s(v))`;
    at = '$[*]';
  }
  return { document, at };
}

function jsonSql(root: string, comparison: Comparison, bind: Bind): string {
  const values = valuesOf(root, comparison.names, bind);
  const { document, at } = values;
  const path = (text: string): string => `${bind(text)}::jsonpath`;
  switch (comparison.kind) {
    case 'exists':
      // A function instead of the operator, so that the server does not read the whole index on the metadata.
      return `jsonb_path_exists(${document}, ${path(at)})`;
    case 'order':
      return `jsonb_path_match(${document}, ${path(`${at} ${comparison.order} ${JSON.stringify(comparison.value)}`)})`;
    case 'contains': {
      const { value } = comparison;
      const isElement = `exists (select from jsonb_path_query(${document}, ${path(at)}) f(v),
        jsonb_array_elements(case jsonb_typeof(f.v) when 'array' then f.v end) e(v)
        where e.v = ${bind(JSON.stringify(value))}::jsonb)`;
      // `is true` makes the subquery an expression, so that the planner does not turn it into a join.
      const found = isIndexable(value) ? `${document} @@ ${path(equalsPath(at, [value]))} and ` : '';
      return `(${found}(${isElement}) is true)`;
    }
    case 'in':
      return isOneOfSql(values, comparison, bind);
  }
}

/**
 * The text of a `jsonb[]`. A text of JSON has no control characters, so JSON quotes it just as an array of Postgres
 * does. The driver would take five times as long, and block the process for a list of many values.
 */
const jsonbArray = (values: readonly unknown[]): string =>
  `{${JSON.stringify(values.map((value) => JSON.stringify(value))).slice(1, -1)}}`;

function isOneOfSql(
  { document, at }: Values,
  { names, values }: Extract<Comparison, { kind: 'in' }>,
  bind: Bind,
): string {
  const path = (text: string): string => `${bind(text)}::jsonpath`;
  const isPlain = !names.some(isPosition);
  const others = values.filter((value) => value !== null);
  const parts: string[] = [];
  if (others.length < values.length) {
    const isMissing = isPlain && names.length > 0 ? missingPath('$', names) : `!exists(${at})`;
    parts.push(`jsonb_path_match(${document}, ${path(`${at} == null || ${isMissing}`)}) is not false`);
  }
  if (others.length > shortListMax || !others.every(isScalar)) {
    const list = `any(${bind(jsonbArray(others))}::jsonb[])`;
    const isAmong = (those: string): string =>
      `exists (select from jsonb_path_query(${document}, ${path(those)}) f(v) where f.v = ${list})`;
    const slowly = [`${at}[*]`, ...(others.every(isScalar) ? [] : [at])].map(isAmong).join(' or ');
    // Most fields have no array on their path, and are compared without a subquery.
    const field = isPlain
      ? [document, ...names.map((name) => `${bind(name)}::text`)].join(' -> ')
      : 'null::jsonb';
    parts.push(`case when jsonb_typeof(${field}) <> 'array' then (${field}) = ${list} else ${slowly} end`);
  } else if (others.length > 0) parts.push(`${document} @@ ${path(equalsPath(at, others))}`);
  // Mention `document` even in a condition that is always false. An unused parameter in it would have no type.
  return parts.length > 0 ? `(${parts.join(' or ')})` : `(false and ${document} is null)`;
}

/**
 * The SQL/JSON path that tests whether a field is missing, which a filter treats as equal to null. A field is missing
 * if the path meets an object without the next name, or a scalar. As in MongoDB, one such object in an array is enough,
 * and scalars in an array do not count.
 */
function missingPath(at: string, [name, ...rest]: readonly string[]): string {
  const next = `@${stepsOf([name!])}`;
  const lacks = `!exists(${next})${rest.length === 0 ? '' : ` || ${missingPath(next, rest)}`}`;
  return `${at}.type() != "array" && ${at}.type() != "object" || exists(${at} ? (@.type() == "object" && (${lacks})))`;
}
