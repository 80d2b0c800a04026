/** The schedule of backups, as a setting in the topology. The archive of changes runs while there is one. Pure. */
import type { Topology } from './topology.ts';

export const backupScheduleSetting = 'backup-schedule';

/** A backup is kept if either limit keeps it. */
export interface BackupRetention {
  /** So many of the newest backups. */
  readonly count?: number | undefined;
  /** All backups that are needed to restore to any moment that is at most so old. */
  readonly ageMs?: number | undefined;
}

export const backupVerifications = ['off', 'files', 'restore'] as const;

export interface BackupSchedule {
  readonly everyMs: number;
  readonly keep: BackupRetention;
  /** The place itself, not the default, so that all processes use the same one. */
  readonly target: string;
  readonly verify: (typeof backupVerifications)[number];
  /** When it was set. */
  readonly since: string;
}

export const backupScheduleOf = ({ settings }: Pick<Topology, 'settings'>): BackupSchedule | null =>
  (settings.get(backupScheduleSetting)?.value ?? null) as BackupSchedule | null;

/** An SQL expression: the schedule as jsonb, as far as this node knows. It is null if there is none. */
export const backupScheduleSql = `(select nullif(p.value -> 'value', 'null') from pgquorum.topology_part p
  where p.kind = 'settings' and p.name = '${backupScheduleSetting}')`;
