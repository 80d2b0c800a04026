/**
 * Several searches in one request. Each is checked on its own, and those that can share a connection are grouped. Pure.
 */
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import { checkFields, invalid, isObject } from '#core/platform/requests/fields.ts';
import { checkEmbeddingFields, embedTexts, type EmbeddingCall } from '#core/quorum/index.ts';
import {
  candidatesOfRerank,
  kMax,
  parseSearch,
  rowsOf,
  searchFields,
  type SearchRequest,
} from './request.ts';

export const searchesMax = 100;
/**
 * At most this many searches are sent together on one connection. They run one after the other, with a single round
 * trip.
 */
const togetherMax = 8;
/** One request uses at most this many connections to a node. */
export const connectionsMax = 4;

/**
 * An unknown field, or an entry that is not an object, makes the whole request fail. Any other mistake fails only the
 * search that contains it.
 */
export async function parseSearches(
  body: unknown,
  definition: CollectionDefinition,
): Promise<(SearchRequest | PgquorumError)[]> {
  if (!isObject(body)) throw invalid('the body must be an object');
  checkFields(body, '', ['searches']);
  const { searches } = body;
  if (!Array.isArray(searches)) throw invalid('searches: must be an array');
  if (searches.length > searchesMax)
    throw new PgquorumError(
      'request_too_large',
      `searches: must have at most ${searchesMax} searches, not ${searches.length}`,
    );
  searches.forEach((search: unknown, at) => {
    if (!isObject(search)) throw invalid(`searches.${at}: must be an object`);
    checkFields(search, `searches.${at}`, searchFields);
    checkEmbeddingFields(search['embedding'], `searches.${at}.embedding`);
  });
  const parsed = await mapInSlices(searches, (search) => attempt(() => parseSearch(search, definition)));
  // All searches together may return only as many matches as a single search.
  const wanted = parsed.reduce(
    (sum, search) => sum + (search instanceof PgquorumError ? 0 : rowsOf(candidatesOfRerank(search))),
    0,
  );
  if (wanted > kMax)
    throw new PgquorumError(
      'request_too_large',
      `the searches ask for ${wanted} matches together, but a request can return at most ${kMax}`,
    );
  return parsed;
}

export function attempt<T>(work: () => T): T | PgquorumError {
  try {
    return work();
  } catch (cause) {
    if (isPgquorumError(cause)) return cause;
    throw cause;
  }
}

/**
 * Groups searches with the same token and `allowPartial`. Large groups are split, to spread the searches over
 * `connectionsMax` connections.
 */
export function partsOf<T extends { readonly request: SearchRequest }>(searches: readonly T[]): T[][] {
  const alike = Map.groupBy(searches, ({ request: { token, allowPartial } }) =>
    JSON.stringify([token, allowPartial]),
  );
  const size = Math.min(togetherMax, Math.ceil(searches.length / connectionsMax));
  return [...alike.values()].flatMap((group) =>
    Array.from({ length: Math.ceil(group.length / size) }, (_, at) =>
      group.slice(at * size, (at + 1) * size),
    ),
  );
}

export async function embedSearches(
  embedding: EmbeddingCall,
  searches: readonly (SearchRequest | PgquorumError)[],
): Promise<readonly (SearchRequest | PgquorumError)[]> {
  const texts = searches.flatMap((search) => (isPgquorumError(search) ? [] : (search.meaning ?? [])));
  if (texts.length === 0) return searches;
  const next = await embedTexts(embedding, 'query', texts);
  return searches.map((search) => {
    if (isPgquorumError(search) || search.meaning === null) return search;
    const found = next();
    return isPgquorumError(found) ? found : { ...search, near: { kind: 'embedding', embedding: found } };
  });
}
