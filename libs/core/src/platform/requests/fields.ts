/** The field checks that are common to all requests. Their errors name the field. Pure. */
import { z } from 'zod';
import { PgquorumError } from '../errors/error.ts';

export const invalid = (detail: string): PgquorumError => new PgquorumError('invalid_request', detail);

export const isObject = (value: unknown): value is Readonly<Record<string, unknown>> =>
  typeof value === 'object' && value !== null && !Array.isArray(value) && !ArrayBuffer.isView(value);

/**
 * Counts a value and all values inside it, and stops above `max`. A string counts as one more value for every
 * `characters` characters.
 */
export function valuesIn(value: unknown, max: number, characters = Infinity): number {
  let count = 1;
  for (const open = [value]; open.length > 0 && count <= max;) {
    const current = open.pop();
    if (typeof current === 'string') count += Math.floor(current.length / characters);
    const inner: unknown[] = Array.isArray(current)
      ? current
      : isObject(current)
        ? Object.values(current)
        : [];
    count += inner.length;
    if (count <= max) for (const next of inner) if (typeof next !== 'number') open.push(next);
  }
  return count;
}

/** Whether the text is a number from 0 that fits a `bigint` of Postgres. */
export const isCount = (text: string): boolean => /^\d{1,19}$/.test(text) && BigInt(text) < 1n << 63n;

/** Parses a value with a schema. If there are several errors, reports an unknown field first. */
export function parseWith<T extends z.ZodType>(schema: T, value: unknown): z.infer<T> {
  const parsed = schema.safeParse(value);
  if (parsed.success) return parsed.data;
  const issues = parsed.error.issues;
  const unknown = issues.find((issue) => issue.code === 'unrecognized_keys');
  if (unknown?.code === 'unrecognized_keys')
    throw unknownField([...unknown.path.map(String), unknown.keys[0]!].join('.'));
  const issue = issues[0]!;
  const where = issue.path.length > 0 ? issue.path.map(String).join('.') : 'the body';
  throw invalid(`${where}: ${issue.message}`);
}

/** Field name in other vector databases -> our name for that field. Error messages suggest our name. */
const meantFields = new Map([
  ['vector', 'embedding'],
  ['values', 'embedding'],
  ['payload', 'metadata'],
  ['points', 'vectors'],
  ['limit', 'k'],
  ['topK', 'k'],
  ['top_k', 'k'],
  ['where', 'filter'],
]);

/** The error for an unknown field. `known` lists the valid fields, so that the message can suggest one. */
export function unknownField(path: string, known: readonly string[] = []): PgquorumError {
  const meant = meantFields.get(path.slice(path.lastIndexOf('.') + 1));
  const hint = meant !== undefined && known.includes(meant) ? `; did you mean ${meant}?` : '';
  return new PgquorumError('unknown_field', `${path} is not a field of this request${hint}`);
}

export const notSupported = (field: string, what: string): PgquorumError =>
  new PgquorumError('not_supported', `${field}: ${what}`);

/**
 * Refuses fields that are not in `known`. `later` contains fields of the API that this version does not support yet.
 */
export function checkFields(
  value: Readonly<Record<string, unknown>>,
  path: string,
  known: readonly string[],
  later: Readonly<Record<string, string>> = {},
): void {
  for (const field of Object.keys(value)) {
    if (known.includes(field)) continue;
    const full = path === '' ? field : `${path}.${field}`;
    if (Object.hasOwn(later, field)) throw notSupported(full, later[field]!);
    throw unknownField(full, known);
  }
}

export function checkCollectionName(name: string): void {
  if (!/^[a-z][a-z0-9_]{0,47}$/.test(name))
    throw new PgquorumError(
      'invalid_request',
      'a collection name must begin with a letter, and have at most 48 lower-case letters, digits and underscores',
    );
}

interface Range {
  readonly min: number;
  readonly max: number;
}

/** Checks a whole number in a JSON body. */
export function integerIn(field: string, value: unknown, { min, max }: Range): number {
  if (typeof value !== 'number' || !Number.isInteger(value) || value < min || value > max)
    throw invalid(`${field}: must be a whole number from ${min} to ${max}`);
  return value;
}

/** Checks a whole number in a query string, where all values are texts. gRPC sends a number. */
export const integerParameter = (field: string, value: unknown, range: Range): number =>
  integerIn(field, typeof value === 'string' && /^\d{1,15}$/.test(value) ? Number(value) : value, range);

export function oneOf<const T extends readonly string[]>(
  field: string,
  value: unknown,
  allowed: T,
): T[number] {
  if (typeof value !== 'string' || !allowed.includes(value))
    throw invalid(`${field}: must be one of ${allowed.join(', ')}`);
  return value;
}

/** A schema that accepts only one of these texts. */
export const choice = <const T extends readonly [string, ...string[]]>(allowed: T) =>
  z.enum(allowed, `must be one of ${allowed.join(', ')}`);

/*
 * Checks times in requests, in the format of RFC 3339. The text goes to Postgres unchanged, so that microseconds are
 * kept.
 */

/** Allows only the time zone offsets that Postgres accepts. */
const pattern =
  /^(\d{4})-(\d{2})-(\d{2})[Tt]([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{1,9})?([Zz]|[+-](0\d|1[0-5]):[0-5]\d)$/;

export const timeRule = 'must be a time in RFC 3339 format, such as 2026-01-31T12:00:00Z';

export function isTime(value: unknown): value is string {
  const [, year, month, day] = (typeof value === 'string' ? pattern.exec(value) : null) ?? [];
  // JavaScript converts 30 February to a day in March, and accepts the year 0. Postgres refuses both.
  const date = new Date(`${year}-${month}-${day}T00:00:00Z`);
  return year !== undefined && year !== '0000' && date.getUTCDate() === Number(day);
}

export function checkTime(field: string, value: unknown): string {
  if (!isTime(value)) throw invalid(`${field}: ${timeRule}`);
  return value;
}
