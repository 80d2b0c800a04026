/**
 * Transactions across collections and shards. The schemas below do not validate the operations of a transaction;
 * libs/core does. The reason: `run` is a hot path, and the validity of an operation depends on the definition of its
 * collection.
 */
import { z } from 'zod';
import { operationNames, type TransactionVector } from '../protocol/operations.ts';
import { operationsMax, transactionMsMax, type Begun } from '../protocol/transactions.ts';
import type { CommitAnswer } from '../protocol/outcome.ts';
import { consistencySchema } from '#core/platform/config/choices.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import { checkedByCollection } from '#api/input.ts';
import { operations } from '#api/operation.ts';
import { readTransactionOperation, showEmbedding } from '#api/own-messages.ts';
import {
  answer,
  collectionParam,
  embedding,
  emptyBody,
  integer,
  nothing,
  shows,
  time,
  version,
} from '#api/schemas.ts';
import { wire } from '#api/wire.ts';
import {
  chosenRows,
  levelQuery,
  patchRequest,
  sentId,
  timeoutMs,
  vectorItem,
  writeHeaders,
} from '#api/operations/vectors.ts';

const fields = {
  op: z.enum(operationNames),
  collection: collectionParam,
  vectors: z.array(vectorItem).optional().describe('For upsert.'),
  id: sentId.optional().describe('For patch and check.'),
  ids: z.array(sentId).optional().describe('For delete and get.'),
  ...patchRequest.shape,
  ifMatch: z.string().optional().describe('For patch and check: the version that the row must have.'),
  ...chosenRows,
  forUpdate: z.boolean().optional().describe('For get: locks the ids, also those without a row.'),
  exists: z.boolean().optional().describe('For check: whether the id must have a row, or must have none.'),
};

const operation = z
  .strictObject(
    Object.fromEntries(
      Object.entries(fields).map(([name, field]) => [
        name,
        checkedByCollection(field.meta({ ...field.meta() })),
      ]),
    ) as typeof fields,
  )
  .meta({
    id: 'OperationFields',
    description: 'One operation of a transaction. `op` decides which fields it has.',
  });
wire(operation, { own: 'TransactionOperation', read: readTransactionOperation });

const foundVector = shows<TransactionVector>()(
  z
    .object({
      id: z.string(),
      embedding: wire(embedding.nullable(), { own: 'Embedding', write: showEmbedding }),
      metadata: z.unknown(),
      version: version.nullable(),
      node: z.string(),
      crdt: z.unknown().optional(),
    })
    .meta({ id: 'TransactionVector' }),
);

const result = z
  .object({
    count: z.int().describe('The number of rows that were written, deleted or found.'),
    written: z
      .array(z.object({ id: z.string(), version }))
      .optional()
      .describe(
        'For upsert, patch and delete. For a delete by filter, only if the caller may read the collection.',
      ),
    vectors: z.array(foundVector).optional().describe('For get. Ids without a row are left out.'),
  })
  .meta({ id: 'OperationResult' });

const committedFields = {
  id: z.string(),
  consistency: consistencySchema,
  nodes: z
    .array(z.string())
    .describe('The nodes that have written. With several, the commit had two phases.'),
  tokens: z
    .record(z.string(), z.string())
    .describe('By collection. A read or search with the token sees the rows of the transaction.'),
};

type Fields = Readonly<Record<string, unknown>>;

/** Whether an operation is a delete by filter. Accepts its HTTP or gRPC form, even if it is not valid. */
export const deletesByFilter = (candidate: unknown): candidate is Fields =>
  isObject(candidate) &&
  candidate['op'] === 'delete' &&
  ['filter', 'filterJson', 'all'].some((name) => name in candidate);

const audit = {
  action: 'transactions.delete-where',
  fields: ['collection', 'all', 'transaction'],
  // The request is not validated yet. One with a longer list is refused.
  each: (request: Fields) =>
    [request, request['operation'], request['operations']]
      .flat()
      .filter(deletesByFilter)
      .slice(0, operationsMax + 2),
};

/** The gateway checks the rights for each operation of a transaction after it has parsed the operations. */
const common = {
  guide: 'guides/transactions.md#transactions',
  needs: ['vectors:read', 'vectors:write'],
  tenants: true,
  anywhere: true,
} as const;
const params = z.object({ transaction: z.string().describe('The id of the transaction.') });

export const transactionOperations = operations('transactions', {
  beginTransaction: {
    ...common,
    summary: 'Begins a transaction.',
    http: 'POST /v1/transactions',
    rpc: 'Transactions/Begin',
    client: { byHand: 'transactions.begin' },
    query: z
      .strictObject({
        consistency: consistencySchema.optional(),
        timeoutMs: integer(1, transactionMsMax)
          .optional()
          .describe('The transaction is rolled back if it is still open after this time.'),
      })
      .meta({ id: 'BeginQuery' }),
    body: emptyBody,
    bodyOptional: true,
    answers: answer(
      'The transaction is open.',
      shows<Begun>()(z.object({ id: z.string(), expiresAt: time }).meta({ id: 'BegunTransaction' })),
    ),
  },
  executeInTransaction: {
    ...common,
    summary:
      'Runs one operation in a transaction. If it is refused or fails, the transaction is rolled back.',
    http: 'POST /v1/transactions/{transaction}/execute',
    rpc: 'Transactions/Execute',
    bodyField: 'operation',
    client: { byHand: 'transactions.execute' },
    inTransaction: 'continues',
    writesByFilter: true,
    audit,
    params,
    query: z.strictObject({ timeoutMs }),
    body: operation,
    answers: answer('The result of the operation.', result),
  },
  commitTransaction: {
    ...common,
    summary: 'Commits a transaction. A repeated commit writes nothing again, and tells the outcome.',
    http: 'POST /v1/transactions/{transaction}/commit',
    rpc: 'Transactions/Commit',
    client: { byHand: 'transactions.commit' },
    repeatable: true,
    inTransaction: 'ends',
    fenced: true,
    params,
    query: levelQuery,
    headers: writeHeaders,
    body: emptyBody,
    bodyOptional: true,
    answers: answer(
      'The transaction is committed.',
      shows<CommitAnswer>()(z.object(committedFields).meta({ id: 'CommittedTransaction' })),
    ),
  },
  rollbackTransaction: {
    ...common,
    summary: 'Rolls a transaction back.',
    http: 'POST /v1/transactions/{transaction}/rollback',
    rpc: 'Transactions/Rollback',
    client: { byHand: 'transactions.rollback' },
    repeatable: true,
    inTransaction: 'ends',
    params,
    query: z.strictObject({ timeoutMs }),
    body: emptyBody,
    bodyOptional: true,
    answers: nothing,
  },
  runTransaction: {
    ...common,
    summary: 'Runs operations in one transaction, and commits it.',
    http: 'POST /v1/transactions/run',
    rpc: 'Transactions/Run',
    client: { byHand: 'transactions.run' },
    fenced: true,
    writesByFilter: true,
    audit,
    query: levelQuery,
    headers: writeHeaders,
    body: z.strictObject({ operations: checkedByCollection(z.array(operation).min(1).max(operationsMax)) }),
    answers: answer(
      'The transaction is committed.',
      z
        .object({
          ...committedFields,
          results: z
            .array(result)
            .describe(
              'One for each operation. Empty in a repeat if the first answer was lost with its node.',
            ),
        })
        .meta({ id: 'TransactionResults' }),
    ),
  },
});
