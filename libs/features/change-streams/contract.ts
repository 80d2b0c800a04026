/** The stream of the changes of a collection, and its table topic. */
import { z } from 'zod';
import { operations, type InputOf, type ResultOf } from '#api/operation.ts';
import { tableTopic } from '#api/operations/status.ts';
import {
  answer,
  inCollection,
  integer,
  nothing,
  seesCluster,
  shortPage,
  shortPageQuery,
  time,
} from '#api/schemas.ts';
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
  .meta({
    id: 'ChangeData',
    description: 'docs/guides/changes.md#the-stream-of-changes describes the other fields.',
  });

const streamOperations = operations('streams', {
  streamChanges: {
    summary: 'Every committed change of a collection.',
    guide: 'guides/changes.md#the-stream-of-changes',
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

const guide = 'guides/changes.md#table-topics';

const topicOperations = operations('streams', {
  listTableTopics: {
    summary: 'The collections that have a table topic, with its lag and its comparisons.',
    guide,
    http: 'GET /v1/table-topics',
    rpc: 'Replication/ListTableTopics',
    client: { itemsOf: 'tableTopics.list' },
    needs: seesCluster,
    topology: true,
    query: shortPageQuery,
    answers: answer('By collection.', shortPage(tableTopic).meta({ id: 'TableTopicPage' })),
  },
  setTableTopic: {
    summary:
      'Publishes all rows of a collection to a compacted topic. For an existing topic, starts a comparison.',
    guide,
    http: 'PUT /v1/table-topics/{collection}',
    rpc: 'Replication/SetTableTopic',
    client: 'tableTopics.set',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'table-topics.set', fields: ['collection', 'format', 'partitions'] },
    params: inCollection,
    body: z
      .strictObject({
        format: tableTopic.shape.format
          .optional()
          .describe('Kafka Connect needs the schema in each message. Default: `debezium-schema`.'),
        partitions: integer(1, 256).optional().describe('Fixed when the topic is made. Default: 1.'),
      })
      .meta({ id: 'TableTopicRequest' }),
    answers: answer('The topic.', tableTopic),
  },
  deleteTableTopic: {
    summary: 'Stops publishing a collection. Its topic stays in Kafka.',
    guide,
    http: 'DELETE /v1/table-topics/{collection}',
    rpc: 'Replication/DeleteTableTopic',
    client: 'tableTopics.delete',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'table-topics.delete', fields: ['collection'] },
    params: inCollection,
    answers: nothing,
  },
});

export const api = { ...streamOperations, ...topicOperations };

export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
