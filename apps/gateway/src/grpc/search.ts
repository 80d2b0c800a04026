/** The gRPC methods for one search and for several at once. */
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { writeJson } from '#core/platform/requests/json-text.ts';
import type { SearchResult } from '#core/data/search/result.ts';
import type { VectorOperations } from '../operations/vectors.ts';
import {
  given,
  readEmbedding,
  readJson,
  showEmbedding,
  showItemError,
  showVersion,
  type EmbeddingMessage,
} from './messages.ts';
import type { CallContext } from './method.ts';

interface SearchMessage {
  readonly collection?: string;
  readonly embedding?: EmbeddingMessage | null;
  readonly id?: string;
  readonly k?: number;
  readonly filterJson?: string;
  readonly exact?: boolean;
  readonly efSearch?: number;
  readonly probes?: number;
  readonly include?: readonly string[];
  readonly maxDistance?: number;
  readonly consistency?: string;
  readonly allowPartial?: boolean;
  readonly token?: string;
  readonly text?: string;
  readonly explain?: boolean;
}

/** Converts to the form of HTTP. `path`: place of the message in the request, for errors. */
function readSearch(message: Omit<SearchMessage, 'collection'>, path = ''): object {
  const { embedding, filterJson, include = [], ...rest } = message;
  return given({
    ...rest,
    ...(embedding === undefined || embedding === null ? {} : { embedding: readEmbedding(embedding) }),
    filter: readJson(`${path}filter_json`, filterJson),
    include: include.length === 0 ? undefined : include,
  });
}

const showFound = ({ matches, explain, ...found }: SearchResult): object => ({
  ...found,
  ...(explain === undefined
    ? {}
    : {
        explain: explain.map(({ rowsMatching, ...how }) => ({
          ...how,
          ...(rowsMatching === null ? {} : { rowsMatching }),
        })),
      }),
  matches: matches.map(({ embedding, metadata, version, crdt, ...match }) => ({
    ...match,
    ...(embedding === undefined ? {} : { embedding: showEmbedding(embedding.parse()) }),
    ...(metadata === undefined ? {} : { metadataJson: writeJson(metadata) }),
    ...(version === undefined ? {} : { version: showVersion(version) }),
    ...(crdt === undefined ? {} : { crdtJson: JSON.stringify(crdt) }),
  })),
});

export const searchMethods = (vectors: VectorOperations) => ({
  Search: async ({ collection = '', ...request }: SearchMessage, { caller, timeoutMs }: CallContext) =>
    showFound(
      await vectors.search(collection, readSearch(request), { caller, options: given({ timeoutMs }) }),
    ),
  SearchBatch: async (
    { collection = '', searches = [] }: { collection?: string; searches?: readonly SearchMessage[] },
    { caller, timeoutMs }: CallContext,
  ) => {
    const body = searches.map(({ collection: other = '', ...search }, at) => {
      if (other !== '' && other !== collection)
        throw invalid(`searches.${at}.collection: must be the collection that the request names`);
      return readSearch(search, `searches.${at}.`);
    });
    const outcomes = await vectors.searchAll(
      collection,
      { searches: body },
      { caller, options: given({ timeoutMs }) },
    );
    return {
      results: outcomes.map((one) =>
        isPgquorumError(one) ? { error: showItemError(one) } : { found: showFound(one) },
      ),
    };
  },
});
