/** The gRPC methods about rebalancing. */
import type { RebalanceOperations } from '../operations/rebalance.ts';
import { showJob } from './job-message.ts';
import type { CallContext, Method } from './method.ts';

export const rebalanceMethods = (operations: RebalanceOperations): Record<string, Method> => ({
  Rebalance: async ({ dryRun = false, by = '' }: { dryRun?: boolean; by?: string }) => {
    const answer = await operations.rebalance({ dryRun, ...(by === '' ? {} : { by }) });
    return 'id' in answer ? { job: showJob(answer) } : { plan: answer };
  },
  GetRebalanceMode: () => operations.mode(),
  SetRebalanceMode: ({ mode = '' }: { mode?: string }, { caller }: CallContext) =>
    operations.setMode({ mode: mode === '' ? null : mode }, caller.principal),
  ListHotShards: async () => ({
    items: (await operations.hotShards()).map(({ collection, othersPerSecond, ...shard }) => ({
      collection,
      othersPerSecond,
      shard: { ...shard, primary: shard.primary ?? '' },
    })),
  }),
});
