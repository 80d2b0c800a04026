/** The job `restore`. Gateways and the command start it, and restore.pg.ts runs it. Pure. */
import type { CollectionDefinition } from '../../collections/definition.ts';
import { defineJob } from '../../jobs/job.ts';

export interface RestoreRequest {
  /** Undefined: the newest backup that reaches the moment. */
  readonly backup?: string | undefined;
  /** A time in RFC 3339 format, or `snapshot` for the backup without its archive. Undefined: the newest state. */
  readonly to?: string | undefined;
  /** Undefined: all collections of the backup. */
  readonly collections?: readonly string[] | undefined;
  /** The name under which the only collection is restored. */
  readonly as?: string | undefined;
  readonly dryRun?: boolean | undefined;
  /** Overwrites rows also if writes from before the moment may be missing. */
  readonly allowIncomplete?: boolean | undefined;
}

export interface RowCounts {
  readonly inserted: number;
  readonly updated: number;
  readonly deleted: number;
}

export interface RestoredCollection extends RowCounts {
  readonly name: string;
  /** `created`: it has the versions of the backup. `overwritten`: it existed, and rows that differed were written. */
  readonly how: 'created' | 'overwritten';
  /** The number of rows at the moment. */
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

/** The choices of the first run. Later runs keep them, although the archive has grown and collections exist by then. */
export interface RestorePlan {
  readonly backup: string;
  /** By the name of each node whose dumps are used. */
  readonly points: Readonly<Record<string, PlannedPoint>>;
  /** Null if the archives were not searched for split transactions. Otherwise they were read, and found whole. */
  readonly completed: readonly string[] | null;
  readonly collections: readonly PlannedCollection[];
  readonly takesNumbers: boolean;
  readonly isComplete: boolean;
  readonly warnings: readonly string[];
}

export interface PlannedPoint {
  /** A decimal number. */
  readonly position: string;
  readonly timeMs: number;
  /** The commits after the restore point that complete transactions (complete.ts). */
  readonly later?: readonly string[] | undefined;
}

export interface PlannedCollection {
  /** Its name in the backup. */
  readonly source: string;
  readonly name: string;
  /** Null if the collection exists. */
  readonly created: {
    readonly definition: CollectionDefinition;
    readonly replicas: readonly (readonly string[])[];
  } | null;
}

export interface RestoreCheckpoint {
  readonly plan: RestorePlan;
  /** Set when all files were checked. */
  readonly isChecked: boolean;
  /** The collections that are committed. Those that are created may still lack their decision. */
  readonly done: readonly RestoredCollection[];
  readonly warnings: readonly string[];
}

export interface RestoreJob {
  /** The replicator checks the target against its own settings again. */
  readonly arguments: RestoreRequest & { readonly target: string };
  readonly unit: 'rows' | 'bytes';
  readonly checkpoint: RestoreCheckpoint;
  readonly result: RestoreResult;
}

export const restoreJob = defineJob<RestoreJob>({ kind: 'restore', unit: 'rows' });
