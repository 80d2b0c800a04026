/** Moves shards in a test cluster without a job. */
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ShardChange } from '#core/shards/plan/planner.ts';
import { awaitCleaning, switchShard, type MoveOptions } from '#core/shards/moves/move.pg.ts';
import type { ShardedCluster } from './cluster.ts';

const silent = createLogger({ app: 'test', level: 'warn', write: () => undefined });

/** Options for a new move that the first node proposes. */
export const movingOptions = (
  { cluster, nodes }: Pick<ShardedCluster, 'cluster' | 'nodes'>,
  move: ShardChange,
): MoveOptions => ({
  cluster,
  nodes,
  move,
  logger: silent,
  signal: new AbortController().signal,
  copied: null,
  onPhase: () => Promise.resolve(),
});

export async function moveShard(options: MoveOptions): Promise<void> {
  await switchShard(options);
  await awaitCleaning(options);
}

export const moveOnce = (cluster: ShardedCluster, move: ShardChange): Promise<void> =>
  moveShard(movingOptions(cluster, move));
