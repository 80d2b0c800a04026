/** Pagination: the parameters `limit` and `cursor`, which all API calls that return a list accept. Pure. */
import { checkTime, invalid } from './fields.ts';

export interface PageFields {
  readonly limit?: number;
  readonly cursor?: string;
}

export const limitDefault = 100;

const uuidPattern = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/;
export const isUuid = (text: string): boolean => uuidPattern.test(text);

/** A cursor holds the last item of a page: the time by which the list is sorted, and then a unique key. */
export const makeCursor = (at: string, ...place: readonly string[]): string =>
  Buffer.from(JSON.stringify([at, ...place])).toString('base64url');

/** Each of the `checks` validates one part of the cursor's key. Returns null if there is no cursor. */
export function parseCursor(
  cursor: string | undefined,
  checks: readonly ((part: string) => boolean)[],
): readonly string[] | null {
  if (cursor === undefined) return null;
  try {
    const parts = JSON.parse(Buffer.from(cursor, 'base64url').toString()) as unknown;
    if (Array.isArray(parts) && parts.length === checks.length + 1) {
      checkTime('cursor', parts[0]);
      if (checks.every((check, at) => typeof parts[at + 1] === 'string' && check(parts[at + 1] as string)))
        return parts as string[];
    }
  } catch {
    // The cursor is malformed. The code below refuses it.
  }
  throw invalid('cursor: must be a cursor from an earlier answer of this list');
}

/* Pages of lists that are short enough to be built completely for each request. */

export interface Page<T> {
  readonly items: readonly T[];
  readonly nextCursor?: string;
}

/**
 * Returns all items if no `limit` is given. `keyOf` must return a unique key. The items must have the same order each
 * time.
 */
export function pageOf<T>(
  items: readonly T[],
  { limit = items.length, cursor }: PageFields,
  keyOf: (item: T) => string,
): Page<T> {
  const from = cursor === undefined ? 0 : placeBehind(items.map(keyOf), cursor);
  const page = items.slice(from, from + limit);
  const end = from + page.length;
  return end >= items.length
    ? { items: page }
    : { items: page, nextCursor: cursorOf(end, keyOf(page.at(-1)!)) };
}

const cursorOf = (place: number, key: string): string => Buffer.from(`${place} ${key}`).toString('base64url');

/** The position after the last item that was returned. If that item is no longer in the list, its former position. */
function placeBehind(keys: readonly string[], cursor: string): number {
  const match = /^(\d{1,9}) (.*)$/s.exec(Buffer.from(cursor, 'base64url').toString());
  if (match === null) throw invalid('cursor: must be a cursor from an earlier answer of this list');
  const at = keys.indexOf(match[2]!);
  return at < 0 ? Math.max(0, Number(match[1]) - 1) : at + 1;
}
