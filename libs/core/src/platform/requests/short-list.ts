/** Pages of lists that are short enough to be built completely for each request. Pure. */
import { invalid } from './fields.ts';
import type { PageFields } from './list-query.ts';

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

/**
 * The position after the last item that was returned. If that item is gone, the position up to which the list was read.
 */
function placeBehind(keys: readonly string[], cursor: string): number {
  const match = /^(\d{1,9}) (.*)$/s.exec(Buffer.from(cursor, 'base64url').toString());
  if (match === null) throw invalid('cursor: must be a cursor from an earlier answer of this list');
  const at = keys.indexOf(match[2]!);
  return at < 0 ? Math.max(0, Number(match[1]) - 1) : at + 1;
}
