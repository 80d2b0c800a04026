/** Collections and their tables. */
import { z } from 'zod';
import { changeRequest, definitionRequest } from '#core/ddl/index.ts';
import { crdtFieldsSchema, strategies, conflictRulesSchema } from '#core/tables/conflict-rules.ts';
import {
  metricSchema,
  quantizationSchema,
  vectorTypeSchema,
  type CollectionDefinition,
} from '#core/tables/definition.ts';
import { consistencySchema } from '#core/platform/config/choices.ts';
import { operations } from '../operation.ts';
import { answer, briefJob, named, nothing, shortPage, shortPageQuery, shows, time } from '../schemas.ts';
import { httpOnly, wire } from '../wire.ts';

const embedder = z
  .object({
    endpoint: z.string(),
    model: z.string(),
    field: z.string().optional(),
    column: z.string().optional(),
    passagePrefix: z.string().optional(),
    queryPrefix: z.string().optional(),
    dimensions: z.int().optional(),
    isPending: z.literal(true).optional().describe('The embedder starts when all nodes have it.'),
  })
  .meta({ id: 'Embedder' });
const nextEmbedder = embedder
  .extend({
    into: z.string().describe('The column that it fills.'),
    dimension: z.int(),
    isFilled: z.literal(true).optional(),
  })
  .meta({ id: 'NextEmbedder', description: 'The model to which the collection is moving.' });

export const definition = shows<CollectionDefinition>()(
  z
    .object({
      dimension: z.int(),
      metric: metricSchema,
      vectorType: vectorTypeSchema,
      shards: z.int(),
      partitioning: z.object({ type: z.literal('range'), splitPoints: z.array(z.string()) }).optional(),
      replicationFactor: z.int().optional(),
      consistency: consistencySchema.optional(),
      copies: z.int().optional(),
      zones: z.int().optional(),
      coordinator: z.literal('primary').optional(),
      readOnly: z.literal(true).optional(),
      writes: z.enum(['any', 'leased']),
      conflicts: z.object({
        strategy: z.enum(strategies),
        crdt: crdtFieldsSchema.optional(),
        resolver: z.string().optional(),
        cosineTolerance: z.number().optional(),
        clashes: z.enum(['delete', 'merge']).optional(),
        lostWrites: z.literal('accept').optional(),
        counters: conflictRulesSchema.shape.counters,
        merge: z.literal('columns').optional(),
        together: conflictRulesSchema.shape.together,
      }),
      index: z.union([
        z.object({ type: z.literal('async') }),
        z.object({ type: z.literal('hnsw'), m: z.int(), efConstruction: z.int() }),
        z.object({ type: z.literal('none') }),
      ]),
      quantization: z.enum(['halfvec', 'binary']).optional(),
      metadataIndex: z.literal(true).optional(),
      rangeFields: z.array(z.string()).optional(),
      textSearch: z
        .union([
          z.object({ field: z.string(), language: z.string() }),
          z.object({ column: z.string(), language: z.string() }),
          z.object({ fields: z.array(z.string()), language: z.string() }),
        ])
        .optional(),
      embedder: embedder.optional(),
      nextEmbedder: nextEmbedder.optional(),
      spareColumn: z
        .object({ name: z.string(), dimension: z.int() })
        .optional()
        .describe('During a move to another model: the vector column that searches do not use.'),
      embeddingColumn: z
        .string()
        .optional()
        .describe('The column of the vectors, after a move to another model.'),
      tenant: z.union([z.object({ field: z.string() }), z.object({ column: z.string() })]).optional(),
      attached: z
        .object({
          embedding: z.string().nullable(),
          metadata: z.string().nullable(),
          updatedAt: z.string().nullable(),
          withSchema: z.literal(true).optional(),
        })
        .optional(),
    })
    .meta({ id: 'CollectionDefinition' }),
);

export const tableOfCollection = httpOnly(
  z
    .object({ schema: z.string(), name: z.string() })
    .optional()
    .describe('The table, if the collection is an attached one.'),
);

const fields = {
  name: z.string(),
  definition,
  shards: httpOnly(z.int()),
  createdAt: time,
  table: tableOfCollection,
};
export const collection = z.object(fields).meta({ id: 'Collection' });
export const changedCollection = z
  .object({
    ...fields,
    job: briefJob.optional().describe('The job that builds the indexes, if the change needs any.'),
  })
  .meta({ id: 'ChangedCollection' });
export const indexStateFields = {
  node: z.string(),
  quantization: quantizationSchema
    .nullable()
    .describe(
      'What the index holds of each vector. Null while searches compare all rows, as in a small collection.',
    ),
  rows: z.int().describe('About how many vectors the node has.'),
  buildProgress: z.number().nullable().describe('From 0 to 1 while new codes are made.'),
  problem: z.string().nullable().describe('Why the last attempt to build or maintain the index has failed.'),
};
export const embeddingStateFields = {
  node: z.string(),
  waiting: z.int().describe('The rows that wait for their embedding. At most 100,000 are counted.'),
  waitsMs: z.int().describe('How long the oldest of them has waited.'),
  failed: z.int().describe('The rows whose text the endpoint refuses. They are tried again now and then.'),
  failedKey: z.string().nullable().describe('One of these rows.'),
  error: z.string().nullable().describe('Why that row has failed.'),
  problem: z.string().nullable().describe('Why the last attempt to embed rows of this node has failed.'),
};
export const measuredCollection = z
  .object({
    ...fields,
    rows: z.int().describe('Counted on one node. A tenant gets the number of its own rows.'),
    bytes: z.int().describe('A tenant gets 0.'),
    vectorIndex: z
      .array(z.object(indexStateFields).meta({ id: 'VectorIndexState' }))
      .optional()
      .describe('The index `async` on each node that answers. Absent with other indexes, and for tenants.'),
    embedding: z
      .array(z.object(embeddingStateFields).meta({ id: 'EmbeddingState' }))
      .optional()
      .describe('The rows that wait for an embedding, by node. Absent without an embedder, and for tenants.'),
  })
  .meta({ id: 'MeasuredCollection' });

const size = z
  .object({
    rows: z.int(),
    bytes: z.int(),
    estimated: z.boolean().describe('Whether `rows` is an estimate.'),
  })
  .meta({ id: 'CollectionSize' });
const sizedCollection = z
  .object({
    ...fields,
    size: size
      .optional()
      .describe('The size of one copy. It is missing while the table is locked, and for tenants.'),
  })
  .meta({ id: 'SizedCollection' });

const putResult = z.object({
  created: z.boolean().describe('False if it existed with this definition.'),
  collection,
});

// Over gRPC, in a request that changes a collection, an empty `textSearch` or `embedder` removes that feature.
// Elsewhere, an empty value counts as left out.
export const unlessEmpty = (sent: object) => (Object.keys(sent).length === 0 ? undefined : sent);
wire(changeRequest.shape.textSearch, { read: (sent: object) => unlessEmpty(sent) ?? null });
wire(changeRequest.shape.embedder, { read: (sent: object) => unlessEmpty(sent) ?? null });
// A gRPC message cannot distinguish an empty list from a missing one, so the list is wrapped in a message.
wire(changeRequest.shape.rangeFields, {
  as: z.object({ fields: z.array(z.string()) }).meta({ id: 'RangeFields' }),
  read: ({ fields }: { fields: string[] }) => fields,
});
const columnList = z.object({ columns: z.array(z.string()) }).meta({ id: 'ColumnList' });
type ColumnList = z.infer<typeof columnList>;
wire(conflictRulesSchema.shape.counters, {
  as: columnList,
  read: ({ columns = [] }: Partial<ColumnList>) => columns,
  write: (columns) => ({ columns }),
});
wire(conflictRulesSchema.shape.together, {
  as: z.object({ groups: z.array(columnList) }).meta({ id: 'ColumnGroups' }),
  read: ({ groups = [] }: { groups?: Partial<ColumnList>[] }) => groups.map(({ columns = [] }) => columns),
  write: (groups) => ({ groups: groups.map((columns) => ({ columns })) }),
});
const { consistency, writes, coordinator } = changeRequest.shape;
for (const field of [
  definitionRequest.shape.textSearch,
  definitionRequest.shape.embedder,
  consistency,
  writes,
  coordinator,
])
  wire(field, { read: unlessEmpty });

export const endpointPage = shortPage(
  z
    .object({ name: z.string(), model: z.string().optional().describe('Its default model.') })
    .meta({ id: 'EmbedderEndpoint' }),
).meta({ id: 'EmbedderEndpointPage' });

export const collectionOperations = operations('collections', {
  listCollections: {
    summary: 'All collections.',
    http: 'GET /v1/collections',
    rpc: 'Collections/List',
    client: { itemsOf: 'collections.list' },
    tool: { name: 'list_collections' },
    // Lists only the collections on which the caller has a right.
    needs: 'any key',
    tenants: true,
    query: shortPageQuery,
    answers: answer('By name.', shortPage(collection).meta({ id: 'CollectionPage' })),
  },
  listCollectionSizes: {
    summary: 'All collections with their sizes. The rows of large ones are estimated, so this is fast.',
    http: 'GET /v1/collection-sizes',
    rpc: 'Collections/ListSizes',
    client: { itemsOf: 'collections.sizes' },
    needs: 'any key',
    tenants: true,
    query: shortPageQuery,
    answers: answer('By name.', shortPage(sizedCollection).meta({ id: 'SizedCollectionPage' })),
  },
  getCollection: {
    summary: 'A collection, with its number of rows and bytes.',
    http: 'GET /v1/collections/{name}',
    rpc: 'Collections/Get',
    client: 'collections.get',
    tool: { name: 'get_collection' },
    needs: ['vectors:read', 'vectors:write', 'conflicts:write', 'collections:admin'],
    on: 'name',
    tenants: true,
    params: named,
    answers: answer('The collection.', measuredCollection),
  },
  putCollection: {
    summary: 'Creates a collection on every node. A node that is down gets it when it is back.',
    http: 'PUT /v1/collections/{name}',
    rpc: 'Collections/Put',
    bodyField: 'definition',
    client: 'collections.put',
    repeatable: true,
    needs: ['collections:admin'],
    on: 'name',
    audit: { action: 'collections.put', fields: ['name'] },
    params: named,
    body: definitionRequest.meta({ id: 'CollectionRequest' }),
    answers: {
      200: { description: 'The collection already existed, with this definition.', schema: collection },
      201: { description: 'The collection was created.', schema: collection },
    },
    result: putResult,
    toHttp: ({ created, collection }: z.output<typeof putResult>) => [created ? 201 : 200, collection],
  },
  changeCollection: {
    summary: 'Changes the definition of a collection on all nodes. A job builds the indexes.',
    http: 'PATCH /v1/collections/{name}',
    rpc: 'Collections/Change',
    client: { byHand: 'collections.change' },
    needs: ['collections:admin'],
    on: 'name',
    audit: { action: 'collections.change', fields: ['name'] },
    params: named,
    body: changeRequest.meta({ id: 'CollectionChange' }),
    answers: {
      200: { description: 'The changed collection.', schema: changedCollection },
      202: { description: 'The changed collection. A job builds its indexes.', schema: changedCollection },
    },
  },
  dropCollection: {
    summary: 'Drops a collection with its rows.',
    http: 'DELETE /v1/collections/{name}',
    rpc: 'Collections/Delete',
    client: 'collections.drop',
    needs: ['collections:admin'],
    on: 'name',
    audit: { action: 'collections.drop', fields: ['name'] },
    params: named,
    answers: nothing,
  },
});
