/** Requests that change which nodes hold a shard. Pure. */
import { defineJob } from '../../jobs/job.ts';

export interface ShardChange {
  readonly collection: string;
  readonly shard: number;
  /** Null if the shard gets an additional replica. */
  readonly from: string | null;
  /** Null if the shard will have one replica less. */
  readonly to: string | null;
}

export interface MoveArguments extends ShardChange {
  readonly from: string;
  readonly to: string;
  /** Who asked for it, for the history. */
  readonly by?: string | undefined;
}

/** The job in which a new node gets the shards that placement assigns to it. */
export interface TakeShardsJob {
  readonly arguments: { readonly node: string };
  readonly unit: 'shards';
  readonly checkpoint: { readonly taken: number };
  readonly result: { readonly node: string; readonly shards: number };
}
export const takeShardsJob = defineJob<TakeShardsJob>({ kind: 'take-shards', unit: 'shards' });
