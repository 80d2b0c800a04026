/**
 * Postgres does not print a definition in the same way after it has been through pg_dump, although its meaning is the
 * same. Two things change:
 * - `a between 1 and 2 and b` loses a pair of parentheses. The "pretty" form of the catalog functions has none there.
 * - `x in ('a', 'b')` on varchar is an array with a cast to text[], and afterwards each element has its own cast.
 *
 * So definitions are compared in the pretty form, without these casts. pgquorum.comparable does the same. Pure.
 */
import { quoteText } from './identifier.ts';

const arrayCasts = String.raw`(::character varying(?:\(\d+\))?)::text\M|(\])::text\[\]`;

/** SQL: `definition` must be in the pretty form. */
export const comparableSql = (definition: string): string =>
  `regexp_replace(${definition}, ${quoteText(arrayCasts)}, ${quoteText(String.raw`\1\2`)}, 'g')`;

/** For two statements of pg_dump, which has no pretty form. It may miss a difference in the order of operators. */
export const isSameStatement = (a: string, b: string): boolean =>
  new Set([a, b].map((text) => text.replaceAll(/[()]|::text(\[\])?/g, ''))).size === 1;
