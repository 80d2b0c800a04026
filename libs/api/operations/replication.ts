/** Replication: its state, its limits, its replicas, and checks. */
import { z } from 'zod';
import { addRequest, resizeRequest } from '#core/topology/index.ts';
import type { Edge, ReplicaView } from '#core/health/index.ts';
import type { LimitsView } from '#core/platform/bandwidth/limits.ts';
import { choice } from '#core/platform/requests/fields.ts';
import { operations } from '../operation.ts';
import {
  accepted,
  answer,
  emptyBody,
  filters,
  integer,
  nodeName,
  seesCluster,
  shortPage,
  shortPageQuery,
  shows,
  time,
} from '../schemas.ts';
import { httpOnly, wire } from '../wire.ts';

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
      kept: httpOnly(z.number().nullable()),
      changes: z
        .number()
        .nullable()
        .describe(
          'Number of changes that may be missing. It can be slightly too high while the origin is being written.',
        ),
      parked: z.number().nullable().describe('Number of these changes that are parked.'),
      parkedMs: z.number().nullable().describe('The age of the oldest parked change.'),
      applied: httpOnly(z.string().nullable()),
      state: edgeState,
      problem: z.string().nullable().describe('The reason for the state.'),
    })
    .meta({ id: 'Edge' }),
);
export const lag = z
  .object({
    maxMs: z.number().nullable().describe('Null if no edge has been measured yet.'),
    edges: z.array(edge),
  })
  .meta({ id: 'Lag' });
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
      bytesPerSecond: z.number().nullable().describe('For each edge. Null if there is no limit.'),
      totalBytesPerSecond: z.number().nullable().describe('For all edges into one node together.'),
      revision: z
        .string()
        .describe('Number of times that the limits were changed. With 0, the settings apply.'),
    })
    .meta({ id: 'Throttle' }),
);

const bytesPerSecond = wire(integer(1024, 1e12).nullable().optional(), {
  read: (sent: number) => (sent === 0 ? null : sent),
});
export const throttleRequest = z
  .strictObject({ bytesPerSecond, totalBytesPerSecond: bytesPerSecond })
  .refine((request) => Object.keys(request).length > 0, { path: ['bytesPerSecond'], error: 'is required' })
  .meta({ id: 'ThrottleRequest', minProperties: 1 });
const revision = z.object({
  'If-Match': z.string().optional().describe('The `revision` that the limits must have for this change.'),
});

export const verifyRequest = z
  .strictObject({
    collection: filters.collection.optional().describe('Default: all collections.'),
    deep: z.boolean().optional().describe('Also compares the values of rows, not only versions.'),
    repair: z
      .string()
      .regex(/^(none|merge|prefer:[a-z][a-z0-9_-]{0,31})$/, 'must be none, merge or prefer:<node>')
      .optional()
      .describe('`none`, `merge` or `prefer:<node>`.'),
  })
  .meta({ id: 'VerifyRequest' });

/** In gRPC messages, the object `allow` is replaced by a single flag, `allowSequences`. */
export const allowSequences = {
  field: 'allowSequences',
  as: z.boolean().describe('Allows sequences that would generate the same numbers on several nodes.'),
  read: (sequences: boolean) => ({ sequences }),
};
wire(addRequest.shape.allow, allowSequences);

const byNode = z.object({ node: nodeName });

export const replicationOperations = operations('replication', {
  getLag: {
    summary: 'How far each edge is behind.',
    guide: 'operating/monitoring.md#is-it-well',
    http: 'GET /v1/replication/lag',
    rpc: 'Replication/Lag',
    client: 'replication.lag',
    needs: seesCluster,
    topology: true,
    answers: answer('The edges.', lag),
  },
  listReplicas: {
    summary: 'The replicas.',
    http: 'GET /v1/replication/replicas',
    rpc: 'Replication/ListReplicas',
    client: { itemsOf: 'replication.replicas' },
    needs: seesCluster,
    topology: true,
    query: shortPageQuery,
    answers: answer('The replicas.', shortPage(replica).meta({ id: 'ReplicaPage' })),
  },
  getThrottle: {
    summary: 'The bandwidth limits of edges.',
    guide: 'operating/repair.md#how-fast-edges-read',
    http: 'GET /v1/replication/throttle',
    rpc: 'Replication/GetThrottle',
    client: 'replication.throttle',
    needs: seesCluster,
    topology: true,
    answers: answer('The limits.', limits),
  },
  setThrottle: {
    summary:
      'Sets the bandwidth limits of edges. Fields that are left out do not change. Null removes a limit (in gRPC: 0).',
    http: 'PUT /v1/replication/throttle',
    rpc: 'Replication/SetThrottle',
    client: { byHand: 'replication.setThrottle' },
    needs: ['cluster:admin'],
    audit: { action: 'throttle.set', fields: [] },
    headers: revision,
    body: throttleRequest,
    answers: answer('The new limits.', limits),
  },
  addReplica: {
    summary: 'Adds a node to the running cluster.',
    guide: 'operating/nodes.md#adding-a-node',
    http: 'POST /v1/replication/replicas',
    rpc: 'Replication/AddReplica',
    client: 'replication.addReplica',
    needs: ['cluster:admin'],
    audit: { action: 'replicas.add', fields: ['name'] },
    body: addRequest.meta({ id: 'NewReplica' }),
    answers: accepted,
  },
  resize: {
    summary: 'Adds or removes several nodes, and moves the shards once.',
    guide: 'operating/scaling.md#growing-and-shrinking',
    http: 'POST /v1/replication/resize',
    rpc: 'Replication/Resize',
    client: 'replication.resize',
    needs: ['cluster:admin'],
    audit: { action: 'replicas.resize', fields: ['giveShards', 'remove'] },
    body: resizeRequest.meta({ id: 'ResizeRequest' }),
    answers: accepted,
  },
  removeReplica: {
    summary:
      'Removes a node from the cluster, after it has sent its changes to the other nodes. With lost=true, removes ' +
      'a lost node.',
    guide: 'operating/nodes.md#removing-a-node',
    http: 'DELETE /v1/replication/replicas/{node}',
    rpc: 'Replication/RemoveReplica',
    client: { byHand: 'replication.removeReplica' },
    needs: ['cluster:admin'],
    audit: { action: 'replicas.remove', fields: ['node', 'lost'] },
    params: byNode,
    query: z
      .strictObject({
        lost: z.boolean().optional().describe('The node cannot be reached and will not return.'),
        despite: z
          .string()
          .optional()
          .describe(
            'What answers at the address of the lost node, if its data is gone although something answers.',
          ),
        topics: wire(
          choice(['keep', 'delete'])
            .optional()
            .describe('With Kafka: whether the topics of the node are deleted.'),
          { field: 'deleteTopics', as: z.boolean(), read: () => 'delete' },
        ),
      })
      .refine(({ lost, despite }) => despite === undefined || lost === true, {
        path: ['despite'],
        error: 'must name the answer of the node, and needs lost=true',
      })
      .meta({ id: 'RemoveQuery' }),
    answers: accepted,
  },
  syncReplica: {
    summary: 'Copies the states of all keys from all other nodes to a node.',
    guide: 'operating/repair.md#resync',
    http: 'POST /v1/replication/replicas/{node}/sync',
    rpc: 'Replication/SyncReplica',
    client: 'replication.syncReplica',
    needs: ['cluster:admin'],
    audit: { action: 'replicas.sync', fields: ['node'] },
    params: byNode,
    body: emptyBody,
    bodyOptional: true,
    answers: accepted,
  },
  verify: {
    summary: 'Compares the nodes, and repairs differences if asked to.',
    guide: 'operating/repair.md#verify-and-repair',
    http: 'POST /v1/verify',
    rpc: 'Replication/Verify',
    client: 'replication.verify',
    needs: ['cluster:admin'],
    audit: { action: 'verify.start', fields: ['collection', 'deep', 'repair'] },
    body: verifyRequest,
    bodyOptional: true,
    answers: accepted,
  },
  preflight: {
    summary: 'Checks whether the databases have what replication needs.',
    guide: 'operating/deploying.md#preflight',
    http: 'POST /v1/preflight',
    rpc: 'Cluster/Preflight',
    client: 'replication.preflight',
    needs: ['cluster:admin'],
    audit: { action: 'preflight.start', fields: [] },
    body: emptyBody,
    bodyOptional: true,
    answers: accepted,
  },
});
