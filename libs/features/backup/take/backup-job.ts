/** The job `backup`. Gateways and the schedule start it, and backup-work.pg.ts runs it. Pure. */
import { defineJob } from '#core/jobs/job.ts';
import type { BackupView, Manifest } from '../format/manifest.ts';

export type BackupResult = BackupView & { readonly target: string };

export interface BackupJob {
  readonly arguments: {
    /** The replicator that runs the job checks again that its own settings allow this target. */
    readonly target: string;
    /** Undefined: all collections. */
    readonly collections?: readonly string[] | undefined;
    readonly scheduled?: boolean;
    /** Also begins an archive of the changes after the snapshot. */
    readonly archive?: boolean;
    /** With `archive`: the backup whose archive runs now. If possible, the new one is incremental, and builds on it. */
    readonly base?: string | undefined;
  };
  readonly unit: 'rows';
  /** The checkpoint is stored when all files except the manifest are written. */
  readonly checkpoint: { readonly manifest: Manifest };
  /** Null for the run that cleans up after a cancellation. Nobody sees that result. */
  readonly result: BackupResult | null;
}

export const backupJob = defineJob<BackupJob>({ kind: 'backup', unit: 'rows', rollsBack: true });
