/** Writes, reads and searches of vectors. These are the hot paths, so their methods parse the requests themselves. */
import { z } from 'zod';
import { fieldsMax } from '#core/rows/index.ts';
import { replicasMax } from '#core/model/consistency.ts';
import { keyBytesMax, type ItemResult, type RowReplica, type StoredVector } from '#core/quorum/index.ts';
import { consistencySchema } from '#core/platform/config/choices.ts';
import { choice } from '#core/platform/requests/fields.ts';
import { checkedByCollection } from '../input.ts';
import { operations } from '../operation.ts';
import {
  accepted,
  answer,
  embedding,
  embeddingInput,
  ifMatch,
  inCollection,
  integer,
  itemProblem,
  leaseHeader,
  metadata,
  shows,
  sibling,
  staleMs,
  version,
} from '../schemas.ts';
import { wire } from '../wire.ts';

export const key = z.string().min(1).max(keyBytesMax);
/** A row id in a request body. An integer is treated as a string: 7 and "7" are the same id. */
export const sentId = wire(z.union([key, z.int()]), { as: key });
export const timeoutMs = integer(1, 300_000)
  .optional()
  .describe('How long the gateway tries before it fails with timeout.');
const consistency = consistencySchema.optional();

/** Query parameters of all routes that write. */
export const levelQuery = z.strictObject({
  consistency,
  timeoutMs,
  onTimeout: choice(['fail', 'degrade']).optional(),
  copies: integer(1, replicasMax)
    .optional()
    .describe(
      'The write also waits until this many replicas have it. Default: that of the collection, or else 1.',
    ),
  zones: integer(1, replicasMax)
    .optional()
    .describe(
      'The write also waits until it is in this many zones. Default: that of the collection, or else 1.',
    ),
});
export const writeQuery = levelQuery
  .extend({ coordinator: z.enum(['primary', 'nearest']).optional() })
  .meta({ id: 'WriteQuery' });
export const token = z
  .string()
  .describe('The token from the answer to a write. The answer then includes that write.');
const readQuery = z
  .strictObject({
    consistency,
    timeoutMs,
    include: z
      .enum(['siblings', 'columns'])
      .optional()
      .describe('Also returns the open conflicts of the keys, or all other columns of the table.'),
    token: token.optional(),
  })
  .meta({ id: 'ReadQuery' });

export const writeHeaders = leaseHeader.extend({
  'Idempotency-Key': z
    .string()
    .min(1)
    .max(255)
    .optional()
    .describe(
      'A repeated request with the same key and body writes nothing again, and gets the first answer.',
    ),
});

/**
 * The write headers plus `Idempotency-Retry`. Transactions and writes by filter do not need that header, because the
 * gateway always looks up their idempotency key on all nodes.
 */
export const retryHeaders = writeHeaders.extend({
  'Idempotency-Retry': z
    .enum(['true', 'false'])
    .optional()
    .describe(
      'True if the request may have been sent before: all nodes are then asked for its key. False on a first try.',
    ),
});

export const reached = consistencySchema
  .optional()
  .describe('The consistency level that was reached in time. Only with `onTimeout=degrade`.');
const writtenFields = {
  id: z.string(),
  shard: z.int(),
  version,
  operation: z
    .object({ origin: z.string(), counter: z.string() })
    .optional()
    .describe('The dot of the operation, if a patch changed CRDT fields.'),
  coordinator: z.string(),
  acks: z.array(z.string()),
  reached,
  truncated: z
    .literal(true)
    .optional()
    .describe(
      'The text is longer than the model reads, so its end is stored, but not part of the embedding.',
    ),
};
/** Fields that every answer to a write has, beside its results. */
export const writtenWith = {
  consistency: consistencySchema,
  token: z
    .string()
    .nullable()
    .describe(
      'A read or search with this token sees the write. Null if a node does not report its position.',
    ),
};
export const written = shows<Exclude<ItemResult, { error: unknown }>>()(
  z.object(writtenFields).meta({ id: 'WrittenItem' }),
);
export const failedItem = z
  .object({ id: z.string().nullable(), error: itemProblem })
  .meta({ id: 'FailedItem' });

export const writeAnswer = z
  .object({ results: z.array(z.union([written, failedItem])), ...writtenWith })
  .meta({ id: 'WriteAnswer' });
export const writtenOne = z.object({ ...writtenFields, ...writtenWith }).meta({ id: 'WrittenVector' });

export const storedVector = shows<StoredVector>()(
  z
    .object({
      id: z.string(),
      embedding: embedding.nullable(),
      metadata: z.unknown(),
      version: version.nullable(),
      node: z.string(),
      staleMs,
      crdt: z.unknown().optional(),
      columns: z.unknown().optional().describe('All other columns of the table, with `include=columns`.'),
      siblings: z.array(sibling).optional(),
    })
    .meta({ id: 'StoredVector' }),
);

export const fields = z
  .array(z.string())
  .max(fieldsMax)
  .optional()
  .describe(
    'Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached table.',
  );
export const chosenColumns = z
  .unknown()
  .optional()
  .describe(
    'The columns that the request asks for. Without `fields`, a match has the column of the embedder.',
  );

export const vectorItem = z
  .strictObject({
    id: sentId,
    embedding: embeddingInput
      .nullable()
      .optional()
      .describe(
        'Leave it out if the collection has an embedder, which makes it from the text in the metadata.',
      ),
    metadata: metadata.optional(),
  })
  .meta({ id: 'VectorItem' });
export const upsertRequest = z.strictObject({ vectors: z.array(vectorItem) });
/** Accepts any string as an id. An invalid id fails only its own item, and the other ids still get their results. */
export const idsRequest = z.strictObject({ ids: z.array(z.union([z.string(), z.int()])) });

const amount = z.int().min(0);
const operation = z
  .union([
    z.strictObject({ increment: amount }),
    z.strictObject({ decrement: amount }),
    z.strictObject({ add: z.union([z.string(), z.number(), z.boolean()]) }),
    z.strictObject({ remove: z.union([z.string(), z.number(), z.boolean()]) }),
    z.strictObject({ set: z.unknown() }),
  ])
  .meta({ id: 'CrdtOperation' });
export const patchRequest = z
  .strictObject({
    metadata: metadata.optional().describe('A JSON merge patch.'),
    embedding: embeddingInput.nullable().optional(),
    crdt: z.record(z.string(), operation).optional(),
  })
  .meta({ id: 'VectorPatch', minProperties: 1 });

export const filter = checkedByCollection(z.record(z.string(), z.unknown()).nullable().optional());
export const included = z.array(z.enum(['embedding', 'metadata', 'version', 'crdt']));

/** The fields that choose the rows of a delete or patch by filter. */
export const chosenRows = {
  filter,
  all: z.boolean().optional().describe('Allows a filter that is missing or empty, and so means all rows.'),
};
export const changedRows = z
  .object({ count: z.int().describe('The number of rows that were deleted or patched.'), ...writtenWith })
  .meta({ id: 'ChangedRows' });

const rowReplica = shows<RowReplica>()(
  z
    .object({
      node: z.string(),
      state: z
        .enum(['present', 'deleted', 'absent', 'unknown'])
        .describe('`absent` means that the node has neither the row nor a record of its delete.'),
      version: version.nullable(),
      problem: z.string().optional().describe('Why the state is `unknown`.'),
    })
    .meta({ id: 'RowReplica' }),
);

const one = inCollection.extend({ id: key });

export const vectorOperations = operations('vectors', {
  upsertVectors: {
    summary:
      'Writes vectors. Each item has its own result. If all items fail, the answer is the error of the first.',
    http: 'POST /v1/collections/{collection}/vectors',
    rpc: 'Vectors/Upsert',
    ownMessages: {
      request: 'UpsertRequest',
      response: 'WriteResponse',
      comment: 'Inserts or replaces vectors. Atomic per node. Each item has its own result.',
    },
    client: { byHand: 'vectors.upsert' },
    tool: {
      name: 'upsert_rows',
      usage:
        'A row with the same id is replaced as a whole. If the definition of the collection has `embedder`, leave ' +
        'out `embedding`, and put the text into the field of the metadata that it names.',
    },
    needs: ['vectors:write'],
    on: 'collection',
    tenants: true,
    query: writeQuery,
    params: inCollection,
    headers: retryHeaders,
    body: upsertRequest,
    answers: answer('One result for each item, in the order of the items.', writeAnswer),
  },
  deleteVectors: {
    summary: 'Deletes vectors by their ids, or all that pass a filter.',
    guide: 'guides/collections.md#rows-by-filter',
    http: 'POST /v1/collections/{collection}/vectors/delete',
    rpc: 'Vectors/Delete',
    ownMessages: { request: 'DeleteRequest', response: 'WriteResponse' },
    client: { byHand: 'vectors.deleteAll' },
    needs: ['vectors:write'],
    on: 'collection',
    tenants: true,
    query: writeQuery,
    params: inCollection,
    headers: retryHeaders,
    fenced: true,
    writesByFilter: true,
    audit: {
      action: 'vectors.delete-where',
      fields: ['collection', 'all'],
      onlyWith: ['filter', 'filterJson', 'all'],
    },
    body: idsRequest.partial().extend(chosenRows),
    answers: {
      ...answer(
        'For ids, one result for each, in their order. For a filter, the number of deleted rows.',
        z.union([writeAnswer, changedRows]),
      ),
      ...accepted,
    },
  },
  getVectors: {
    summary: 'Reads vectors by their ids.',
    http: 'POST /v1/collections/{collection}/vectors/get',
    rpc: 'Vectors/Get',
    ownMessages: { request: 'GetRequest', response: 'GetResponse' },
    client: { byHand: 'vectors.getAll' },
    tool: { name: 'get_rows' },
    repeatable: true,
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    query: readQuery,
    params: inCollection,
    body: idsRequest,
    answers: answer(
      'The vectors, in the order of the ids.',
      z.object({ items: z.array(z.union([storedVector, failedItem])) }).meta({ id: 'StoredVectors' }),
    ),
  },
  getVector: {
    summary: 'Reads a vector. `ETag` is its version.',
    http: 'GET /v1/collections/{collection}/vectors/{id}',
    client: { byHand: 'vectors.get' },
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    query: readQuery,
    params: one,
    answers: answer('The vector.', storedVector),
  },
  listRowReplicas: {
    summary: 'What each node that should have a row has of it. Nodes that disagree are not repaired.',
    http: 'GET /v1/collections/{collection}/vectors/{id}/replicas',
    client: { itemsOf: 'vectors.replicas' },
    needs: ['vectors:read'],
    on: 'collection',
    topology: true,
    params: one,
    answers: answer('The nodes.', z.object({ items: z.array(rowReplica) }).meta({ id: 'RowReplicaPage' })),
  },
  patchVector: {
    summary: 'Merges new metadata into a vector, replaces its embedding, or changes its CRDT fields.',
    guide: 'concepts/conflicts.md#patches',
    http: 'PATCH /v1/collections/{collection}/vectors/{id}',
    rpc: 'Vectors/Patch',
    ownMessages: {
      request: 'PatchRequest',
      response: 'WriteResponse',
      comment:
        'Changes parts of one vector: the row and its CRDT fields, in one transaction. The answer has one ' +
        'result.',
    },
    client: { byHand: 'vectors.patch' },
    tool: { name: 'patch_row' },
    needs: ['vectors:write'],
    on: 'collection',
    tenants: true,
    query: writeQuery,
    params: one,
    headers: retryHeaders.extend(ifMatch.shape),
    body: patchRequest,
    answers: answer('The changed vector.', writtenOne),
  },
  deleteVector: {
    summary: 'Deletes a vector.',
    http: 'DELETE /v1/collections/{collection}/vectors/{id}',
    client: { byHand: 'vectors.delete' },
    tool: { name: 'delete_row' },
    needs: ['vectors:write'],
    on: 'collection',
    tenants: true,
    query: writeQuery,
    params: one,
    headers: retryHeaders,
    answers: answer('The version of the deletion.', writtenOne),
  },
});
