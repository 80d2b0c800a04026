/** Parses the limit and the cursor, which the queries of all lists have. Pure. */
import { invalid } from './fields.ts';
import { checkTime } from './time.ts';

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

/** Each check belongs to one part of the place. Returns null without a cursor. */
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
