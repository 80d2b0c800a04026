/**
 * Combines a search by distance with a search by text. Runs both, and adds up the ranks of each row (reciprocal rank
 * fusion). Pure.
 */
import { isPgquorumError } from '../../platform/errors/error.ts';
import { kMax, type SearchRequest } from './request.ts';
import type { Match, SearchOutcome } from './result.ts';

/**
 * The greater this is, the less the first ranks count more than the next ones. 60 is also the value in
 * https://doi.org/10.1145/1571941.1572114.
 */
const rankOffset = 60;
/**
 * A row that is in both lists is better than the first row of only one. So both searches return more rows than
 * requested.
 */
const leastRanked = 100;

/** The searches that a request needs. */
export function sidesOf(request: SearchRequest): SearchRequest[] {
  if (request.by !== 'both') return [request];
  const k = Math.min(kMax, Math.max(leastRanked, 2 * request.k));
  return [
    { ...request, k, by: 'distance' },
    { ...request, k, by: 'text' },
  ];
}

/** Merges the outcomes of these searches into that of the request. */
export function fuse({ k }: SearchRequest, sides: readonly SearchOutcome[]): SearchOutcome {
  const [first, ...others] = sides;
  if (first === undefined || isPgquorumError(first) || others.length === 0) return first!;
  const found = [first];
  for (const side of others) {
    if (isPgquorumError(side)) return side;
    found.push(side);
  }
  return {
    ...found.reduce((least, one) => (one.shardsSearched < least.shardsSearched ? one : least)),
    matches: fuseMatches(found.map(({ matches }) => matches)).slice(0, k),
    nodes: [...new Set(found.flatMap(({ nodes }) => nodes))],
    ...(first.explain === undefined ? {} : { explain: found.flatMap(({ explain }) => explain ?? []) }),
  };
}

export function fuseMatches(lists: readonly (readonly Match[])[]): Match[] {
  const fused = new Map<string, Match>();
  for (const matches of lists)
    for (const [at, match] of matches.entries())
      fused.set(match.id, {
        ...match,
        score: (fused.get(match.id)?.score ?? 0) + 1 / (rankOffset + at + 1),
      });
  return [...fused.values()].toSorted(
    (a, b) => b.score - a.score || a.distance - b.distance || (a.id < b.id ? -1 : 1),
  );
}
