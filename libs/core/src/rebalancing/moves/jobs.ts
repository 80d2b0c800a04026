/** The kinds of jobs that move shards. jobs.pg.ts has their work. */
import { defineJob } from '../../jobs/job.ts';
import type { Measure } from '../plan/plan.ts';
import type { RebalanceStep, ShardChange } from '../plan/planner.ts';
import type { CopyPlace } from './copy-shard.ts';

/** The positions of the copies that have begun, by `copyKey` (mover.pg.ts). */
export type CopyPlaces = Record<string, CopyPlace>;

export interface MoveArguments extends ShardChange {
  readonly from: string;
  readonly to: string;
  /** Who asked for the move. Recorded in the history of the cluster's decisions. */
  readonly by?: string | undefined;
}

export interface MoveJob {
  readonly arguments: MoveArguments;
  readonly unit: 'keys';
  readonly checkpoint: { readonly copies: CopyPlaces; readonly keys: number };
  readonly result: ShardChange;
}
export const moveJob = defineJob<MoveJob>({ kind: 'move-shard', unit: 'keys', rollsBack: true });

export interface TakeShardsJob {
  readonly arguments: { readonly nodes: readonly string[] };
  readonly unit: 'shards';
  /** `heldBefore`: how many replicas the new nodes had when the job began. */
  readonly checkpoint: { readonly copies: CopyPlaces; readonly taken: number; readonly heldBefore: number };
  readonly result: { readonly nodes: readonly string[]; readonly shards: number };
}
/** New nodes get the shards that placement assigns to them. */
export const takeShardsJob = defineJob<TakeShardsJob>({
  kind: 'take-shards',
  unit: 'shards',
  rollsBack: true,
});

export interface ChangeFactorJob {
  readonly arguments: { readonly collection: string };
  readonly unit: 'moves';
  readonly checkpoint: { readonly copies: CopyPlaces; readonly moves: number };
  readonly result: { readonly collection: string; readonly moves: number };
}

/**
 * Gives the shards of a collection the replicas that its new replication factor asks for. If the job is cancelled, the
 * request can be repeated.
 */
export const changeFactorJob = defineJob<ChangeFactorJob>({
  kind: 'change-factor',
  unit: 'moves',
  rollsBack: true,
});

export interface RebalanceJob {
  readonly arguments: {
    readonly by: Measure;
    readonly steps: readonly RebalanceStep[];
    /**
     * The revision of the setting `rebalance-job` when the plan was made. Only one job can start from this revision.
     */
    readonly revision: number;
  };
  readonly unit: 'keys';
  /** `finished` counts the finished steps. It only shows progress, and is not used to resume the job. */
  readonly checkpoint: { readonly copies: CopyPlaces; readonly finished: number };
  readonly result:
    ({ readonly by: Measure } & Record<'moved' | 'bytes' | 'preferred' | 'skipped', number>) | null;
}
/**
 * Executes the steps of a plan. The topology records the last rebalance job that has begun, and a plan that was made
 * before that job began is refused. If the node that stores that job is down, the job's state cannot be read, so a
 * later job may replace it.
 */
export const rebalanceJob = defineJob<RebalanceJob>({ kind: 'rebalance', unit: 'keys', rollsBack: true });
