/** The job `verify-backup`. It fails with `backup_damaged` or `backup_file_missing` if the backup is not good. Pure. */
import { defineJob } from '#core/jobs/job.ts';

export interface BackupVerified {
  readonly backup: string;
  readonly target: string;
  /** The number of files that were checked, including those of the archive. */
  readonly files: number;
  readonly bytes: number;
  /** The last moment that the archive reaches. Null without an archive. */
  readonly archivedUntil: string | null;
  /** The collections that were restored and compared. Null if no trial restore was requested. */
  readonly restored: readonly { readonly name: string; readonly rows: number }[] | null;
  /** The ids of the split transactions that the trial restore has completed. Empty without a trial restore. */
  readonly completedTransactions: readonly string[];
  readonly warnings: readonly string[];
}

export interface VerifyBackupJob {
  readonly arguments: {
    readonly target: string;
    readonly backup: string;
    readonly restore: boolean;
    /** Skips what an incremental backup has reused from earlier ones. */
    readonly isBaseVerified?: boolean | undefined;
  };
  readonly unit: 'bytes';
  readonly checkpoint: null;
  readonly result: BackupVerified;
}

export const verifyBackupJob = defineJob<VerifyBackupJob>({ kind: 'verify-backup', unit: 'bytes' });
