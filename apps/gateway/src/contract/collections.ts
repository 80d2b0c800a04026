/** Contracts of the routes about collections and their tables. */
import { z } from 'zod';
import type { AttachPreview } from '#core/schema/attach/attach.pg.ts';
import { attachRequest, detachRequest } from '#core/schema/attach/attach-request.ts';
import { crdtFieldsSchema, strategies } from '#core/collections/conflict-rules.ts';
import { changeRequest, definitionRequest } from '#core/data/collections/definition-request.ts';
import { metricSchema, vectorTypeSchema, type CollectionDefinition } from '#core/collections/definition.ts';
import { ddlRequest } from '#core/schema/ddl/request.ts';
import { consistencySchema } from '#core/platform/config/levels.ts';
import type { CollectionView, MeasuredCollectionView } from '../operations/collections.ts';
import { answer, named, nothing, page, pageQuery, shows, time, type RouteContract } from './route.ts';
import { accepted, startedJob } from './versions.ts';

export const definition = shows<CollectionDefinition>()(
  z
    .object({
      dimension: z.int(),
      metric: metricSchema,
      vectorType: vectorTypeSchema,
      shards: z.int(),
      partitioning: z.object({ type: z.literal('range'), splitPoints: z.array(z.string()) }).optional(),
      replicationFactor: z.int().optional(),
      nonHostWrites: z.literal('refuse').optional(),
      consistency: consistencySchema.optional(),
      writes: z.enum(['any', 'leased']),
      conflicts: z.object({
        strategy: z.enum(strategies),
        crdt: crdtFieldsSchema.optional(),
        resolver: z.string().optional(),
        models: z.array(z.string()).optional(),
        cosineTolerance: z.number().optional(),
      }),
      index: z.union([
        z.object({ type: z.literal('hnsw'), m: z.int(), efConstruction: z.int() }),
        z.object({ type: z.literal('ivfflat'), lists: z.int().optional() }),
        z.object({ type: z.literal('none') }),
      ]),
      metadataIndex: z.literal(true).optional(),
      textSearch: z
        .union([
          z.object({ field: z.string(), language: z.string() }),
          z.object({ column: z.string(), language: z.string() }),
        ])
        .optional(),
      attached: z
        .object({
          embedding: z.string().nullable(),
          metadata: z.string().nullable(),
          updatedAt: z.string().nullable(),
        })
        .optional(),
    })
    .meta({ id: 'CollectionDefinition' }),
);

const fields = { name: z.string(), definition, shards: z.int(), createdAt: time };
export const collection = shows<CollectionView>()(z.object(fields).meta({ id: 'Collection' }));
export const changedCollection = z
  .object({
    ...fields,
    job: startedJob.shape.job
      .optional()
      .describe('The job that builds the indexes, if the change needs any.'),
  })
  .meta({ id: 'ChangedCollection' });
export const measuredCollection = shows<MeasuredCollectionView>()(
  z.object({ ...fields, rows: z.int(), bytes: z.int() }).meta({ id: 'MeasuredCollection' }),
);

export const attachedTable = startedJob
  .extend({ created: z.array(z.string()), warnings: z.array(z.string()) })
  .meta({ id: 'AttachedTable' });

export const attachPreview = shows<AttachPreview>()(
  z
    .object({
      created: z.array(z.string()),
      warnings: z.array(z.string()),
      rows: z
        .object({
          nodes: z.array(z.object({ node: z.string(), rows: z.int(), onlyHere: z.int(), wins: z.int() })),
          shared: z.int(),
          differing: z.int(),
          samples: z.array(z.object({ key: z.string(), nodes: z.array(z.string()), winner: z.string() })),
        })
        .nullable(),
    })
    .meta({ id: 'AttachPreview' }),
);

const tag = 'collections';
const path = '/v1/collections/{name}';

export const collectionRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'get',
    path: '/v1/collections',
    id: 'listCollections',
    summary: 'All collections.',
    query: z.strictObject(pageQuery),
    answers: answer('By name.', page(collection).meta({ id: 'CollectionPage' })),
  },
  {
    tag,
    method: 'get',
    path,
    id: 'getCollection',
    summary: 'A collection, with its number of rows and bytes.',
    params: named,
    answers: answer('The collection.', measuredCollection),
  },
  {
    tag,
    method: 'put',
    path,
    id: 'putCollection',
    summary: 'Creates a collection on every node. A node that is down gets it when it is back.',
    params: named,
    body: definitionRequest.meta({ id: 'CollectionRequest' }),
    answers: {
      200: { description: 'The collection already existed, with this definition.', schema: collection },
      201: { description: 'The collection was created.', schema: collection },
    },
  },
  {
    tag,
    method: 'patch',
    path,
    id: 'changeCollection',
    summary: 'Changes the definition of a collection on all nodes. A job builds the indexes.',
    params: named,
    body: changeRequest.meta({ id: 'CollectionChange' }),
    answers: {
      200: { description: 'The changed collection.', schema: changedCollection },
      202: { description: 'The changed collection. A job builds its indexes.', schema: changedCollection },
    },
  },
  {
    tag,
    method: 'delete',
    path,
    id: 'dropCollection',
    summary: 'Drops a collection with its rows.',
    params: named,
    answers: nothing,
  },
  {
    tag,
    method: 'post',
    path: `${path}/attach`,
    id: 'attachTable',
    summary: 'Makes an existing table a collection. A job copies its rows to all nodes.',
    params: named,
    body: attachRequest.meta({ id: 'AttachRequest' }),
    answers: {
      200: { description: 'With dryRun: what the request would do.', schema: attachPreview },
      202: {
        description: 'The table is now a collection. A job copies its rows to all nodes.',
        schema: attachedTable,
      },
    },
  },
  {
    tag,
    method: 'post',
    path: `${path}/detach`,
    id: 'detachTable',
    summary:
      'Detaches a table once all nodes have the same rows. First resolve open conflicts, or name a table for losers.',
    params: named,
    body: detachRequest.meta({ id: 'DetachRequest' }),
    bodyOptional: true,
    answers: nothing,
  },
  {
    tag,
    method: 'post',
    path: `${path}/ddl`,
    id: 'alterTable',
    summary: 'Runs `alter table`, `create index` or `drop index` on all nodes, in a safe order.',
    params: named,
    body: ddlRequest,
    answers: accepted,
  },
];
