/** The stream of the changes of a collection. */
import { z } from 'zod';
import { operations } from '#api/operation.ts';
import { inCollection, time } from '#api/schemas.ts';
import { lastEventId, stream } from '#api/operations/events.ts';

export const changeData = z
  .looseObject({
    id: z.string(),
    op: z.enum(['upsert', 'delete', 'conflict']),
    collection: z.string(),
    key: z.string(),
    shard: z.int(),
    origin: z.string(),
    committedAt: time,
    lsn: z.string(),
    transaction: z
      .object({
        index: z.int().describe('Counts the changes of the transaction in this stream, from 0.'),
        last: z.boolean(),
        rowByRow: z
          .enum(['size', 'fetched', 'incomplete'])
          .optional()
          .describe('Why the transaction does not come exactly as it was committed.'),
      })
      .meta({ id: 'TransactionPlace', description: 'The place of a change in its transaction.' }),
    order: z
      .string()
      .optional()
      .describe('The version as text. Of two writes of a row, the one with the greater text is newer.'),
    row: z.record(z.string(), z.unknown()).nullable().optional(),
    laterColumns: z
      .array(z.string())
      .optional()
      .describe('Columns that this change did not write, and that have the values of a later change.'),
  })
  .meta({ id: 'ChangeData', description: 'docs/guides/changes.md describes the other fields.' });

export const api = operations('streams', {
  streamChanges: {
    summary: 'Every committed change of a collection.',
    guide: 'guides/changes.md',
    http: 'GET /v1/changes/{collection}',
    rpc: 'Replication/Changes',
    ownMessages: {
      request: 'ChangesRequest',
      response: 'stream StreamedChange',
      comment:
        'Streams every committed change of a collection, from all nodes, at least once. The changes of a key ' +
        'on one node come in commit order. The stream ends when the gateway stops. To continue on any gateway, ' +
        'send the last position. If the position has expired, the call fails with FAILED_PRECONDITION, ' +
        '`position_expired`.',
    },
    client: { byHand: 'changes' },
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    topology: true,
    stream: true,
    params: inCollection,
    headers: lastEventId,
    query: z.strictObject({
      from: z
        .string()
        .optional()
        .describe(
          'A position from this stream, `now`, `earliest`, or `snapshot`, which begins with all rows.',
        ),
      until: z
        .enum(['now'])
        .optional()
        .describe('Ends the stream after everything that was committed before the call.'),
    }),
    answers: stream(
      'Server-sent events of the types upsert, delete and conflict with this data, and clear, position and end.',
      changeData,
    ),
  },
});
