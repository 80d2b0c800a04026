/** Finds scheduled backups that have failed or are overdue. Pure. */
import {
  noBackupRuns,
  overdueAtMs,
  regularAtMs,
  type BackupFailure,
  type BackupRuns,
} from '../format/schedule.ts';
import { actions, advise } from '#core/platform/errors/actions.ts';
import {
  explanationOf,
  newestMember,
  otherwise,
  whyNoDecisions,
  type Evidence,
  type Explanation,
  type Finding,
} from '#core/health/index.ts';
import type { BackupDetails } from './details.ts';

/** `ofCore` may say that the Raft group cannot decide, and then no backup begins. */
export function backupScheduleFindings(
  evidence: Evidence<BackupDetails>,
  ofCore: readonly Finding[],
): Finding[] {
  const newest = evidence.nodes.find(({ name }) => name === newestMember(evidence.nodes)?.name);
  const { schedule, runs: stored, nowMs = 0 } = newest?.details?.backups ?? {};
  if (schedule == null) return [];
  const runs = stored ?? noBackupRuns;
  const { failure, retentionFailure, last } = runs;
  const good = last === null ? 'there is no good one yet' : `the last good one began at ${last.startedAt}`;
  const findings: Finding[] = [];
  if (failure !== null) {
    const step = failure.step === 'backup' ? 'a scheduled backup' : 'the verification of a scheduled backup';
    const sinceMs = Date.parse(failure.since);
    findings.push({
      code: 'backup_failed',
      what: `${step} has failed; ${good}`,
      sinceMs,
      ...whyFailed(failure),
    });
  } else if (nowMs > overdueAtMs(schedule, runs)) {
    const explanation = explanationOf(whyNoDecisions(evidence, ofCore) ?? whyLate(runs));
    const what = `a scheduled backup is overdue; ${good}`;
    findings.push({ code: 'backup_overdue', what, sinceMs: regularAtMs(schedule, runs), ...explanation });
  }
  // A failed removal of old backups is not reported while backups fail too. Both usually have the same cause.
  if (retentionFailure !== null && failure === null)
    findings.push({
      code: 'backup_failed',
      object: 'retention',
      what: `old backups cannot be removed from ${schedule.target}`,
      sinceMs: Date.parse(retentionFailure.since),
      ...otherwise(retentionFailure.detail, 'remove that cause; the schedule tries again every minute'),
    });
  return findings;
}

const causes: Readonly<Record<string, Explanation['cause']>> = {
  backup_target_full: 'disk_full',
  backup_target_refused: 'permission',
  backup_target_not_allowed: 'permission',
  backup_target_unreachable: 'connection',
};

const whyFailed = ({ code, detail }: BackupFailure): Explanation => ({
  cause: causes[code] ?? 'other',
  why: detail,
  next: 'remove that cause; the schedule tries again by itself, and at once if you set it again',
  actions: [actions.backupSchedule()],
});

const whyLate = ({ running }: BackupRuns): Explanation =>
  running === null
    ? otherwise(
        'no replicator has begun it',
        'read the log of the replicator of the leader, and restart that replicator: it runs the schedule',
      )
    : otherwise(
        `its job on ${running.node} has not ended yet`,
        advise`${actions.job(running.job)} shows its progress, or why it waits; wait for it, or choose a
          longer interval`,
      );
