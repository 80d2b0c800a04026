/** Contracts of the routes about rebalancing. */
import { z } from 'zod';
import { measures, type RebalancePlan } from '#core/shards/plan/plan.ts';
import { rebalanceModes } from '#core/platform/config/replication-settings.ts';
import { modeRequest, rebalanceRequest, type HotShardView, type ModeView } from '../operations/rebalance.ts';
import { shard } from './cluster.ts';
import { answer, page, pageQuery, shows, type RouteContract } from './route.ts';
import { accepted } from './versions.ts';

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
    cause: z.enum(['failure', 'zones', 'balance']),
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
const mode = shows<ModeView>()(
  z
    .object({
      mode: z.enum(rebalanceModes),
      overridden: z.boolean().describe('False if the mode is the setting of the gateway that answers.'),
    })
    .meta({ id: 'RebalanceMode' }),
);
const hotShard = shows<HotShardView>()(
  shard
    .extend({
      collection: z.string(),
      othersPerSecond: z
        .number()
        .describe('The average of reads and writes of the other shards of the collection.'),
    })
    .meta({ id: 'HotShard' }),
);

const tag = 'cluster';

export const rebalanceRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'post',
    path: '/v1/cluster/rebalance',
    id: 'rebalance',
    summary: 'Spreads the shards evenly over the nodes, or shows how it would do that.',
    body: rebalanceRequest.meta({ id: 'RebalanceRequest' }),
    bodyOptional: true,
    answers: { ...answer('With `dryRun`: the plan.', plan), ...accepted },
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/rebalance/mode',
    id: 'getRebalanceMode',
    summary: 'Whether the cluster rebalances by itself.',
    answers: answer('The mode.', mode),
  },
  {
    tag,
    method: 'put',
    path: '/v1/cluster/rebalance/mode',
    id: 'setRebalanceMode',
    summary: 'Sets whether the cluster rebalances by itself.',
    body: modeRequest.meta({ id: 'RebalanceModeRequest' }),
    answers: answer('The new mode.', mode),
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/hot-shards',
    id: 'listHotShards',
    summary: 'The shards that get far more requests than the others of their collection.',
    query: z.strictObject(pageQuery),
    answers: answer('The hottest first.', page(hotShard).meta({ id: 'HotShardPage' })),
  },
];
