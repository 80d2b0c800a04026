/**
 * Converts rows between Postgres's texts and the values that a resolver gets and returns. Vectors are arrays of
 * numbers, and JSON is JSON. Booleans and numbers become JSON values, if a double can represent them.
 * Everything else is text. The values that a resolver returns are checked against the table before anything is written.
 * Pure.
 */
import type { CollectionTable } from '../../tables/definition.ts';
import { isObject } from '../../platform/requests/fields.ts';
import { isRawNumber, parseLossless, rawNumber } from '../../platform/requests/lossless-json.ts';
import { ResolverFailure, type JsonValue } from './resolver.ts';
import type { RowTexts, TableColumn } from '../../tables/row-statements.ts';

const integerTypes = new Set(['smallint', 'integer']);
const floatTypes = new Set(['real', 'double precision']);
const depthMax = 100;

const isJson = (type: string) => type === 'json' || type === 'jsonb';

export function rowValues(texts: RowTexts, columns: readonly TableColumn[]): Record<string, JsonValue> {
  const known = columns.filter(({ name }) => Object.hasOwn(texts, name));
  return Object.fromEntries(known.map((column) => [column.name, valueOf(texts[column.name]!, column)]));
}

function valueOf(text: string | null, { type, vector }: TableColumn): JsonValue {
  if (text === null) return null;
  if (vector !== null) return JSON.parse(text) as number[];
  if (isJson(type)) return parseLossless(text) as JsonValue;
  if (type === 'boolean') return text === 't' || text === 'true';
  if (integerTypes.has(type)) return Number(text);
  // JSON has no NaN and no infinity.
  if (floatTypes.has(type) && Number.isFinite(Number(text))) return Number(text);
  return text;
}

export interface Given {
  readonly result: unknown;
  readonly columns: readonly TableColumn[];
  readonly table: Pick<CollectionTable, 'key'>;
  /**
   * The two rows that the resolver was given, ours first. If the resolver returns a value unchanged, the original text
   * is used, so that no digit is lost.
   */
  readonly sides: readonly (RowTexts | null)[];
}

export type Verdict =
  | { readonly kind: 'ours' }
  | { readonly kind: 'theirs' }
  | { readonly kind: 'deleted' }
  | { readonly kind: 'row'; readonly row: RowTexts };

/** Throws a ResolverFailure that says what is wrong with the result. */
export function verdictOf(returned: Given): Verdict {
  const { result } = returned;
  if (result === 'ours' || result === 'theirs') return { kind: result };
  const shape = `it must be 'ours', 'theirs', {deleted: true} or {row: {column: value}}`;
  if (!isObject(result)) throw new ResolverFailure(`returned ${nameOf(result)}; ${shape}`);
  const fields = Object.keys(result);
  if (fields.length !== 1)
    throw new ResolverFailure(`returned an object with ${fields.length} fields; ${shape}`);
  if (result['deleted'] === true) return { kind: 'deleted' };
  const row = result['row'];
  if (!isObject(row)) throw new ResolverFailure(`returned no row; ${shape}`);
  return { kind: 'row', row: rowTexts(row, returned) };
}

/**
 * Columns that the result does not name keep their value from the row `ours`, or from `theirs` if `ours` is deleted.
 */
function rowTexts(row: Record<string, unknown>, { columns, table, sides }: Given): RowTexts {
  const base = sides.find((side) => side !== null) ?? {};
  const texts: Record<string, string | null> = { ...base };
  for (const [name, value] of Object.entries(row)) {
    const column = columns.find((candidate) => candidate.name === name);
    if (column === undefined)
      throw new ResolverFailure(`returned a column ${name}, which the table does not have`);
    const kept = sides.find(
      (side) => side !== null && Object.hasOwn(side, name) && isSame(value, valueOf(side[name]!, column), 0),
    );
    texts[name] = kept == null ? textOf(value, column) : kept[name]!;
    if (kept == null && table.key.some((key) => key.name === name))
      throw new ResolverFailure(`returned a different value for ${name}, which is part of the key`);
  }
  return texts;
}

function textOf(value: unknown, column: TableColumn): string | null {
  const wrong = (wanted: string) =>
    new ResolverFailure(`returned ${nameOf(value)} for column ${column.name}, which needs ${wanted}`);
  if (value === null) return null;
  const { type } = column;
  if (column.vector !== null) return vectorText(value, column);
  if (isJson(type)) return jsonText(value, column.name);
  if (type === 'boolean') {
    if (typeof value !== 'boolean') throw wrong('a boolean');
    return String(value);
  }
  if (integerTypes.has(type) || type === 'bigint') {
    const text = isRawNumber(value) ? JSON.stringify(value) : value;
    const isLong = type === 'bigint' && typeof text === 'string' && /^-?\d{1,19}$/.test(text);
    if (!Number.isSafeInteger(text) && !isLong) throw wrong('a whole number');
    return String(text);
  }
  if (floatTypes.has(type)) {
    const number = isRawNumber(value) ? rawNumber(value) : value;
    if (!Number.isFinite(number)) throw wrong('a finite number');
    return String(number);
  }
  if (type.startsWith('numeric') && isRawNumber(value)) return value.rawJSON;
  if (type.startsWith('numeric') && Number.isFinite(value)) return String(value);
  if (typeof value !== 'string') throw wrong('a text');
  return value;
}

function vectorText(value: unknown, { name, type }: TableColumn): string {
  const dimension = Number(/\((\d+)\)/.exec(type)?.[1] ?? Number.NaN);
  if (!Array.isArray(value)) throw new ResolverFailure(`returned ${nameOf(value)} for the vector ${name}`);
  if (!Number.isNaN(dimension) && value.length !== dimension)
    throw new ResolverFailure(
      `returned ${value.length} dimensions for the vector ${name}, which has ${dimension}`,
    );
  if (!value.every((element) => typeof element === 'number' && Number.isFinite(element)))
    throw new ResolverFailure(`returned something other than finite numbers in the vector ${name}`);
  return JSON.stringify(value);
}

/** Limits the depth, because JSON.stringify would overflow the stack. */
function jsonText(value: unknown, name: string): string {
  const checkDepth = (part: unknown, depth: number): void => {
    if (depth > depthMax) throw new ResolverFailure(`returned a value in ${name} that is nested too deeply`);
    if (typeof part !== 'object' || part === null || isRawNumber(part)) return;
    for (const item of Object.values(part)) checkDepth(item, depth + 1);
  };
  checkDepth(value, 0);
  return JSON.stringify(value);
}

/** Deep equality of JSON values. The order of fields does not matter. */
function isSame(a: unknown, b: unknown, depth: number): boolean {
  if (Object.is(a, b)) return true;
  if (depth > depthMax || typeof a !== 'object' || typeof b !== 'object' || a === null || b === null)
    return false;
  if (isRawNumber(a) || isRawNumber(b))
    return isRawNumber(a) && isRawNumber(b) && JSON.stringify(a) === JSON.stringify(b);
  if (Array.isArray(a) !== Array.isArray(b)) return false;
  const fields = Object.keys(a);
  return (
    fields.length === Object.keys(b).length &&
    fields.every(
      (name) =>
        Object.hasOwn(b, name) &&
        isSame((a as Record<string, unknown>)[name], (b as Record<string, unknown>)[name], depth + 1),
    )
  );
}

function nameOf(value: unknown): string {
  if (value === null) return 'null';
  return Array.isArray(value) ? 'an array' : `a ${typeof value}`;
}
