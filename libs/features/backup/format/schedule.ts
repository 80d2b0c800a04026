/** The schedule of backups, as a setting in the topology. Changes are archived only while a schedule is set. Pure. */
import { backoffMs } from '#core/platform/backoff.ts';
import { settingSql, type Topology } from '#core/topology/index.ts';

export const backupScheduleSetting = 'backup-schedule';

/** A backup is kept if either limit keeps it. */
export interface BackupRetention {
  /** Keeps this many of the newest backups. */
  readonly count?: number | undefined;
  /** Keeps all backups that are needed to restore to any moment up to this age. */
  readonly ageMs?: number | undefined;
}

export const backupVerifications = ['off', 'files', 'restore'] as const;

export interface BackupSchedule {
  readonly everyMs: number;
  readonly keep: BackupRetention;
  /**
   * Where backups are stored. A default target is resolved before the schedule is stored, so that all processes use the
   * same place.
   */
  readonly target: string;
  readonly verify: (typeof backupVerifications)[number];
  /** When the schedule was set. */
  readonly since: string;
}

export const backupScheduleOf = ({ settings }: Pick<Topology, 'settings'>): BackupSchedule | null =>
  (settings.get(backupScheduleSetting)?.value ?? null) as BackupSchedule | null;

/** An SQL expression: the schedule as jsonb, as far as this node knows. It is null if there is none. */
export const backupScheduleSql = settingSql(backupScheduleSetting);

// The runs of the schedule
// -----------------------------------------------------------------------------

/** Only the holder of the schedule's lease changes this setting. The next holder continues from it. */
export const backupRunsSetting = 'backup-runs';

export const backupSteps = ['backup', 'verify'] as const;

/**
 * A run is recorded in the topology before its job is stored on a node, so no job is started twice, and none is
 * forgotten.
 */
export interface BackupRun {
  readonly step: (typeof backupSteps)[number];
  readonly job: string;
  /** The node that stores the job. */
  readonly node: string;
  readonly target: string;
  readonly startedAt: string;
  /**
   * False if the backup was not due, and is made only because the archive of changes cannot go on without a new one.
   */
  readonly isRegular: boolean;
  /** The backup on which this one builds, if it may be incremental. */
  readonly base?: string | undefined;
  /** True if the base was verified, so that the verification can skip it. */
  readonly isBaseVerified?: boolean | undefined;
  /** The backup that is being verified. Set only in the step `verify`. */
  readonly backup?: string | undefined;
}

export interface BackupFailure {
  readonly step: BackupRun['step'];
  readonly code: string;
  readonly detail: string;
  /** The time of the first failure since the last success. */
  readonly since: string;
  readonly at: string;
  /** The `since` of the schedule whose run has failed. */
  readonly schedule: string;
  /** How many runs of one schedule have failed in a row. It is 0 while the job of the first run is still retrying. */
  readonly runs: number;
}

export interface BackupRuns {
  readonly running: BackupRun | null;
  /** The last regular backup that has succeeded, with its verification. */
  readonly last: {
    readonly backup: string;
    readonly target: string;
    readonly startedAt: string;
    readonly finishedAt: string;
  } | null;
  readonly failure: BackupFailure | null;
  readonly retentionFailure: { readonly detail: string; readonly since: string } | null;
}

export const noBackupRuns: BackupRuns = { running: null, last: null, failure: null, retentionFailure: null };

export const backupRunsOf = ({ settings }: Pick<Topology, 'settings'>): BackupRuns | null =>
  (settings.get(backupRunsSetting)?.value ?? null) as BackupRuns | null;

export const backupRunsSql = settingSql(backupRunsSetting);

const hourMs = 3_600_000;

/** When the next regular backup is due. The first one in a target is due at once. */
export const regularAtMs = ({ everyMs, target, since }: BackupSchedule, { last }: BackupRuns): number =>
  last?.target === target ? Date.parse(last.startedAt) + everyMs : Date.parse(since);

/** Whether the time has come. No pause is longer than the interval, so a time beyond that is from a wrong clock. */
const hasCome = (atMs: number, nowMs: number, { everyMs }: BackupSchedule): boolean =>
  nowMs >= atMs || atMs > nowMs + everyMs + 60_000;

export const isRegularDue = (nowMs: number, schedule: BackupSchedule, runs: BackupRuns): boolean =>
  hasCome(regularAtMs(schedule, runs), nowMs, schedule);

/** How many runs in a row have failed since the schedule was set. Earlier failures must not delay its retries. */
export const failedRunsOf = ({ since }: BackupSchedule, { failure }: BackupRuns): number =>
  failure === null || failure.schedule !== since ? 0 : failure.runs;

/** When the next run begins. `isNeeded`: the archive cannot go on without a new backup. */
export function nextRunAtMs(schedule: BackupSchedule, runs: BackupRuns, isNeeded = false): number {
  const { failure } = runs;
  const { everyMs, since } = schedule;
  if (failure === null) return isNeeded ? 0 : regularAtMs(schedule, runs);
  // Setting the schedule again retries at once. An operator does that after removing the cause of the failure.
  if (failure.schedule !== since) return Date.parse(since);
  if (failure.code === 'node_unreachable' && failure.runs === 1) return Date.parse(failure.at);
  // Another backup does not help if an operator has cancelled this one, or if the server cannot verify any.
  const isBad = ['backup_damaged', 'backup_file_missing'].includes(failure.code);
  const helps = isNeeded || (failure.step === 'backup' ? failure.code !== 'job_cancelled' : isBad);
  // A backup that fails its verification stays in the target, so retries after a failed verification back off further.
  const maxMs = failure.step === 'backup' || isNeeded ? Math.min(everyMs, hourMs) : everyMs;
  const pauseMs = helps ? backoffMs({ firstMs: 10_000, maxMs, growth: 4 }, failure.runs - 1) : everyMs;
  return Date.parse(failure.at) + pauseMs;
}

/**
 * Whether a new backup is to begin now. `isNeeded`: the archive cannot go on without one.
 *
 * A needed backup interrupts a verification, which could keep changes from being archived for hours. But if a backup
 * has failed or is overdue, the verification may finish. Otherwise, with frequent migrations, no backup would ever be
 * verified, and retention could remove none.
 */
export function beginsAt(
  nowMs: number,
  schedule: BackupSchedule,
  runs: BackupRuns,
  isNeeded: boolean,
): boolean {
  const { running, failure } = runs;
  if (!hasCome(nextRunAtMs(schedule, runs, isNeeded), nowMs, schedule)) return false;
  if (running === null) return true;
  const isAwaited = failure !== null || nowMs > overdueAtMs(schedule, runs);
  return isNeeded && running.step === 'verify' && !isAwaited;
}

/** When a backup counts as overdue. A backup may take twice as long as the last one, plus a part of the interval. */
export function overdueAtMs(schedule: BackupSchedule, runs: BackupRuns): number {
  const tookMs = runs.last === null ? 0 : Date.parse(runs.last.finishedAt) - Date.parse(runs.last.startedAt);
  return regularAtMs(schedule, runs) + 2 * tookMs + Math.min(hourMs, Math.max(60_000, schedule.everyMs / 4));
}
