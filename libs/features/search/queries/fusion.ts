/**
 * Combines a search by distance with a search by text. Runs both, and adds up the ranks of each row (reciprocal rank
 * fusion). Pure.
 */
import { staleField } from '#core/nodes/index.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { kMax, type SearchRequest } from './request.ts';
import { byDistance, type Match, type SearchOutcome, type SearchResult } from './result.ts';

/**
 * The constant that is added to each rank. A greater offset reduces the lead of the first ranks. With the usual 60, any
 * row that is in both lists beats a row that is first in only one, and one common word is enough to be in the text
 * list. In 20 test searches, the nearest vector then stayed among the best three matches only 11 times. With an offset
 * of 2 it stayed there all 20 times, and the matches were as good.
 */
const rankOffset = 2;
/**
 * Each of the two searches returns at least this many rows, even if fewer are requested. A row's score gains from its
 * rank in the other list, however low that rank is.
 */
const leastRanked = 100;

/** Splits a request by both distance and text into one search for each. Other requests stay as they are. */
export function sidesOf(request: SearchRequest): SearchRequest[] {
  if (request.by !== 'both') return [request];
  const k = Math.min(kMax, Math.max(leastRanked, 2 * request.k));
  return weightsOf(request).map(({ by }) => ({ ...request, k, by }));
}

/** The weights of the search by distance and the search by text. A search with weight 0 is left out. */
const weightsOf = ({ textWeight }: SearchRequest) =>
  [
    { by: 'distance' as const, weight: 1 - textWeight },
    { by: 'text' as const, weight: textWeight },
  ].filter(({ weight }) => weight > 0);

/** Merges the outcomes of the searches from `sidesOf` into the outcome of the request. */
export function fuse(request: SearchRequest, sides: readonly SearchOutcome[]): SearchOutcome {
  if (request.by !== 'both') return sides[0]!;
  const found: SearchResult[] = [];
  for (const side of sides) {
    if (isPgquorumError(side)) return side;
    found.push(side);
  }
  const lists = weightsOf(request).map(({ weight }, at) => ({ weight, matches: found[at]!.matches }));
  return { ...together(found), matches: fuseMatches(lists).slice(0, request.k) };
}

/** Combines what several results report beside their matches: shards, nodes, age and explanations. */
export const together = (found: readonly SearchResult[]): SearchResult => ({
  ...found.reduce((least, result) => (result.shardsSearched < least.shardsSearched ? result : least)),
  nodes: [...new Set(found.flatMap(({ nodes }) => nodes))],
  ...staleField(...found.map(({ staleMs }) => staleMs)),
  ...(found[0]!.explain === undefined ? {} : { explain: found.flatMap(({ explain }) => explain ?? []) }),
});

/** If the weights add up to 1, a row that is first in every list has the score 1. */
export function fuseMatches(
  lists: readonly { readonly weight: number; readonly matches: readonly Match[] }[],
): Match[] {
  const fused = new Map<string, Match>();
  for (const { weight, matches } of lists)
    for (const [at, match] of matches.entries())
      fused.set(match.id, {
        ...match,
        score: (fused.get(match.id)?.score ?? 0) + (weight * (rankOffset + 1)) / (rankOffset + at + 1),
      });
  return [...fused.values()].toSorted(
    (a, b) => b.score - a.score || byDistance(a, b) || (a.id < b.id ? -1 : 1),
  );
}
