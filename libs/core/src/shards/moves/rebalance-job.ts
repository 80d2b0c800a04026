/** The definition of the job `rebalance`. Pure. */
import { defineJob } from '../../jobs/job.ts';
import type { Measure } from '../plan/plan.ts';
import type { RebalanceArguments } from '../plan/state.ts';
import type { CopyPlace } from './copy-shard.pg.ts';

export interface RebalanceJob {
  readonly arguments: RebalanceArguments;
  readonly unit: 'keys';
  readonly checkpoint: {
    /** The positions of the copies that are running, by `nameOf`. */
    readonly copies: Record<string, CopyPlace>;
    /** Only shows that the job makes progress. */
    readonly finished: number;
  };
  readonly result: {
    readonly by: Measure;
    readonly moved: number;
    readonly bytes: number;
    readonly preferred: number;
    readonly skipped: number;
  } | null;
}
export const rebalanceJob = defineJob<RebalanceJob>({ kind: 'rebalance', unit: 'keys', rollsBack: true });
