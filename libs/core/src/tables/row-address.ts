/**
 * How the API addresses the rows of a collection: by the canonical text of the key. For a composite key, this is the
 * JSON array of the texts of its columns. For tables that pgquorum created, it is the column id. Pure.
 */
import { floatText, isFloatType } from '../model/float-text.ts';
import { isInetText } from '../postgres/inet-text.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { textArray } from '../postgres/binary-array.ts';
import { quoteName, quoteText } from '../postgres/identifier.ts';
import { embeddingColumn, metadataColumn, type CollectionTable, type KeyColumn } from './definition.ts';
import { keyColumnsSql, keyEqualsSql } from './key-sql.ts';
import { isEnumType, lengthOf, widestType } from './key-types.ts';
import { keyTextSql } from './trigger.ts';

const partSql = (table: CollectionTable, text: string, at: number): string =>
  table.key.length === 1
    ? `(${text})::${table.key[0]!.type}`
    : `((${text})::jsonb ->> ${at})::${table.key[at]!.type}`;

/** The columns of the key, in their order, from the text of the key. */
export const keyPartsSql = (table: CollectionTable, text: string): string =>
  table.key.map((_, at) => partSql(table, text, at)).join(', ');

/** Condition: the row of `alias` has the key with this text. */
export const hasIdSql = (table: CollectionTable, alias: string, text: string): string =>
  keyEqualsSql(table, alias, (at) => partSql(table, text, at));

/** Condition: the row of `alias` has one of the keys whose texts are in the parameter `ids`. */
export function hasAnyIdSql(table: CollectionTable, alias: string, ids = '$1'): string {
  const [only, ...others] = table.key;
  if (others.length > 0)
    return `(${keyColumnsSql(table, `${alias}.`)})
      in (select ${keyPartsSql(table, 'k')} from unnest(${ids}::text[]) k)`;
  const { type } = only!;
  return `${alias}.${quoteName(only!.name)} = any(${ids}::text[]${type === 'text' ? '' : `::${type}[]`})`;
}

/**
 * A condition for the rows that have one of these keys, and the value of its parameter $1. A single key is not sent as
 * an array: the generic plan for an array expects many keys, so the server would plan the statement again each time.
 * Planning took five times as long as finding the row.
 */
export const chosenByIds = (
  ids: readonly string[],
): { readonly isChosen: IsChosen; readonly value: unknown } =>
  ids.length === 1
    ? { isChosen: (table, alias) => hasIdSql(table, alias, '$1::text'), value: ids[0] }
    : { isChosen: hasAnyIdSql, value: textArray(ids) };

export type IsChosen = (table: CollectionTable, alias: string) => string;

export const idSql = (table: CollectionTable, alias: string): string => keyTextSql(table, `${alias}.`);

/** SQL: the value of a column in the row of `alias`, as text. */
export const columnTextSql = (alias: string, column: string | null): string =>
  column === null ? 'null::text' : `${alias}.${quoteName(column)}::text`;

/** Refuses an id that is not the canonical text of a key. Such an id would hash to another shard than its row. */
export function checkId(table: CollectionTable, id: string): void {
  const parts = table.key.length === 1 ? [id] : partsOf(table, id);
  for (const [at, text] of parts.entries()) {
    const problem = keyPartProblem(table.key[at]!, text);
    if (problem !== null) throw new PgquorumError('invalid_key', `id: ${problem}`);
  }
}

function partsOf(table: CollectionTable, id: string): string[] {
  const names = table.key.map(({ name }) => quoteText(name).trim()).join(', ');
  let parts: unknown;
  try {
    parts = JSON.parse(id);
  } catch {
    parts = null;
  }
  if (
    !Array.isArray(parts) ||
    parts.length !== table.key.length ||
    !parts.every((part): part is string => typeof part === 'string') ||
    JSON.stringify(parts) !== id
  )
    throw new PgquorumError(
      'invalid_key',
      `id: must be the JSON array of ${names} as strings, without spaces`,
    );
  return parts;
}

const integers: Readonly<Record<string, bigint>> = {
  smallint: 1n << 15n,
  integer: 1n << 31n,
  bigint: 1n << 63n,
};
const patterns: Readonly<Record<string, RegExp>> = {
  uuid: /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/,
  boolean: /^(true|false)$/,
  date: /^\d{4}-\d{2}-\d{2}$/,
  bytea: /^\\x([0-9a-f]{2})*$/,
  bpchar: /(?<! )$/,
};

/**
 * Returns why the text is not a canonical number, or null. Also refuses a number with more digits than its column has:
 * a cast would round it, and so change the key.
 */
function numberProblem(type: string, text: string): string | null {
  const [, whole, fraction = ''] = /^(?!-0$)-?(0|[1-9]\d*)(?:\.(\d*[1-9]))?$/.exec(text) ?? [];
  if (whole === undefined) return 'must be a number without exponent or needless zeros, such as 1.5';
  const [precision = 131_072 + 16_383, scale = 16_383] = type.match(/-?\d+/g)?.map(Number) ?? [];
  const digits = BigInt(whole + fraction) * 10n ** BigInt(Math.max(0, scale - fraction.length));
  const unit = 10n ** BigInt(Math.max(0, fraction.length - scale));
  return digits % unit === 0n && String(digits / unit).length <= precision
    ? null
    : `must fit the type ${type}`;
}

function timeProblem(type: string, text: string): string | null {
  const zone = type.endsWith('with time zone') ? '+00' : '';
  const [, day, fraction = '', offset = ''] =
    /^((?!0000)\d{4}-\d\d-\d\d) (?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.(\d*[1-9]))?(\+00)?$/.exec(text) ?? [];
  if (day === undefined || !isDate(day) || offset !== zone)
    return `must be a time in the form 2024-01-31 09:30:00.25${zone}, without trailing zeros after the point`;
  return fraction.length <= Number(/\d/.exec(type)?.[0] ?? 6) ? null : `must fit the type ${type}`;
}

/** Returns why this is not the canonical text of a value of the column, or null if it is. */
export function keyPartProblem(
  { name, type: widest, narrowType: type = widest }: KeyColumn,
  text: string,
): string | null {
  // Only the node knows the labels.
  if (isEnumType(type)) return text.includes('\0') ? `${quoteName(name)} must be a label of ${type}` : null;
  if (Array.from(text).length > lengthOf(type)) return `${quoteName(name)} must fit the type ${type}`;
  if (/^(numeric|timestamp)/.test(type)) {
    const problem = (type.startsWith('numeric') ? numberProblem : timeProblem)(type, text);
    return problem && `${quoteName(name)} ${problem}`;
  }
  if (isFloatType(type)) {
    const written = floatText(type, type === 'real' ? Math.fround(Number(text)) : Number(text));
    return written === text
      ? null
      : `${quoteName(name)} must be written as Postgres writes a ${type}, such as 1.5`;
  }
  if (type === 'inet')
    return isInetText(text)
      ? null
      : `${quoteName(name)} must be an address with its mask, such as 10.0.0.1/32`;
  const limit = integers[type];
  const fits =
    limit === undefined
      ? (patterns[widestType(type)]?.test(text) ?? true) && (type !== 'date' || isDate(text))
      : /^(0|-?[1-9]\d{0,18})$/.test(text) && BigInt(text) >= -limit && BigInt(text) < limit;
  return fits && !text.includes('\0')
    ? null
    : `${quoteName(name)} must be of the type ${type}, in the text form that Postgres writes`;
}

export function isDate(text: string): boolean {
  const at = new Date(`${text}T00:00:00Z`);
  return !Number.isNaN(at.getTime()) && at.toISOString().startsWith(text);
}

/**
 * SQL: a JSON object with all columns of a row, except those that an answer has as `embedding` and `metadata`. The id
 * of a table that pgquorum has created is left out too, because it is stored with its tenant.
 */
export function otherColumnsSql(table: CollectionTable, alias: string): string {
  const id = table.attached === undefined ? table.key[0]!.name : null;
  const shown = [id, embeddingColumn(table), metadataColumn(table)].filter((name) => name !== null);
  return `coalesce(to_jsonb(${alias}.*) - array[${shown.map(quoteText).join(', ')}]::text[], '{}')`;
}
