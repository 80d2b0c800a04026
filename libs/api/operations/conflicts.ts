/** Conflict records. */
import { z } from 'zod';
import type { ConflictCount, ResolveResult, RestoreResult } from '#core/conflicts/index.pg.ts';
import { kinds, states, type ConflictView } from '#core/conflicts/index.ts';
import { choice } from '#core/platform/requests/fields.ts';
import { checkedByCollection } from '../input.ts';
import { operations } from '../operation.ts';
import {
  accepted,
  answer,
  embeddingInput,
  emptyBody,
  filters,
  ifMatch,
  leaseHeader,
  metadata,
  page,
  pageQuery,
  shows,
  time,
  uuid,
  version,
} from '../schemas.ts';
import { httpOnly, wire } from '../wire.ts';
import { levelQuery, reached, token } from './vectors.ts';

export const conflict = shows<ConflictView>()(
  z
    .object({
      id: z.string(),
      collection: z.string(),
      key: z.string(),
      shard: z.int(),
      kind: z.string(),
      state: z.string(),
      loser: z.object({ version, deleted: z.boolean(), row: z.unknown() }),
      winner: z.object({
        text: z.string(),
        origin: z.string(),
        counter: z.string(),
        hlc: z.string(),
        clock: z.record(z.string(), z.string()).nullable(),
      }),
      current: z
        .object({
          version,
          deleted: z.boolean(),
          row: z
            .unknown()
            .optional()
            .describe(
              'The current row, like the losing one. Only a single record has it, and only with `vectors:read`.',
            ),
        })
        .nullable(),
      noise: z
        .boolean()
        .nullable()
        .describe(
          'True if the losing row equals the current row, or is within the cosine tolerance. Null if there is no row.',
        ),
      decidedBy: z.string(),
      reason: z.string(),
      attempt: z
        .object({
          at: z.string(),
          resolver: z.string(),
          version: z.string().nullable(),
          error: z.string(),
          tries: z.int(),
          node: z.string(),
        })
        .nullable()
        .describe('The last failed attempt of the custom resolver.'),
      foundAt: time,
      stateAt: time,
      stateHlc: z.string(),
      stateOrigin: z.string(),
    })
    .meta({ id: 'Conflict' }),
);

/** The gRPC message is flat, and has fewer fields about the winner. */
wire(conflict, {
  as: conflict.omit({ stateHlc: true }).extend({
    loser: version,
    loserDeleted: z.boolean(),
    loserRow: z
      .unknown()
      .describe('Maps column names to values in Postgres text form, or null. Empty for a delete.'),
    winner: z.string().describe('The version that won, `<number>.<counter>`.'),
    winnerOrigin: z.string(),
    winnerHlc: z.string(),
    current: version.optional().describe('Absent if the node that answered has never seen the key.'),
    currentDeleted: z.boolean().optional(),
  }),
  write: ({ loser, winner, current, ...record }) => ({
    ...record,
    loser: loser.version,
    loserDeleted: loser.deleted,
    loserRow: loser.row ?? undefined,
    winner: winner.text,
    winnerOrigin: winner.origin,
    winnerHlc: winner.hlc,
    current: current?.version,
    currentDeleted: current?.deleted,
  }),
});

export const conflictCount = shows<ConflictCount>()(
  z.object({ collection: z.string(), state: z.string(), kind: z.string(), count: z.int() }),
);

const decisionFields = {
  id: z.string(),
  collection: z.string(),
  key: z.string(),
  deleted: z.boolean(),
  version,
  coordinator: z.string(),
  acks: z.array(z.string()),
  reached,
  token,
};
export const restored = shows<RestoreResult>()(
  z
    .object({
      ...decisionFields,
      replaced: z
        .string()
        .nullable()
        .describe('The id of the conflict record for the row that was replaced.'),
    })
    .meta({ id: 'RestoredConflict' }),
);
export const resolved = shows<ResolveResult>()(
  z
    .object({
      ...decisionFields,
      resolved: z.array(z.string()).describe('Ids of all conflict records that this call closed.'),
    })
    .meta({ id: 'ResolvedConflict' }),
);

const recordFilter = {
  key: filters.text.optional(),
  state: choice(states).meta({ id: 'ConflictState' }).optional(),
  kind: choice(kinds).meta({ id: 'ConflictKind' }).optional(),
  origin: filters.text.optional().describe('The node that accepted the losing write.'),
  since: filters.time.optional().describe('Selects conflicts that were found at or after this time.'),
  until: filters.time.optional().describe('Selects conflicts that were found before this time.'),
};
const filter = {
  collection: filters.collection.optional(),
  ...recordFilter,
  noise: z.boolean().optional(),
};

/** `timeoutMs` is only for HTTP. In gRPC, the deadline of the call takes its place. */
const decisionQuery = levelQuery.extend({ timeoutMs: httpOnly(levelQuery.shape.timeoutMs.clone()) });
const byId = z.object({ id: uuid });

export const resolution = z
  .strictObject({
    metadata: checkedByCollection(metadata.optional()),
    embedding: checkedByCollection(embeddingInput.nullable().optional()),
    deleted: z.boolean().optional().describe('Deletes the key. Then the other fields must be left out.'),
  })
  .meta({ id: 'Resolution' });

export const conflictSelection = z.strictObject({ collection: filters.collection, ...recordFilter }).meta({
  id: 'ConflictSelection',
  description: 'If `state` is missing, the request applies to open conflicts.',
});

export const conflictOperations = operations('conflicts', {
  listConflicts: {
    summary: 'Conflict records, newest first.',
    http: 'GET /v1/conflicts',
    rpc: 'Replication/ListConflicts',
    client: 'conflicts.list',
    needs: ['vectors:read', 'conflicts:write'],
    on: 'collection',
    tenants: true,
    query: z.strictObject({ ...filter, ...pageQuery }).meta({ id: 'ConflictQuery' }),
    answers: answer('A page.', page(conflict).meta({ id: 'ConflictPage' })),
  },
  countConflicts: {
    summary: 'The number of conflict records.',
    http: 'GET /v1/conflicts/count',
    rpc: 'Replication/CountConflicts',
    client: 'conflicts.count',
    needs: ['vectors:read', 'conflicts:write'],
    on: 'collection',
    tenants: true,
    query: z.strictObject(filter),
    answers: answer(
      'The numbers by collection, state and kind.',
      z.object({ items: z.array(conflictCount), total: z.int() }).meta({ id: 'ConflictCounts' }),
    ),
  },
  restoreConflicts: {
    summary: 'Restores many conflicts of a collection: for each key, the latest losing row.',
    http: 'POST /v1/conflicts/restore',
    rpc: 'Replication/RestoreConflicts',
    client: 'conflicts.restoreMany',
    // The body names the collection, so the gateway method itself checks the caller's rights on that collection.
    needs: ['conflicts:write'],
    anywhere: true,
    tenants: true,
    audit: { action: 'conflicts.restore-many', fields: ['collection', 'origin', 'state'] },
    body: conflictSelection,
    answers: accepted,
  },
  resolveConflicts: {
    summary: 'Resolves many open conflicts of a collection. The rows do not change.',
    http: 'POST /v1/conflicts/resolve',
    rpc: 'Replication/ResolveConflicts',
    client: 'conflicts.resolveMany',
    needs: ['conflicts:write'],
    anywhere: true,
    tenants: true,
    audit: { action: 'conflicts.resolve-many', fields: ['collection', 'origin', 'state'] },
    body: conflictSelection,
    answers: accepted,
  },
  getConflict: {
    summary: 'A conflict record.',
    http: 'GET /v1/conflicts/{id}',
    rpc: 'Replication/GetConflict',
    client: 'conflicts.get',
    needs: ['vectors:read', 'conflicts:write'],
    on: 'conflict',
    tenants: true,
    params: byId,
    answers: answer('The record.', conflict),
  },
  restoreConflict: {
    summary:
      'Writes the losing row again, whatever the current row is. The row that it replaces becomes a conflict record.',
    http: 'POST /v1/conflicts/{id}/restore',
    rpc: 'Replication/RestoreConflict',
    client: { byHand: 'conflicts.restore' },
    needs: ['conflicts:write'],
    on: 'conflict',
    tenants: true,
    fenced: true,
    audit: { action: 'conflicts.restore', fields: ['id'] },
    params: byId,
    query: decisionQuery,
    headers: ifMatch.extend(leaseHeader.shape),
    body: emptyBody,
    bodyOptional: true,
    answers: answer('The written row.', restored),
  },
  resolveConflict: {
    summary: 'Resolves the open conflicts of a key, and can write a new row.',
    http: 'POST /v1/conflicts/{id}/resolve',
    rpc: 'Replication/ResolveConflict',
    client: { byHand: 'conflicts.resolve' },
    needs: ['conflicts:write'],
    on: 'conflict',
    tenants: true,
    fenced: true,
    audit: { action: 'conflicts.resolve', fields: ['id'] },
    params: byId,
    query: decisionQuery,
    headers: ifMatch.extend(leaseHeader.shape),
    body: resolution,
    bodyOptional: true,
    answers: answer('The written row.', resolved),
  },
});
