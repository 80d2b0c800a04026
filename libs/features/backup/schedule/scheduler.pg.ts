/**
 * The loop `backups` of a replicator. It runs the schedule while its node is the leader and the replicator holds the
 * lease `pgquorum:backup-schedule`. The loop starts a backup job, then a job that verifies the backup, and applies
 * retention.
 *
 * Each step is a decision of the cluster (topology/backup-schedule.ts) that names the revision on which it is based. So
 * the next leader continues where the previous leader stopped, and a former holder of the lease cannot start a second
 * backup.
 */
import { readTopology, TopologyStore } from '#core/topology/index.pg.ts';
import { ownLeases } from '#core/leases/index.pg.ts';
import type { WriterLease } from '#core/leases/index.ts';
import {
  backupRunsOf,
  backupRunsSetting,
  backupRunsSql,
  backupScheduleOf,
  backupScheduleSql,
  beginsAt,
  failedRunsOf,
  isRegularDue,
  noBackupRuns,
  type BackupRun,
  type BackupRuns,
  type BackupSchedule,
} from '../format/schedule.ts';
import { downNodes, nodeNamed, noTopology } from '#core/topology/index.ts';
import { emitEvent } from '#core/jobs/events/log.pg.ts';
import { cancelJob, readJob, startJob } from '#core/jobs/job-store.pg.ts';
import type { JobError, JobRequest } from '#core/jobs/job.ts';
import { hasCode, isPgquorumError } from '#core/platform/errors/error.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { monotonicMs, randomId, wallClockMs, wallClockText } from '#core/platform/runtime.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { Sessions } from '#core/postgres/sessions.pg.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { ArchiveWatch, tryOnNode, type ArchiveNeeds, type WatchOptions } from '../archive/watch.pg.ts';
import { markCounted, removeExpired, removeLeftovers } from './retention.ts';
import { backupJob, type BackupResult } from '../take/backup-job.ts';
import { openTarget, type TargetSettings } from '../targets/open.ts';
import { verifyBackupJob } from '../verify/verify-job.ts';

export const scheduleLease = 'pgquorum:backup-schedule';

export type BackupHappening = 'started' | 'finished' | 'failed' | 'removed';

export interface SchedulerOptions {
  readonly cluster: string;
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly settings: TargetSettings & WatchOptions['settings'];
  readonly logger: Logger;
  readonly onHappened: (happened: BackupHappening) => void;
  /**
   * Called in each round with the state of the scheduled backups, or with null while this process does not run the
   * schedule.
   */
  readonly onRuns: (runs: BackupRuns | null) => void;
}

const hasWorkSql = `(exists (select from pgquorum.topology t where t.leader = t.member)
  and (${backupScheduleSql} is not null or ${backupRunsSql} is not null))`;
const connection = {
  application: 'pgquorum backup schedule',
  patience: 'brief',
  answerWithinMs: 10_000,
} as const;
/** The pauses between runs of retention. Retention also runs after each backup. */
const retentionPauseMs = { usual: 3_600_000, afterFailure: 60_000, whileInUse: 10_000 };

/** Runs until the signal aborts or an error occurs. */
export async function runBackupSchedule(options: SchedulerOptions, loop: Schedule): Promise<void> {
  await using checks = WorkChecks.on(options.node.address);
  await using leases = ownLeases(options);
  let scheduler: Scheduler | null = null;
  const stop = async (): Promise<void> => {
    await scheduler?.close();
    scheduler = null;
    options.onRuns(null);
  };
  try {
    await every(loop, async () => {
      if (!(await checks.isAny(hasWorkSql))) return stop();
      if (scheduler?.lease.isHeld !== true) {
        await stop();
        const outcome = await leases.tryAcquire(scheduleLease, { signal: loop.signal });
        if (outcome.kind !== 'granted') return;
        scheduler = new Scheduler(options, outcome.lease, loop.signal);
      }
      await scheduler.round();
    });
  } catch (cause) {
    if (!loop.signal.aborted) throw cause;
  } finally {
    await stop();
  }
}

class Scheduler {
  readonly lease: WriterLease;
  readonly #options: SchedulerOptions;
  readonly #signal: AbortSignal;
  readonly #sessions: Sessions<ClusterNode>;
  readonly #archives: ArchiveWatch;
  #topology = noTopology;
  /** Retention runs next at `atMs`, or as soon as the schedule changes, which `since` detects. */
  #retention = { atMs: 0, since: '' };

  constructor(options: SchedulerOptions, lease: WriterLease, signal: AbortSignal) {
    this.lease = lease;
    this.#options = options;
    this.#signal = AbortSignal.any([signal, lease.signal]);
    this.#sessions = new Sessions(options.nodes, connection);
    this.#archives = new ArchiveWatch({ ...options, sessions: this.#sessions });
  }

  async round(): Promise<void> {
    const own = await this.#sessions.on(this.#options.node.name);
    const newer = await own.query('select from pgquorum.topology t where t.index > $1', [
      this.#topology.index,
    ]);
    if (newer.rowCount === 1) this.#topology = await readTopology(own);
    const schedule = backupScheduleOf(this.#topology);
    try {
      const { running } = this.#runs;
      if (running !== null && running.target !== schedule?.target) await this.#abandon(running);
      if (schedule === null) return await this.#store(null);
      const needs = await this.#archives.round();
      await this.#beginIfDue(schedule, needs);
      await this.#follow(schedule);
      await this.#retain(schedule, needs.archiving);
    } catch (cause) {
      // `version_mismatch` means that another holder of the lease has stored its step first. The next round reads that
      // step.
      const isOvertaken = hasCode(cause, 'version_mismatch');
      if (!isOvertaken && !this.#signal.aborted) throw cause;
    } finally {
      this.#options.onRuns(this.#runs);
    }
  }

  async close(): Promise<void> {
    await this.#sessions.close();
    await this.lease.release();
  }

  get #runs(): BackupRuns {
    return backupRunsOf(this.#topology) ?? noBackupRuns;
  }

  async #beginIfDue(schedule: BackupSchedule, { newBackup: reason, base }: ArchiveNeeds): Promise<void> {
    const { running, failure } = this.#runs;
    const isNeeded = reason !== null;
    if (!beginsAt(wallClockMs(), schedule, this.#runs, isNeeded)) return;
    if (running !== null) await this.#abandon(running);
    const isRegular = !isNeeded || isRegularDue(wallClockMs(), schedule, this.#runs);
    // A regular backup is full, unless it replaces a regular one whose verification it has interrupted. After a
    // failure, the base may be the bad backup.
    const isIncremental = isNeeded && failure === null && (!isRegular || running?.isRegular === true);
    const run: BackupRun = {
      step: 'backup',
      job: randomId(),
      node: this.#options.node.name,
      target: schedule.target,
      startedAt: wallClockText(),
      isRegular,
      ...(isIncremental && base !== undefined && { base, isBaseVerified: running === null }),
    };
    await this.#store({ running: run });
    await this.#announce('started', {
      job: run.job,
      target: run.target,
      ...(run.isRegular ? {} : { reason }),
    });
  }

  async #follow(schedule: BackupSchedule): Promise<void> {
    const { running: run, failure } = this.#runs;
    if (run === null) return;
    const job = await tryOnNode(this.#sessions, run.node, async (home) => {
      const stored = await readJob(home, run.job);
      return stored ?? startJob(home, requestOf(run, schedule), run.job);
    });
    if (job?.state === 'done') return this.#advance(run, job.result, schedule);
    if (job?.state === 'failed') return this.#fail(run, schedule, job.error!);
    if (job?.state === 'cancelled')
      return this.#fail(run, schedule, {
        code: 'job_cancelled',
        detail: `somebody has cancelled its job ${run.job}`,
      });
    if (nodeNamed(this.#topology, run.node) === undefined || downNodes(this.#topology).includes(run.node)) {
      await this.#cancel(run);
      return this.#fail(run, schedule, {
        code: 'node_unreachable',
        detail: `its job ran on ${run.node}, which is down`,
      });
    }
    // The job keeps retrying for an hour. Report the failure now, so that operators learn of it early.
    if (job?.error != null && job.failures > 0 && job.error.code !== failure?.code)
      await this.#fail(run, schedule, job.error, { goesOn: true });
  }

  async #advance(run: BackupRun, result: unknown, schedule: BackupSchedule): Promise<void> {
    const backup = run.backup ?? (result as BackupResult).id;
    if (run.step === 'backup' && schedule.verify !== 'off') {
      const node = this.#options.node.name;
      return this.#store({ running: { ...run, step: 'verify', job: randomId(), node, backup } });
    }
    const { target, startedAt, isRegular } = run;
    try {
      if (isRegular)
        await markCounted(await openTarget(this.#options.settings, target), backup, { signal: this.#signal });
    } catch (cause) {
      if (!isPgquorumError(cause) || this.#signal.aborted) throw cause;
      if (cause.code !== this.#runs.failure?.code) await this.#fail(run, schedule, cause, { goesOn: true });
      return;
    }
    const last = isRegular ? { backup, target, startedAt, finishedAt: wallClockText() } : this.#runs.last;
    await this.#store({ running: null, last, failure: null });
    this.#retention.atMs = 0;
    await this.#announce('finished', { backup, target, verified: run.step === 'verify' });
  }

  async #fail(
    run: BackupRun,
    schedule: BackupSchedule,
    { code, detail }: JobError,
    { goesOn = false } = {},
  ): Promise<void> {
    const { step, job, target, backup } = run;
    const at = wallClockText();
    const since = this.#runs.failure?.since ?? at;
    const runs = failedRunsOf(schedule, this.#runs);
    const failure = { step, code, detail, since, at, schedule: schedule.since, runs: runs + Number(!goesOn) };
    await this.#store({ running: goesOn ? run : null, failure });
    await this.#announce('failed', { step, job, target, backup, code, detail });
  }

  async #abandon(run: BackupRun): Promise<void> {
    await this.#cancel(run);
    await this.#store({ running: null });
  }

  async #cancel(run: BackupRun): Promise<void> {
    await tryOnNode(this.#sessions, run.node, (home) => cancelJob(home, run.job)).catch((cause: unknown) => {
      if (!hasCode(cause, 'job_not_cancellable')) throw cause;
    });
  }

  async #retain({ target: place, keep, since }: BackupSchedule, archiving: readonly string[]): Promise<void> {
    if (since === this.#retention.since && monotonicMs() < this.#retention.atMs) return;
    const { cluster, settings, logger } = this.#options;
    const before = this.#runs.retentionFailure;
    const signal = this.#signal;
    const onRemoved = (backup: string) => this.#announce('removed', { backup, target: place });
    let detail: string | null = null;
    let pauseMs = retentionPauseMs.usual;
    try {
      const target = await openTarget(settings, place);
      if (!(await removeExpired(target, { cluster, keep, archiving, signal, onRemoved })))
        pauseMs = retentionPauseMs.whileInUse;
      for (const folder of await removeLeftovers(target, { signal }))
        logger.info({ target: place, folder }, 'removed the remains of an interrupted backup');
    } catch (cause) {
      if (!isPgquorumError(cause) || !cause.code.startsWith('backup_') || signal.aborted) throw cause;
      logger.warn({ err: cause }, 'could not remove old backups, and will retry');
      detail = cause.detail;
      pauseMs = retentionPauseMs.afterFailure;
    }
    this.#retention = { atMs: monotonicMs() + pauseMs, since };
    if ((detail === null) !== (before === null))
      await this.#store({
        retentionFailure: detail === null ? null : { detail, since: wallClockText() },
      });
  }

  async #store(changes: Partial<BackupRuns> | null): Promise<void> {
    this.#signal.throwIfAborted();
    const revision = this.#topology.settings.get(backupRunsSetting)?.revision ?? 0;
    const value = changes && { ...this.#runs, ...changes };
    await using store = new TopologyStore(this.#options.nodes);
    this.#topology = await store.propose({ kind: 'set', name: backupRunsSetting, revision, value });
  }

  async #announce(happened: BackupHappening, about: Readonly<Record<string, unknown>>): Promise<void> {
    const { logger, nodes, onHappened } = this.#options;
    onHappened(happened);
    logger[happened === 'failed' ? 'warn' : 'info'](about, logLines[happened]);
    // Emit on every node, because an event stream has only the events of its own node.
    await Promise.all(
      nodes.map(({ name }) =>
        tryOnNode(this.#sessions, name, (client) => emitEvent(client, 'backup', { happened, ...about })),
      ),
    );
  }
}

const logLines: Readonly<Record<BackupHappening, string>> = {
  started: 'started a scheduled backup',
  finished: 'a scheduled backup has finished',
  failed: 'a scheduled backup has failed',
  removed: 'removed a backup that the schedule no longer keeps',
};

const requestOf = (
  { target, backup, base, isBaseVerified }: BackupRun,
  { verify }: BackupSchedule,
): JobRequest =>
  backup === undefined
    ? backupJob.request({ target, scheduled: true, archive: true, base })
    : verifyBackupJob.request({ target, backup, restore: verify === 'restore', isBaseVerified });
