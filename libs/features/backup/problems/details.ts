/** What health reads about backups on each node. Pure. */
import { msSql, rowsSql } from '#core/postgres/expressions.ts';
import { archiveFactsSql, type ArchiveFacts } from '../archive/state.ts';
import {
  backupRunsSql,
  backupScheduleSql,
  type BackupRuns,
  type BackupSchedule,
} from '../format/schedule.ts';

export interface BackupDetails {
  /** The schedule of backups, as far as this node knows. */
  readonly backups?: {
    readonly schedule: BackupSchedule | null;
    readonly runs: BackupRuns | null;
    readonly nowMs: number;
  };
  readonly archives?: readonly ArchiveFacts[];
}

export const detailsSql = `${rowsSql(archiveFactsSql)} as archives,
  json_build_object('schedule', ${backupScheduleSql}, 'runs', ${backupRunsSql},
    'nowMs', ${msSql('clock_timestamp()')}) as backups`;
