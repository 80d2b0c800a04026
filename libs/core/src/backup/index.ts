/** Other folders import backup/ through this file. None of these parts talks to a server. */
export { limitsOf, obstacleText, writesText, type Coverage, type Limit } from './archive/received.ts';
export {
  archiveFactsSql,
  backupArchives,
  type ArchiveFacts,
  type BackupArchive,
  type NodeArchive,
} from './archive/state.ts';

export { backupIdPattern, backupView, type BackupView } from './format/manifest.ts';

export { restoreJob, type RestoreResult } from './restore/restore-job.ts';

export { backupJob, type BackupResult } from './take/backup-job.ts';

export { verifyBackupJob, type BackupVerified } from './verify/verify-job.ts';
