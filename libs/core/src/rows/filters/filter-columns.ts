/**
 * The SQL of filters on the id, and on the columns of an attached table. Pure.
 *
 * A column of a common type is compared in that type, so that an existing index on the column can be used. The value is
 * checked here: a cast that fails on the server would be an internal error. Columns of other types are compared as
 * JSON.
 */
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { checkId, hasAnyIdSql, idSql, isDate } from '../../tables/row-address.ts';
import { storedId } from '../../tables/tenants.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { invalid, notSupported } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { idText } from '../../quorum/index.ts';
import type { Bind, Comparison } from './filter.ts';

interface ColumnType {
  readonly kind: 'text' | 'typed';
  /** Describes the valid values, for error messages. */
  readonly takes: string;
  /** The text for Postgres, or null if the value does not fit. */
  readonly textOf: (value: unknown) => string | null;
  /** The type in which these values are sent. */
  readonly sentAs: (texts: readonly string[]) => string;
}

type TypedColumn = ColumnType & { readonly name: string };
export type Column = TypedColumn | { readonly kind: 'json'; readonly name: string };

const numberText = (value: unknown): string | null =>
  typeof value === 'number' || isRawNumber(value) ? JSON.stringify(value) : null;

const isBigint = (text: string): boolean =>
  /^-?\d{1,100}$/.test(text) && BigInt.asIntN(64, BigInt(text)) === BigInt(text);

const typed = (type: string, takes: string, textOf: ColumnType['textOf']): ColumnType => ({
  kind: type === 'text' ? 'text' : 'typed',
  takes,
  textOf,
  sentAs: () => type,
});

const strings = (type: string, takes: string, fits: (text: string) => boolean): ColumnType =>
  typed(type, takes, (value) => (typeof value === 'string' && fits(value) ? value : null));

const floats = (type: string, round: (value: number) => number): ColumnType =>
  typed(type, `a number that fits the type ${type}`, (value) => {
    const text = numberText(value);
    const rounded = round(Number(text));
    return Number.isFinite(rounded) && (rounded !== 0 || value === 0) ? text : null;
  });

const numeric = typed('numeric', 'a number', numberText);
/** Values are sent as `bigint` if they fit, because an index on integers does not serve a comparison with `numeric`. */
const integer: ColumnType = { ...numeric, sentAs: (texts) => (texts.every(isBigint) ? 'bigint' : 'numeric') };
const text = strings('text', 'a string', () => true);

const time =
  /^(\d{4}-\d\d-\d\d)(?:[T ](?:[01]\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:\.\d{1,9})?)?(Z|[+-](?:0\d|1[0-5]):[0-5]\d)?)?$/;

/** Returns the UTC offset of a timestamp, or '' if it has none. Returns null if the value is not a timestamp. */
function zoneOf(value: unknown): string | null {
  const [, day, zone = ''] = (typeof value === 'string' && time.exec(value)) || [];
  return day !== undefined && isDate(day) && !day.startsWith('0000') ? zone : null;
}

const localTime = strings(
  'timestamp',
  'a date or a time without a zone, such as "2026-01-31" or "2026-01-31T12:00:00"',
  (value) => zoneOf(value) === '',
);

/** The types that are compared directly, by the names that `format_type` gives. */
const columnTypes = new Map<string, ColumnType>([
  ['smallint', integer],
  ['integer', integer],
  ['bigint', integer],
  ['numeric', numeric],
  ['real', floats('real', Math.fround)],
  ['double precision', floats('double precision', Number)],
  ['text', text],
  ['character varying', text],
  [
    'boolean',
    typed('boolean', 'true or false', (value) => (typeof value === 'boolean' ? String(value) : null)),
  ],
  ['uuid', strings('uuid', 'a UUID', (value) => /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i.test(value))],
  ['date', localTime],
  ['timestamp without time zone', localTime],
  [
    'timestamp with time zone',
    // A time without a zone means UTC, whatever the time zone of the node.
    typed('timestamptz', 'a time, such as "2026-01-31T12:00:00Z"', (value) => {
      const zone = zoneOf(value);
      return zone === null ? null : `${value as string}${zone === '' ? ' UTC' : ''}`;
    }),
  ],
]);

/** The column that `$columns.<name>` means. */
export function columnOf({ columns }: Pick<CollectionRow, 'columns'>, { names, path }: Comparison): Column {
  if (columns === undefined) throw notSupported(path, 'only an attached table has columns to filter by');
  const name = names[1]!;
  if (!Object.hasOwn(columns, name))
    throw new PgquorumError('unknown_field', `${path}: the table has no column ${quoteName(name)}`);
  const type = columnTypes.get(columns[name]!);
  if (type === undefined) return { kind: 'json', name };
  if (names.length > 2) throw invalid(`${path}: a column of the type ${columns[name]} has no fields`);
  return { ...type, name };
}

/** A null in the column counts as a missing field. */
export function columnSql(column: TypedColumn, comparison: Comparison, bind: Bind): string {
  const name = `t.${quoteName(column.name)}`;
  const textOf = (value: unknown): string => {
    const found = column.textOf(value);
    if (found === null) throw invalid(`${comparison.path}: must be ${column.takes}`);
    return found;
  };
  switch (comparison.kind) {
    case 'exists':
      return `${name} is not null`;
    case 'contains':
      throw invalid(`${comparison.path}: the column is not an array`);
    case 'order': {
      const value = textOf(comparison.value);
      const collation = column.kind === 'text' ? ' collate "C"' : '';
      return `${name}${collation} ${comparison.order} ${bind(value)}::${column.sentAs([value])}`;
    }
    case 'in': {
      const texts = comparison.values.filter((value) => value !== null).map(textOf);
      const isIn = `${name} = any(${bind(texts)}::${column.sentAs(texts)}[])`;
      return texts.length < comparison.values.length ? `(${isIn} or ${name} is null)` : isIn;
    }
  }
}

export function idFilterSql(
  table: CollectionTable,
  comparison: Comparison,
  { bind, tenant }: { readonly bind: Bind; readonly tenant: string | null },
): string {
  const { kind, path } = comparison;
  if (kind === 'in') {
    const ids = comparison.values.map(idText);
    if (!ids.every((id) => typeof id === 'string')) throw invalid(`${path}: an id is a string or an integer`);
    return hasAnyIdSql(table, 't', bind(ids.flatMap((id) => possibleId(table, tenant, id) ?? [])));
  }
  if (kind !== 'order') throw invalid(`${path}: every row has one id; use $eq, $ne, $in, $nin or a range`);
  const { order, value } = comparison;
  // In an attached table with tenants, the first key column is the tenant, which is not part of the id that callers
  // send.
  const isCut = tenant !== null && table.attached !== undefined;
  const key = table.key.slice(isCut ? 1 : 0);
  if (key.length === 1 && columnTypes.get(key[0]!.type) === integer) {
    const bound = idText(value);
    if (typeof bound !== 'string' || !isBigint(bound)) throw invalid(`${path}: must be an integer`);
    return `t.${quoteName(key[0]!.name)} ${order} ${bind(bound)}::bigint`;
  }
  if (typeof value !== 'string')
    throw invalid(`${path}: must be a string, because ids are ordered as texts, where "10" comes before "9"`);
  const bound = isCut ? value : storedId(table, tenant, value);
  return `${idSql({ ...table, key }, 't')} collate "C" ${order} ${bind(bound)}::text`;
}

/** The stored id. Null if no row can have it, because it does not fit the type of the key. */
function possibleId(table: CollectionTable, tenant: string | null, plain: string): string | null {
  try {
    const id = storedId(table, tenant, plain);
    checkId(table, id);
    return id;
  } catch (cause) {
    if (isPgquorumError(cause)) return null;
    throw cause;
  }
}
