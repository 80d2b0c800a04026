/**
 * Turns a filter into a test of the fields that a gateway remembers. Pure.
 *
 * Invariant: every row that passes the filter in Postgres (rows/filters/filter-sql.ts) passes the test. Further rows do
 * no harm, because Postgres still tests the filter. So a comparison passes the tags for which it perhaps holds, its
 * negation those for which it does not surely hold, and a condition that tags cannot decide passes everything.
 */
import { isRawNumber } from '#core/platform/requests/lossless-json.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { quoteName, quoteText } from '#core/postgres/identifier.ts';
import {
  isMetadata,
  isPosition,
  parseFilter,
  type Comparison,
  type Condition,
  type Filtered,
} from '#core/rows/index.ts';
import { metadataColumn } from '#core/tables/definition.ts';
import {
  compares,
  complement,
  equalsWord,
  exists,
  intersection,
  isSomeText,
  never,
  numberOperand,
  timeOperand,
  union,
  type Holds,
  type Operand,
  type Tagger,
  type Tags,
} from './values.ts';

export interface Field {
  /** As in a filter. */
  readonly name: string;
  /** The value in the row `t`, as `Tagger.tagOf` takes it. Null if it is missing. It also identifies the field. */
  readonly sql: string;
  /** How to read the texts of a filter. */
  readonly texts: 'plain' | 'uuid' | 'time';
}

/** A row passes a leaf if its tag is among `tags`, or is unknown. */
export type FieldTest<Column> =
  | { readonly kind: 'and' | 'or'; readonly parts: readonly FieldTest<Column>[] }
  | { readonly kind: 'tags'; readonly column: Column; readonly tags: Tags };

export interface Narrowing<Column> {
  /** Null if every row passes. */
  readonly test: FieldTest<Column> | null;
  /** The test covers the whole filter, so that few rows pass it in vain. */
  readonly isWhole: boolean;
}

/** The rest of a larger filter is left to Postgres, because its test would hold up other requests. */
const most = { comparisons: 32, values: 2000, names: 8, nameLength: 200 };
const opposite = { and: 'or', or: 'and' } as const;

/** SQL for a value that gets the unknown tag. */
export const unknownSql = `'?'`;

/** `columnOf` is called for each field that tags can represent, and returns null if the gateway lacks it. */
export function narrow<Column extends { readonly tagger: Tagger }>(
  collection: Filtered,
  filter: unknown,
  columnOf: (field: Field) => Column | null,
): Narrowing<Column> {
  let isWhole = true;
  const used = { comparisons: 0, values: 0 };
  const isAffordable = (comparison: Comparison): boolean => {
    const { names } = comparison;
    const values = used.values + (comparison.kind === 'in' ? comparison.values.length : 1);
    if (names.length > most.names || names.join('.').length > most.nameLength || values > most.values)
      return false;
    used.values = values;
    return ++used.comparisons <= most.comparisons;
  };
  const testOf = (condition: Condition, isNegated: boolean): FieldTest<Column> | null => {
    if (condition.kind === 'not') return testOf(condition.part, !isNegated);
    if ('parts' in condition) {
      const parts = condition.parts.map((part) => testOf(part, isNegated));
      // A negation turns `and` into `or`, and `or` into `and` (De Morgan's laws).
      return combine(isNegated ? opposite[condition.kind] : condition.kind, parts);
    }
    const comparison = condition.kind === 'tenant' ? tenantComparison(condition.tenant) : condition;
    const field =
      comparison.kind !== 'other-group' && isAffordable(comparison) ? fieldOf(collection, comparison) : null;
    const column = field && columnOf(field);
    if (field === null || column === null || comparison.kind === 'other-group') {
      isWhole = false;
      return null;
    }
    const each = holdsOf(comparison, field, column.tagger);
    isWhole &&= !each.includes(isSomeText);
    const tags = union(each.map(({ surely, perhaps }) => (isNegated ? surely : perhaps)));
    return { kind: 'tags', column, tags: isNegated ? complement(tags) : tags };
  };
  const test = testOf(parseFilter(filter), false);
  return { test, isWhole };
}

/** Joins the tests of one column, such as the two ends of a range, so that a scan reads the column once. */
function combine<Column>(
  kind: 'and' | 'or',
  tests: readonly (FieldTest<Column> | null)[],
): FieldTest<Column> | null {
  if (kind === 'or' && tests.includes(null)) return null;
  const leaves = tests.filter((test) => test?.kind === 'tags');
  const parts: FieldTest<Column>[] = tests.flatMap((test) =>
    test === null || test.kind === 'tags' ? [] : test,
  );
  for (const [column, own] of Map.groupBy(leaves, (leaf) => leaf.column))
    parts.push({
      kind: 'tags',
      column,
      tags: (kind === 'or' ? union : intersection)(own.map(({ tags }) => tags)),
    });
  return parts.length > 1 ? { kind, parts } : (parts[0] ?? null);
}

// Fields
// ---------------------------------------------------------------------------

const tenantComparison = (tenant: string): Comparison => ({
  kind: 'in',
  names: ['$tenant'],
  path: '',
  values: [tenant],
});

/**
 * Returns null for what can change without an update of the row: a CRDT field, and a column that is compared as JSON,
 * which depends on the names in its type. Ids and positions in arrays are left out too.
 */
function fieldOf(collection: Filtered, comparison: Comparison): Field | null {
  const { table, columns } = collection;
  const { names } = comparison;
  const field = (sql: string, texts: Field['texts'] = 'plain'): Field => ({
    name: names.join('.'),
    sql,
    texts,
  });
  if (names.some(isPosition)) return null;
  if (isMetadata(comparison, collection)) return field(jsonSql(metadataColumn(table)!, names));
  if (names[0] === '$tenant') {
    const { name } = table.key[0]!;
    return field(table.attached ? textSql(name) : `'"' || split_part(t.${quoteName(name)}, '/', 1)`);
  }
  if (names[0] !== '$columns') return null;
  const name = names[1]!;
  const column = `t.${quoteName(name)}`;
  switch (columns![name]) {
    case 'smallint':
    case 'integer':
    case 'bigint':
    case 'numeric':
    case 'real':
    case 'double precision':
    case 'boolean':
      return field(`${column}::text`);
    case 'text':
    case 'character varying':
      return field(textSql(name));
    case 'uuid':
      return field(textSql(name), 'uuid');
    case 'date':
    case 'timestamp without time zone':
    case 'timestamp with time zone':
      return field(`extract(epoch from ${column})::text`, 'time');
    case 'jsonb':
      return field(jsonSql(name, names.slice(2)));
    default:
      return null;
  }
}

/** A comparison looks into each array on the path, so such a value is unknown. */
function jsonSql(column: string, names: readonly string[]): string {
  const at = (depth: number): string =>
    [`t.${quoteName(column)}`, ...names.slice(0, depth).map((name) => `${quoteText(name)}::text`)].join(
      ' -> ',
    );
  const value = `(${at(names.length)})`;
  const arrays = names.map((_, depth) => `when jsonb_typeof(${at(depth)}) = 'array' then ${unknownSql}`);
  const scalar = `case jsonb_typeof${value} when 'array' then ${unknownSql} when 'object' then ${unknownSql}
    when 'string' then '"' || (${value} #>> '{}') else ${value}::text end`;
  return arrays.length === 0 ? scalar : `case ${arrays.join(' ')} else ${scalar} end`;
}

/** With a nondeterministic collation, different texts can be equal. */
const textSql = (column: string): string =>
  `case when (select (a."collation" ->> 'deterministic')::boolean from ${columnsFrom('collation')} a
      where a.relation = (select relation from edition) and a.name = ${quoteText(column)}) is false
    then ${unknownSql} else '"' || t.${quoteName(column)}::text end`;

// Comparisons
// ---------------------------------------------------------------------------

/** The comparison holds if one of the results does. */
function holdsOf(comparison: Comparison, field: Field, tagger: Tagger): Holds[] {
  const operandOf = (value: unknown): Operand | null => {
    if (typeof value === 'number' || isRawNumber(value)) return numberOperand(JSON.stringify(value));
    return typeof value === 'string' && field.texts === 'time' ? timeOperand(msOf(value)) : null;
  };
  switch (comparison.kind) {
    case 'exists':
      return [exists];
    case 'contains':
      return [never];
    case 'order': {
      const operand = operandOf(comparison.value);
      return [operand === null ? isSomeText : compares(comparison.order, operand)];
    }
    case 'in':
      return comparison.values.flatMap((value) => {
        const operand = operandOf(value);
        if (operand !== null) return compares('=', operand);
        if (value === null) return [equalsWord('null'), equalsWord('missing')];
        if (typeof value === 'boolean') return equalsWord(`${value}`);
        if (typeof value !== 'string') return never;
        return tagger.equalsText(field.texts === 'uuid' ? value.toLowerCase() : value);
      });
  }
}

/** Reads a valid time of a filter. Without a zone it is in UTC, as is the epoch of a column without a zone. */
const msOf = (time: string): number =>
  Date.parse(time.replace(' ', 'T') + (/^.{11}[\d:.]+$/.test(time) ? 'Z' : ''));
