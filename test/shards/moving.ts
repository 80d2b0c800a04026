/** Moves shards in a test cluster without a job. */
import { createLogger } from '#core/platform/observability/logger.ts';
import { shardCopier, shardsOn, type CopierSettings } from '#core/rebalancing/moves/shards.pg.ts';
import type { ShardChange } from '#core/rebalancing/plan/planner.ts';
import { awaitCleaning, switchShard, type MoveOptions } from '#core/rebalancing/moves/move.ts';
import type { Cluster } from '../harness/cluster.ts';

const silent = createLogger({ app: 'test', level: 'warn', write: () => undefined });

const { signal } = new AbortController();

/** Options for a new move that the first node proposes. */
export const movingOptions = (
  { name: cluster, numbered: nodes }: Cluster,
  move: ShardChange,
  copying: Partial<CopierSettings> = {},
): MoveOptions => ({
  shards: shardsOn(nodes),
  copier: shardCopier({ cluster, nodes, logger: silent, signal, ...copying }),
  move,
  signal: copying.signal ?? signal,
  copied: null,
  onPhase: () => Promise.resolve(),
});

export async function moveShard(options: MoveOptions): Promise<void> {
  await switchShard(options);
  await awaitCleaning(options);
}

export const moveOnce = (cluster: Cluster, move: ShardChange): Promise<void> =>
  moveShard(movingOptions(cluster, move));
