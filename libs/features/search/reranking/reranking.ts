/**
 * Runs searches that name a reranker. Such a search first finds its candidates like any other, each with its text. The
 * reranker scores the texts, and the page is taken from that order. If the reranker fails, so does the search.
 */
import { isPgquorumError, type PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { inLanes } from '#core/postgres/await-all.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import { attempt } from '../queries/batch.ts';
import { candidatesOfRerank, type SearchRequest } from '../queries/request.ts';
import type { Candidate, Match, SearchOutcome, SearchResult } from '../queries/result.ts';
import type { Reranker, Rerankers } from './rerankers.ts';

type Requests = readonly (SearchRequest | PgquorumError)[];

/** One request has at most this many calls of rerankers running. */
const callsMax = 4;

/** Returns an outcome for each request, in the same order. `searchAll` runs searches without reranking them. */
export async function searchAndRerank(
  requests: Requests,
  parts: { readonly rerankers: Rerankers; readonly deadline: Deadline },
  searchAll: (requests: Requests) => Promise<SearchOutcome[]>,
): Promise<SearchOutcome[]> {
  const reranked: { at: number; request: SearchRequest; reranker: Reranker }[] = [];
  const outcomes = await searchAll(
    requests.map((request, at) => {
      if (isPgquorumError(request) || request.rerank === null) return request;
      const reranker = attempt(() => parts.rerankers.choose(request.rerank!));
      if (isPgquorumError(reranker)) return reranker;
      reranked.push({ at, request, reranker });
      return { ...request, ...candidatesOfRerank(request) };
    }),
  );
  await inLanes(reranked, Math.min(reranked.length, callsMax), async ({ at, request, reranker }) => {
    const found = outcomes[at]!;
    if (isPgquorumError(found)) return;
    try {
      outcomes[at] = await rerank(request, found, (passages) => reranker(passages, parts.deadline));
    } catch (cause) {
      if (!isPgquorumError(cause)) throw cause;
      outcomes[at] = cause;
    }
  });
  return outcomes;
}

async function rerank(
  { k, offset, groupBy, rerank: asked }: SearchRequest,
  found: SearchResult,
  scoresOf: (passages: readonly string[]) => Promise<number[]>,
): Promise<SearchResult> {
  const candidates: readonly Candidate[] = found.matches;
  // Endpoints refuse an empty text. A row without a text comes last.
  const passages = [...new Set(candidates.flatMap(({ passage }) => (passage?.trim() ? [passage] : [])))];
  if (passages.length === 0 && candidates.length > 0)
    throw invalid(`rerank: no candidate has a text in ${asked!.fields.join(' or ')}; check rerank.field`);
  const scores = new Map((await scoresOf(passages)).map((score, at) => [passages[at], score]));
  const least = Math.min(0, ...scores.values());
  const matches = candidates
    .map(({ passage, ...match }): Match => ({ ...match, score: scores.get(passage) ?? least }))
    .toSorted((a, b) => b.score - a.score);
  const groups = Map.groupBy(matches, (match) => (groupBy === null ? match : match.group!.text));
  return { ...found, matches: [...groups.values()].slice(offset, offset + k).flat() };
}
