/**
 * Makes the answer to a search with `offset` or `groupBy` from plain searches. Pure.
 *
 * All of the best rows may belong to one group, such as one document, so a single search does not always find enough
 * groups. Further searches then look for rows of groups that are not full, and finally only for the rows that the best
 * groups still lack.
 */
import { invalid } from '#core/platform/requests/fields.ts';
import { JsonText } from '#core/platform/requests/json-text.ts';
import { isRawNumber } from '#core/platform/requests/lossless-json.ts';
import { GroupCondition, type Filter } from '#core/rows/index.ts';
import { together } from './fusion.ts';
import { kMax, type GroupBy, type SearchRequest } from './request.ts';
import type { Match, SearchResult } from './result.ts';

/** Yields the searches to run, takes their results, and returns the answer. */
export type Page = Generator<SearchRequest, SearchResult, SearchResult>;

/** A search for groups asks for at least this many rows. Asking for fewer would hardly be faster. */
const rowsLeast = 64;
/**
 * Limits the size of the repeated rows in an answer. A row whose `groupBy` field is an array is returned once in each
 * of its groups, so one row could fill the memory of the gateway.
 */
const repeatedMegabytesMax = 16;

export function* pageOf(request: SearchRequest): Page {
  const { k, offset, groupBy } = request;
  if (groupBy !== null) return yield* groupsOf(request, groupBy);
  if (offset === 0) return yield request;
  const found = yield { ...request, k: offset + k };
  return { ...found, matches: found.matches.slice(offset) };
}

function* groupsOf(request: SearchRequest, { field, size }: GroupBy): Page {
  const wanted = request.offset + request.k;
  const k = Math.min(kMax, Math.max(rowsLeast, 2 * wanted * size));
  const results: SearchResult[] = [];
  const seen = new Map<string, Match>();
  for (let filter = request.filter, ceiling = Infinity; ;) {
    const found = yield { ...request, k, filter };
    results.push(found);
    const fresh = found.matches.filter(({ id }) => !seen.has(id));
    // Scores by text are comparable only within one search. So they are capped: the rows of a later search rank below
    // those of an earlier search.
    for (const match of fresh) seen.set(match.id, { ...match, score: Math.min(match.score, ceiling) });
    if (request.by !== 'distance') ceiling = Math.min(ceiling, fresh.at(-1)?.score ?? ceiling);

    const groups = grouped([...seen.values()], { size, wanted });
    const shown = groups.slice(request.offset);
    const open = shown.filter((rows) => rows.length < size);
    const hasGroups = groups.length === wanted;
    if (found.matches.length < k || fresh.length === 0 || (hasGroups && open.length === 0))
      return { ...together(results), matches: withinLimit(shown.flat()) };
    const full = groups.filter((rows) => rows.length === size);
    const $group = new GroupCondition(
      hasGroups
        ? { kind: 'in', field, values: valuesOf(open) }
        : { kind: 'other-group', field, values: valuesOf(full) },
    );
    filter = { ...(request.filter as Filter | null), $group };
  }
}

const valuesOf = (groups: readonly (readonly Match[])[]): unknown[] =>
  groups.map(([first]) => first!.group!.parse());

/** The best `size` matches of each of the `wanted` best groups, the group with the best match first. */
function grouped(
  matches: readonly Match[],
  { size, wanted }: { readonly size: number; readonly wanted: number },
): Match[][] {
  const groups = new Map<unknown, Match[]>();
  for (const match of matches.toSorted((a, b) => b.score - a.score))
    for (const value of (match.group?.parse() ?? []) as unknown[]) {
      // Null, objects and arrays within arrays are no groups.
      if (typeof value === 'object' && !isRawNumber(value)) continue;
      const key = typeof value === 'string' ? `"${value}` : isRawNumber(value) ? value.rawJSON : value;
      if (groups.size < wanted && !groups.has(key)) groups.set(key, []);
      const rows = groups.get(key);
      if (rows !== undefined && rows.length < size && rows.at(-1)?.id !== match.id)
        rows.push({ ...match, group: new JsonText(JSON.stringify(value)) });
    }
  return [...groups.values()];
}

function withinLimit(matches: Match[]): Match[] {
  const ids = new Set<string>();
  let repeated = 0;
  for (const { id, metadata, embedding, columns, crdt = null } of matches) {
    if (ids.has(id))
      for (const text of [metadata?.text, embedding?.text, columns?.text, JSON.stringify(crdt)])
        repeated += text?.length ?? 0;
    ids.add(id);
    if (repeated > repeatedMegabytesMax * 2 ** 20)
      throw invalid(
        `groupBy: rows are in so many groups that the answer would repeat more than ${repeatedMegabytesMax} MB; ` +
          'lower k, or send "include": []',
      );
  }
  return matches;
}
