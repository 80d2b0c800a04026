/** Other folders import backup/ through this file. These parts talk to servers. */
export { runArchives } from './archive/keeper.pg.ts';

export { listBackups } from './format/backups.ts';

export { restoreWork } from './restore/restore.pg.ts';

export { runBackupSchedule } from './schedule/scheduler.pg.ts';

export { backupWork } from './take/backup-work.pg.ts';

export { openTarget } from './targets/open.ts';

export type { ThrowAwayNode } from '#embedded/throw-away.pg.ts';
export { verifyBackupWork } from './verify/verify-work.pg.ts';
