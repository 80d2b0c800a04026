/** The job `restore`. Gateways and the command line start it, and restore.pg.ts runs it. Pure. */
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { defineJob } from '#core/jobs/job.ts';

export interface RestoreRequest {
  /** Undefined: the newest backup that reaches the moment. */
  readonly backup?: string | undefined;
  /** A time in RFC 3339 format, or `snapshot` for the backup without its archive. Undefined: the newest state. */
  readonly to?: string | undefined;
  /** Undefined: all collections of the backup. */
  readonly collections?: readonly string[] | undefined;
  /** A new name for the restored collection. Allowed only if exactly one collection is restored. */
  readonly as?: string | undefined;
  readonly dryRun?: boolean | undefined;
  /** Overwrites rows even if writes from before the moment may be missing. */
  readonly allowIncomplete?: boolean | undefined;
}

export interface RowCounts {
  readonly inserted: number;
  readonly updated: number;
  readonly deleted: number;
}

export interface RestoredCollection extends RowCounts {
  readonly name: string;
  /**
   * `created`: the collection is new, and has the versions of the backup. `overwritten`: the collection existed, and
   * the rows that differed were written.
   */
  readonly how: 'created' | 'overwritten';
  /** The number of rows at the restored moment. */
  readonly rows: number;
}

export interface RestoreResult {
  readonly backup: string;
  readonly target: string;
  /** The moment that was really reached: the time of the last commit that is restored, or of the snapshot. */
  readonly reached: string;
  /** False if writes that were committed before the moment may be missing. The warnings say which. */
  readonly complete: boolean;
  readonly dryRun: boolean;
  readonly collections: readonly RestoredCollection[];
  /** The ids of transactions that were under way at that moment, and are restored whole. */
  readonly completedTransactions: readonly string[];
  readonly warnings: readonly string[];
}

/**
 * The choices of the job's first run. Later runs keep them, even if the archive has grown or the collections exist by
 * then.
 */
export interface RestorePlan {
  readonly backup: string;
  /** The restore point of each node whose dumps are used, by node name. */
  readonly points: Readonly<Record<string, PlannedPoint>>;
  /**
   * The ids of the split transactions that the restore completes. Null if the archives were not searched for split
   * transactions. Otherwise the search has already read the archives and found them undamaged.
   */
  readonly completed: readonly string[] | null;
  readonly collections: readonly PlannedCollection[];
  readonly takesNumbers: boolean;
  readonly isComplete: boolean;
  readonly warnings: readonly string[];
}

export interface PlannedPoint {
  /** The WAL position, as a decimal number. */
  readonly position: string;
  readonly timeMs: number;
  /** The commits after the restore point that complete transactions (complete.ts). */
  readonly later?: readonly string[] | undefined;
}

export interface PlannedCollection {
  /** The name of the collection in the backup. */
  readonly source: string;
  readonly name: string;
  /** How to create the collection. Null if it exists. */
  readonly created: {
    readonly definition: CollectionDefinition;
    readonly replicas: readonly (readonly string[])[];
  } | null;
}

export interface RestoreCheckpoint {
  readonly plan: RestorePlan;
  /** True once all needed files of the backup were read and found undamaged. */
  readonly isChecked: boolean;
  /** The collections whose rows are committed. The cluster may not yet have decided to create those that are new. */
  readonly done: readonly RestoredCollection[];
  readonly warnings: readonly string[];
}

export interface RestoreJob {
  /** The replicator that runs the job checks again that its own settings allow `target`. */
  readonly arguments: RestoreRequest & { readonly target: string };
  readonly unit: 'rows' | 'bytes';
  readonly checkpoint: RestoreCheckpoint;
  readonly result: RestoreResult;
}

export const restoreJob = defineJob<RestoreJob>({ kind: 'restore', unit: 'rows' });
