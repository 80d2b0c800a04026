/** Rows by filter. A delete by filter shares its route with the delete by ids, so it is declared in vectors.ts. */
import { z } from 'zod';
import type { EmbeddingView } from '#core/quorum/index.ts';
import type { ListedVector } from '#core/rows/index.ts';
import type { JsonText } from '#core/platform/requests/json-text.ts';
import { operations } from '../operation.ts';
import { showEmbedding } from '../own-messages.ts';
import {
  answer,
  briefJob,
  embedding,
  inCollection,
  integer,
  metadata,
  page,
  pageQuery,
  shows,
  staleMs,
  version,
} from '../schemas.ts';
import { wire } from '../wire.ts';
import {
  changedRows,
  chosenColumns,
  chosenRows,
  fields,
  filter,
  included,
  timeoutMs,
  token,
  writeHeaders,
  writeQuery,
} from './vectors.ts';
import type { Facet } from '#core/rows/index.pg.ts';

const listedVector = shows<ListedVector>()(
  z
    .object({
      id: z.string(),
      embedding: wire(embedding.nullable().optional(), {
        own: 'Embedding',
        write: (text: JsonText<EmbeddingView>) => showEmbedding(text.parse()),
      }),
      metadata: z.unknown().optional(),
      columns: chosenColumns,
      crdt: z.unknown().optional(),
      version: version.nullable().optional(),
    })
    .meta({ id: 'ListedVector' }),
);

const facet = shows<Facet>()(
  z
    .object({
      field: z.string(),
      values: z
        .array(z.object({ value: z.unknown(), count: z.int() }).meta({ id: 'FacetValue' }))
        .describe('The most frequent value comes first.'),
      hasMore: z.boolean().describe('Whether the field has further values.'),
      exact: z.boolean().describe('False if the shards have so many values that counts may be too low.'),
    })
    .meta({ id: 'Facet' }),
);

const guide = 'guides/collections.md#rows-by-filter';

export const rowOperations = operations('vectors', {
  listVectors: {
    summary: 'The vectors that pass a filter, in the order of their keys.',
    guide,
    http: 'POST /v1/collections/{collection}/vectors/list',
    rpc: 'Vectors/List',
    client: { byHand: 'vectors.list' },
    tool: { name: 'list_rows' },
    repeatable: true,
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    params: inCollection,
    query: z.strictObject({ timeoutMs }),
    body: z
      .strictObject({
        filter,
        ...pageQuery,
        include: z
          .array(z.enum([...included.element.options, 'columns']))
          .optional()
          .describe('Default: the metadata. `columns` returns all other columns of the table.'),
        fields,
        token: token.optional(),
      })
      .meta({ id: 'ListRequest' }),
    bodyOptional: true,
    answers: answer(
      'A page. It may be short, or empty: only a page without `nextCursor` is the last one.',
      page(listedVector).extend({ staleMs }).meta({ id: 'VectorPage' }),
    ),
  },
  countVectors: {
    summary: 'The exact number of vectors that pass a filter.',
    guide,
    http: 'POST /v1/collections/{collection}/vectors/count',
    rpc: 'Vectors/Count',
    client: { byHand: 'vectors.count' },
    tool: { name: 'count_rows' },
    repeatable: true,
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    params: inCollection,
    query: z.strictObject({ timeoutMs }),
    body: z.strictObject({ filter, token: token.optional() }).meta({ id: 'CountRequest' }),
    bodyOptional: true,
    answers: answer('The number.', z.object({ count: z.int(), staleMs }).meta({ id: 'VectorCount' })),
  },
  countFacets: {
    summary: 'Counts the vectors that pass a filter by the values of their fields.',
    guide: 'guides/collections.md#facets',
    http: 'POST /v1/collections/{collection}/vectors/facets',
    rpc: 'Vectors/CountFacets',
    client: { byHand: 'vectors.facets' },
    tool: { name: 'count_by_value' },
    repeatable: true,
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    params: inCollection,
    query: z.strictObject({ timeoutMs }),
    body: z
      .strictObject({
        fields: z.array(z.string().min(1).max(200)).min(1).max(10).describe('Named as in a filter.'),
        filter,
        limit: integer(1, 1000).optional().describe('The most values of each field. Default: 10.'),
        token: token.optional(),
      })
      .meta({ id: 'FacetsRequest' }),
    answers: answer(
      'In the order of the fields.',
      z.object({ facets: z.array(facet), staleMs }).meta({ id: 'Facets' }),
    ),
  },
  patchVectors: {
    summary: 'Merges new metadata into all vectors that pass a filter.',
    guide,
    http: 'POST /v1/collections/{collection}/vectors/patch',
    rpc: 'Vectors/PatchWhere',
    client: { byHand: 'vectors.patchWhere' },
    needs: ['vectors:write'],
    on: 'collection',
    tenants: true,
    fenced: true,
    writesByFilter: true,
    audit: { action: 'vectors.patch-where', fields: ['collection', 'all'] },
    params: inCollection,
    query: writeQuery,
    headers: writeHeaders,
    body: z
      .strictObject({ ...chosenRows, metadata: metadata.describe('A JSON merge patch.') })
      .meta({ id: 'PatchWhereRequest' }),
    answers: {
      ...answer('The rows are patched.', changedRows),
      202: { description: 'The rows are many, and a job patches them.', schema: z.object({ job: briefJob }) },
    },
  },
});
