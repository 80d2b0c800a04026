/** Searches, and the endpoints that rerank their matches. */
import { z } from 'zod';
import { listsMax } from '#core/tables/indexes.ts';
import { operations, type InputOf, type ResultOf } from '#api/operation.ts';
import {
  answer,
  embedding,
  embeddingInput,
  inCollection,
  integer,
  itemProblem,
  shortPageQuery,
  shows,
  staleMs,
  version,
} from '#api/schemas.ts';
import {
  chosenColumns,
  fields,
  filter,
  included,
  sentId,
  timeoutMs,
  token,
} from '#api/operations/vectors.ts';
import { endpointPage } from '#api/operations/collections.ts';
import { candidatesMax, efSearchMax, kMax, recallMin, rerankedMax } from './queries/request.ts';
import { searchesMax } from './queries/batch.ts';
import type { Match, SearchResult } from './queries/result.ts';

const match = shows<Match>()(
  z
    .object({
      id: z.string(),
      distance: z
        .number()
        .nullable()
        .describe('Null if the row was found by its text, and the search or the row has no vector.'),
      score: z
        .number()
        .describe(
          'The score of a better match is greater. With `text`, it only compares the matches of one search.',
        ),
      vectorScore: z
        .number()
        .optional()
        .describe(
          'With `text` or `rerank`: the score that the vector alone would have. Use it for thresholds.',
        ),
      group: z.unknown().optional().describe('The value of the field of `groupBy`.'),
      embedding: embedding.optional(),
      metadata: z.unknown().optional(),
      columns: chosenColumns,
      crdt: z.unknown().optional(),
      version: version.nullable().optional(),
    })
    .meta({ id: 'Match' }),
);

export const searchAnswer = shows<SearchResult>()(
  z
    .object({
      matches: z.array(match),
      shardsSearched: z.int(),
      shardsTotal: z.int(),
      partial: z.boolean(),
      nodes: z.array(z.string()),
      staleMs,
      explain: z
        .array(
          z.object({
            node: z.string(),
            way: z
              .enum(['nearest', 'index', 'all', 'text'])
              .describe(
                '`nearest`: by a vector index. `index`: the same, until enough rows have passed the filter. `all`: ' +
                  'all rows that pass were compared. `text`: by words.',
              ),
            rowsMatching: z
              .int()
              .nullable()
              .describe('Estimated number of rows that match the filter. Null if no estimate was needed.'),
            quantization: z
              .enum(['halfvec', 'binary'])
              .optional()
              .describe('Set if a quantized index has found the candidates.'),
            codes: z
              .enum(['gateway', 'node'])
              .optional()
              .describe(
                'With the index `async`: who has compared the codes. The node does while the gateway lacks them.',
              ),
            compared: z
              .int()
              .optional()
              .describe(
                'How many codes the gateway has compared, in all its scans. Cells and narrow filters make it less.',
              ),
            fields: z
              .array(z.string())
              .optional()
              .describe('The fields of the filter that the gateway has tested in its own memory.'),
            candidates: z
              .int()
              .optional()
              .describe('With the index `async`: how many keys the node was sent to rank.'),
            ms: z.number(),
          }),
        )
        .optional(),
    })
    .meta({ id: 'SearchAnswer' }),
);

export const failedSearch = z.object({ error: itemProblem }).meta({ id: 'FailedSearch' });

export const searchRequest = z
  .strictObject({
    embedding: embeddingInput.optional(),
    id: sentId.optional(),
    k: integer(1, kMax).optional(),
    offset: integer(0, kMax - 1)
      .optional()
      .describe('Leaves out this many of the best matches.'),
    groupBy: z
      .strictObject({
        field: z.string().min(1).describe('Named as in a filter.'),
        size: integer(1, kMax).optional().describe('The most matches of one group. Default: 1.'),
      })
      .meta({ id: 'GroupBy' })
      .optional()
      .describe('Returns the best matches of the best groups. `k` and `offset` then count groups.'),
    filter,
    exact: z.boolean().optional(),
    recall: z
      .number()
      .min(recallMin)
      .max(1)
      .optional()
      .describe(
        'The share of the nearest rows to find, on average. Default: 0.99. Less is faster, and 1 is exact.',
      ),
    efSearch: integer(1, efSearchMax)
      .optional()
      .describe('How many candidates `hnsw` keeps. The index `async` ignores it.'),
    probes: integer(1, listsMax).optional(),
    candidates: integer(1, candidatesMax)
      .optional()
      .describe('How many rows a quantized `hnsw` finds, to be ranked by their whole vectors. At least `k`.'),
    include: included.optional(),
    fields,
    maxDistance: z.number().optional(),
    text: z
      .string()
      .min(1)
      .optional()
      .describe(
        'With an embedder, searches by the meaning of this text. With `textSearch`, searches for its words. With ' +
          'both, or with a vector, the ranks of both searches are combined.',
      ),
    textMatch: z
      .enum(['any', 'all'])
      .optional()
      .describe(
        'Default: a row needs any word of the text. With `all`, the text may also have quotes, `or` and `-`.',
      ),
    textWeight: z
      .number()
      .min(0)
      .max(1)
      .optional()
      .describe('How much the text counts beside the vector. Default: 0.5.'),
    rerank: z
      .strictObject({
        endpoint: z.string().optional().describe('A name in PGQUORUM_RERANKERS. Default: the only one.'),
        model: z.string().optional().describe('Default: the model that the settings name for the endpoint.'),
        candidates: integer(1, rerankedMax)
          .optional()
          .describe(
            'How many of the best matches the reranker gets. Default: 30, or as many as the page needs.',
          ),
        field: z
          .string()
          .optional()
          .describe(
            'The text of a row, named as in a filter. Default: that of the embedder, or of `textSearch`.',
          ),
        text: z.string().optional().describe('The question. Default: the `text` of the search.'),
      })
      .meta({ id: 'Rerank' })
      .optional()
      .describe('Lets a model sort the best matches again, by how well their texts answer the question.'),
    explain: z.boolean().optional().describe('The answer then says how each node found its matches.'),
    consistency: z
      .enum(['one', 'all-shards'])
      .optional()
      .describe('With `all-shards`, the search fails if a shard is missing, even with `allowPartial`.'),
    allowPartial: z
      .boolean()
      .optional()
      .describe('Searches only the shards with an available replica, instead of failing.'),
    token: token.optional(),
  })
  .meta({
    id: 'SearchRequest',
    description:
      'Searches near an embedding, or near the vector with this id. Send one of them, or only a text.',
  });

const searchOperations = operations('search', {
  search: {
    summary: 'The k nearest vectors.',
    guide: 'guides/search.md',
    http: 'POST /v1/collections/{collection}/search',
    rpc: 'Vectors/Search',
    ownMessages: { request: 'SearchRequest', response: 'SearchResponse' },
    client: { byHand: 'vectors.search' },
    tool: {
      name: 'search',
      usage:
        'Send a question as `text`. It is searched by meaning if the definition of the collection has `embedder`, ' +
        'and by words if it has `textSearch`. Send `id` to find rows like that one. `fields` keeps the answer ' +
        'short. An `embedding` must come from the model that filled the collection.',
    },
    repeatable: true,
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    params: inCollection,
    query: z.strictObject({ timeoutMs }),
    body: searchRequest,
    answers: answer('The matches, nearest first.', searchAnswer),
  },
  searchBatch: {
    summary: `Several searches in one request, at most ${searchesMax}. Each has its own result.`,
    http: 'POST /v1/collections/{collection}/search/batch',
    rpc: 'Vectors/SearchBatch',
    ownMessages: {
      request: 'SearchBatchRequest',
      response: 'SearchBatchResponse',
      comment: 'Several searches in one collection, each with its own result.',
    },
    client: { byHand: 'vectors.searchAll' },
    repeatable: true,
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    params: inCollection,
    query: z.strictObject({ timeoutMs }),
    body: z.strictObject({ searches: z.array(searchRequest) }),
    answers: answer(
      'One result for each search, in the order of the searches.',
      z.object({ results: z.array(z.union([searchAnswer, failedSearch])) }).meta({ id: 'SearchBatchAnswer' }),
    ),
  },
});

const rerankerOperations = operations('collections', {
  listRerankers: {
    summary: 'The endpoints that a search can name as its reranker.',
    guide: 'guides/search.md#reranking',
    http: 'GET /v1/rerankers',
    rpc: 'Collections/ListRerankers',
    client: { itemsOf: 'collections.rerankers' },
    needs: 'any key',
    query: shortPageQuery,
    answers: answer('By name.', endpointPage),
  },
});

export const api = { ...rerankerOperations, ...searchOperations };

export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
