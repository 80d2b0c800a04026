/** Where shards are, moving them, and rebalancing. */
import { z } from 'zod';
import { measures, type RebalancePlan } from '#core/rebalancing/index.ts';
import { rebalanceModes } from '#core/platform/config/settings.ts';
import { operations } from '../operation.ts';
import {
  accepted,
  answer,
  inCollection,
  job,
  seesCluster,
  shortPage,
  shortPageQuery,
  shows,
  startedJob,
} from '../schemas.ts';
import { wire } from '../wire.ts';
import { key } from './vectors.ts';

export const shard = z
  .object({
    id: z.int(),
    primary: z.string().nullable().describe('The first available replica. Null if there is none.'),
    replicas: z.array(z.string()),
    next: z.array(z.string()).optional().describe('The new replicas, while the shard is being moved.'),
    status: z.enum(['active', 'moving', 'degraded', 'unavailable']),
    rows: z.int().nullable().describe('This field and the next two are null if they could not be measured.'),
    bytes: z.int().nullable(),
    writesPerSecond: z.number().nullable().describe('Average over the last minute.'),
    readsPerSecond: z.number().describe('Counts only reads through the gateway that answers this request.'),
  })
  .meta({ id: 'Shard' });
export const shardOfKey = z
  .object({ shard: z.int(), primary: z.string().nullable(), replicas: z.array(z.string()) })
  .meta({ id: 'ShardOfKey' });

const moveRequest = z.strictObject({ from: z.string(), to: z.string() });

const rebalanceRequest = z.strictObject({
  dryRun: z.boolean().optional().describe('Answers with the plan, and changes nothing.'),
  by: z
    .enum(measures)
    .optional()
    .describe('The plan evens out this measure between the nodes. Default: count.'),
});

const modeRequest = z.strictObject({
  mode: z.enum(rebalanceModes).nullable().describe('With null, PGQUORUM_REBALANCE applies again.'),
});

const holdings = z
  .object({ shards: z.int(), primaryOf: z.int(), bytes: z.int(), load: z.number() })
  .meta({ id: 'Holdings' });
const step = z
  .object({
    kind: z
      .enum(['move', 'prefer'])
      .describe('`prefer` makes another replica the primary, and copies nothing.'),
    collection: z.string(),
    shard: z.int(),
    from: z.string(),
    to: z.string(),
    replicas: z.array(z.string()).describe('The replicas before this step.'),
    rows: z.int(),
    bytes: z.int(),
    cause: z.enum(['failure', 'zones', 'sets', 'balance']),
    reason: z.string(),
  })
  .meta({ id: 'RebalanceStep' });
const plannedNode = z
  .object({
    name: z.string(),
    zone: z.string(),
    weight: z.number(),
    state: z.enum(['up', 'away', 'failed']),
    share: z.number().describe('The node should hold this much, in the measure `by`.'),
    before: holdings,
    after: holdings,
  })
  .meta({ id: 'RebalanceNode' });
const plan = shows<RebalancePlan>()(
  z
    .object({
      by: z.enum(measures),
      summary: z.string(),
      needed: z
        .number()
        .describe('The least that must move until every node has its share, in the measure `by`.'),
      moved: z
        .number()
        .describe('The steps move this much, in the same measure. At most 1.2 times `needed`.'),
      steps: z.array(step),
      nodes: z.array(plannedNode),
      notes: z
        .array(z.string())
        .describe('Each note names something that the plan leaves as it is, and says why.'),
    })
    .meta({ id: 'RebalancePlan' }),
);
const mode = z
  .object({
    mode: z.enum(rebalanceModes).describe('`load` is like `on`, and also moves hot shards.'),
    overridden: z.boolean().describe('False if the mode is the setting of the gateway that answers.'),
  })
  .meta({ id: 'RebalanceMode' });
const hotShard = shard
  .extend({
    collection: z.string(),
    othersPerSecond: z
      .number()
      .describe('The average of reads and writes of the other shards of the collection.'),
  })
  .meta({ id: 'HotShard' });
wire(hotShard, {
  as: hotShard.pick({ collection: true, othersPerSecond: true }).extend({ shard }),
  write: (hot) => ({ ...hot, shard: hot }),
});

export const shardOperations = operations('cluster', {
  listShards: {
    summary: 'The shards of a collection, their replicas, and the number of rows.',
    guide: 'concepts/shards.md#shards-that-not-every-node-holds',
    http: 'GET /v1/cluster/shards/{collection}',
    rpc: 'Cluster/ListShards',
    client: { itemsOf: 'cluster.shards' },
    needs: [...seesCluster, 'vectors:read', 'vectors:write'],
    on: 'collection',
    topology: true,
    params: inCollection,
    query: shortPageQuery,
    answers: answer('By number.', shortPage(shard).meta({ id: 'ShardPage' })),
  },
  getShardOfKey: {
    summary: 'The shard of a key.',
    http: 'GET /v1/cluster/shards/{collection}/of/{key}',
    rpc: 'Cluster/FindShard',
    client: 'cluster.shardOf',
    needs: [...seesCluster, 'vectors:read', 'vectors:write'],
    on: 'collection',
    topology: true,
    params: inCollection.extend({ key }),
    answers: answer('The shard.', shardOfKey),
  },
  moveShard: {
    summary: 'Moves a shard from one node to another.',
    http: 'POST /v1/cluster/shards/{collection}/{shard}/move',
    rpc: 'Cluster/MoveShard',
    client: { byHand: 'cluster.moveShard' },
    needs: ['cluster:admin'],
    audit: { action: 'shards.move', fields: ['collection', 'shard', 'from', 'to'] },
    params: inCollection.extend({ shard: z.string().regex(/^(0|[1-9]\d{0,4})$/) }),
    body: moveRequest.meta({ id: 'MoveRequest' }),
    answers: accepted,
  },
  rebalance: {
    summary: 'Spreads the shards evenly over the nodes, or shows how it would do that.',
    guide: 'operating/scaling.md#rebalancing',
    http: 'POST /v1/cluster/rebalance',
    rpc: 'Cluster/Rebalance',
    client: { byHand: 'cluster.rebalance' },
    // Also needs `topology:read`, because a plan names nodes.
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'rebalance.start', fields: ['by', 'dryRun'] },
    body: rebalanceRequest.meta({ id: 'RebalanceRequest' }),
    bodyOptional: true,
    answers: { ...answer('With `dryRun`: the plan.', plan), ...accepted },
    result: wire(z.union([plan, startedJob]), {
      as: z.object({ plan: plan.optional().describe('Only for a dry run.'), job: job.optional() }),
      write: (result) => ('job' in result ? result : { plan: result }),
    }),
  },
  getRebalanceMode: {
    summary: 'Whether the cluster rebalances by itself.',
    http: 'GET /v1/cluster/rebalance/mode',
    rpc: 'Cluster/GetRebalanceMode',
    client: 'cluster.rebalanceMode',
    needs: seesCluster,
    topology: true,
    answers: answer('The mode.', mode),
  },
  setRebalanceMode: {
    summary: 'Sets whether the cluster rebalances by itself.',
    http: 'PUT /v1/cluster/rebalance/mode',
    rpc: 'Cluster/SetRebalanceMode',
    client: { byHand: 'cluster.setRebalanceMode' },
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'rebalance.set', fields: ['mode'] },
    body: modeRequest.meta({ id: 'RebalanceModeRequest' }),
    answers: answer('The new mode.', mode),
  },
  listHotShards: {
    summary: 'The shards that get far more requests than the others of their collection.',
    guide: 'operating/scaling.md#hot-shards',
    http: 'GET /v1/cluster/hot-shards',
    rpc: 'Cluster/ListHotShards',
    client: { itemsOf: 'cluster.hotShards' },
    needs: seesCluster,
    topology: true,
    query: shortPageQuery,
    answers: answer('The hottest first.', shortPage(hotShard).meta({ id: 'HotShardPage' })),
  },
});
