/** Contracts of the routes about replication: state, limits, replicas, events and changes. */
import { z } from 'zod';
import type { LimitsView } from '#core/platform/bandwidth/limits.ts';
import { eventTypes } from '#core/jobs/events/event.ts';
import { addRequest } from '#core/cluster/topology/replica-request.ts';
import type { Edge } from '#core/health/status/status.ts';
import type { ReplicaView } from '#core/health/status/replica-status.ts';
import type { LagView } from '../operations/cluster.ts';
import {
  answer,
  collectionParam,
  emptyBody,
  inCollection,
  integer,
  nodeName,
  page,
  pageQuery,
  shows,
  time,
  type RouteContract,
} from './route.ts';
import { accepted } from './versions.ts';

const edgeState = z
  .enum(['joining', 'syncing', 'active', 'lagging', 'paused', 'resync', 'down'])
  .meta({ id: 'EdgeState' });

export const edge = shows<Edge>()(
  z
    .object({
      from: z.string(),
      to: z.string(),
      ms: z.number().nullable(),
      bytes: z.number().nullable(),
      kept: z.number().nullable(),
      changes: z.number().nullable(),
      parked: z.number().nullable(),
      parkedMs: z.number().nullable(),
      applied: z.string().nullable(),
      state: edgeState,
      problem: z.string().nullable(),
    })
    .meta({ id: 'Edge' }),
);
export const lag = shows<LagView>()(
  z.object({ maxMs: z.number().nullable(), edges: z.array(edge) }).meta({ id: 'Lag' }),
);
export const replica = shows<ReplicaView>()(
  z
    .object({
      id: z.string(),
      status: z.union([edgeState, z.literal('leaving')]),
      lagMs: z.number().nullable(),
      lastSync: time.nullable(),
    })
    .meta({ id: 'Replica' }),
);
export const limits = shows<LimitsView>()(
  z
    .object({
      bytesPerSecond: z.number().nullable(),
      totalBytesPerSecond: z.number().nullable(),
      revision: z.string(),
    })
    .meta({ id: 'Throttle' }),
);

const bytesPerSecond = integer(1024, 1e12).nullable().optional();
export const throttleRequest = z
  .strictObject({ bytesPerSecond, totalBytesPerSecond: bytesPerSecond })
  .meta({ id: 'ThrottleRequest', minProperties: 1 });
const revision = z.object({
  'If-Match': z.string().optional().describe('The `revision` that the limits must have for this change.'),
});

export const verifyRequest = z
  .strictObject({
    collection: collectionParam.optional(),
    deep: z.boolean().optional(),
    repair: z
      .string()
      .regex(/^(none|merge|prefer:[a-z][a-z0-9_-]{0,31})$/)
      .optional()
      .describe('`none`, `merge` or `prefer:<node>`.'),
  })
  .meta({ id: 'VerifyRequest' });

export const eventData = z
  .looseObject({ type: z.enum(eventTypes).meta({ id: 'EventType' }), at: time, node: z.string() })
  .meta({ id: 'EventData', description: 'Each type of event has additional fields.' });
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
    row: z.record(z.string(), z.unknown()).nullable().optional(),
  })
  .meta({ id: 'ChangeData', description: 'docs/guides/changes.md describes the other fields.' });

const tag = 'replication';
/** `schema` describes the data of one event. */
const stream = (description: string, schema: z.ZodType) => ({
  200: { description, schema, type: 'text/event-stream' },
});
const byNode = z.object({ node: nodeName });
const lastEventId = z.object({
  'Last-Event-ID': z.string().optional().describe('Continues after the event with this id.'),
});

const stateRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'get',
    path: '/v1/replication/lag',
    id: 'getLag',
    summary: 'How far each edge is behind.',
    answers: answer('The edges.', lag),
  },
  {
    tag,
    method: 'get',
    path: '/v1/replication/replicas',
    id: 'listReplicas',
    summary: 'The replicas.',
    query: z.strictObject(pageQuery),
    answers: answer('The replicas.', page(replica).meta({ id: 'ReplicaPage' })),
  },
  {
    tag,
    method: 'get',
    path: '/v1/replication/throttle',
    id: 'getThrottle',
    summary: 'The bandwidth limits of edges.',
    answers: answer('The limits.', limits),
  },
  {
    tag,
    method: 'put',
    path: '/v1/replication/throttle',
    id: 'setThrottle',
    summary:
      'Sets the bandwidth limits of edges. Fields that are left out do not change. Null removes a limit.',
    headers: revision,
    body: throttleRequest,
    answers: answer('The new limits.', limits),
  },
];

const memberRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'post',
    path: '/v1/replication/replicas',
    id: 'addReplica',
    summary: 'Adds a node to the running cluster.',
    body: addRequest.meta({ id: 'NewReplica' }),
    answers: accepted,
  },
  {
    tag,
    method: 'delete',
    path: '/v1/replication/replicas/{node}',
    id: 'removeReplica',
    summary:
      'Removes a node from the cluster, after it has sent its changes to the other nodes. With lost=true, removes ' +
      'a lost node.',
    params: byNode,
    query: z
      .strictObject({
        lost: z.boolean().optional(),
        despite: z
          .string()
          .optional()
          .describe(
            'What answers at the address of the lost node, if its data is gone although something answers.',
          ),
        topics: z.enum(['keep', 'delete']).optional(),
      })
      .meta({ id: 'RemoveQuery' }),
    answers: accepted,
  },
  {
    tag,
    method: 'post',
    path: '/v1/replication/replicas/{node}/sync',
    id: 'syncReplica',
    summary: 'Copies the states of all keys from all other nodes to a node.',
    params: byNode,
    body: emptyBody,
    bodyOptional: true,
    answers: accepted,
  },
];

const streamRoutes: readonly RouteContract[] = [
  {
    tag: 'streams',
    method: 'get',
    path: '/v1/events',
    id: 'streamEvents',
    summary: 'Events of the cluster.',
    headers: lastEventId,
    query: z.strictObject({
      types: z
        .string()
        .optional()
        .describe(`Comma-separated list of ${eventTypes.join(', ')}.`),
    }),
    answers: stream('Server-sent events with this data.', eventData),
  },
  {
    tag: 'streams',
    method: 'get',
    path: '/v1/changes/{collection}',
    id: 'streamChanges',
    summary: 'Every committed change of a collection.',
    params: inCollection,
    headers: lastEventId,
    query: z.strictObject({
      from: z.string().optional().describe('A position from this stream, `now` or `earliest`.'),
    }),
    answers: stream(
      'Server-sent events of the types upsert, delete and conflict with this data, and of the type position.',
      changeData,
    ),
  },
];

const checkRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'post',
    path: '/v1/verify',
    id: 'verify',
    summary: 'Compares the nodes, and repairs differences if asked to.',
    body: verifyRequest,
    bodyOptional: true,
    answers: accepted,
  },
  {
    tag,
    method: 'post',
    path: '/v1/preflight',
    id: 'preflight',
    summary: 'Checks whether the databases have what replication needs.',
    body: emptyBody,
    bodyOptional: true,
    answers: accepted,
  },
];

export const replicationRoutes: readonly RouteContract[] = [
  ...stateRoutes,
  ...memberRoutes,
  ...streamRoutes,
  ...checkRoutes,
];
