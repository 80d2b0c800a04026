/**
 * Checks times in requests, in the format of RFC 3339. The text goes to Postgres unchanged, so that microseconds are
 * kept. Pure.
 */
import { invalid } from './fields.ts';

/** The offsets that Postgres accepts. */
const pattern =
  /^(\d{4})-(\d{2})-(\d{2})[Tt]([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{1,9})?([Zz]|[+-](0\d|1[0-5]):[0-5]\d)$/;

export const timeRule = 'must be a time in RFC 3339 format, such as 2026-01-31T12:00:00Z';

export function isTime(value: unknown): value is string {
  const [, year, month, day] = (typeof value === 'string' ? pattern.exec(value) : null) ?? [];
  // JavaScript converts 30 February to a day in March, and accepts the year 0.
  const date = new Date(`${year}-${month}-${day}T00:00:00Z`);
  return year !== undefined && year !== '0000' && date.getUTCDate() === Number(day);
}

export function checkTime(field: string, value: unknown): string {
  if (!isTime(value)) throw invalid(`${field}: ${timeRule}`);
  return value;
}
