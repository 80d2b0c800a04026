/**
 * Runs one job once. The run holds the job's advisory lock on a connection of its own. If the runner dies, the
 * connection ends, the server releases the lock, and another runner continues from the checkpoint. The run writes
 * everything about the job through this connection, so a runner that has lost the lock cannot write any more.
 * Invariant: only the owner of the lock moves a job into or out of the state `running`.
 */
import type pg from 'pg';
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import { failpoint } from '../platform/faults/failpoint.ts';
import type { Logger } from '../platform/observability/logger.ts';
import { TimeLeft } from '../platform/time-left.ts';
import { every } from '../platform/loops.ts';
import { monotonicMs, setTimer } from '../platform/runtime.ts';
import { isConnectionError, isJobWaiting, isTemporary } from '../postgres/classify.ts';
import { withConnection } from '../postgres/connect.pg.ts';
import { locks } from '../postgres/locks.ts';
import { troubleError } from '../postgres/request-error.ts';
import { sqlStateOf } from '../postgres/sqlstate.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { retryPauseMs, type JobError, type JobHandle, type JobWorks, type ReportedProgress } from './job.ts';

const watchEveryMs = 500;
const answerWithinMs = 10_000;
/** Progress without a checkpoint is stored at most this often. */
const progressEveryMs = 250;
/**
 * How long the work may take to end when the runner stops or has lost the lock. After a cancellation there is no limit.
 */
const endWithinMs = 10_000;
/** How long a job may go on failing with temporary errors, without any progress. */
const retryForMs = 3_600_000;
/**
 * The pause before a waiting job runs again. A job may wait for a node to come back, for example. The pause is short,
 * but long enough for other jobs to run in the meantime.
 */
const waitMs = 5000;
/** A job fails when more than this many runners have died while running it, without any progress. */
const deathsMax = 10;

export interface RunOptions {
  readonly id: string;
  readonly home: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly works: JobWorks;
  readonly logger: Logger;
}

interface Taken {
  readonly kind: string;
  readonly arguments: unknown;
  readonly secret: unknown;
  readonly checkpoint: unknown;
  readonly state: string;
  readonly isRollback: boolean;
  /** The error of the last run. */
  readonly error: JobError | null;
}

type Ending = 'cancelled' | 'stopping' | 'lost';
/** Null if the work did not end in time. */
type Outcome = { readonly result: unknown } | { readonly failure: unknown } | null;

/**
 * Does nothing if another runner has the job, or if the job has ended. `stop` ends this run and leaves the job to the
 * next runner.
 */
export async function runJob(options: RunOptions, stop: AbortSignal): Promise<void> {
  const application = `pgquorum job ${options.id}`;
  await withConnection(options.home.address, { application, answerWithinMs }, async (client) => {
    // If the runner's machine disappears, its connection stays open. Without keepalives, the server would hold the lock
    // for hours.
    await client.query(
      'set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 5; set tcp_keepalives_count = 3',
    );
    const { rows } = await client.query<{ held: boolean }>(
      `select pg_try_advisory_lock(${locks.job('$1::uuid')}) as held`,
      [options.id],
    );
    if (!rows[0]!.held) return;
    const taken = await take(client, options.id);
    if (taken?.state === 'running') await new JobRun(client, taken, options).run(stop);
  });
}

/**
 * Takes the job; the caller holds its lock. If the job is already in state `running`, its last runner has died or has
 * lost its connection.
 */
async function take(client: pg.Client, id: string): Promise<Taken | null> {
  const { rows } = await client.query<Taken>(
    `update pgquorum.job j set updated_at = clock_timestamp(), deaths = j.deaths + (j.state = 'running')::integer,
       state = case when j.cancel_requested and j.on_cancel = 'ends' then 'cancelled' when j.state = 'running'
       and j.deaths >= ${deathsMax} then 'failed' else 'running' end,
       error = case when not (j.cancel_requested and j.on_cancel = 'ends') and j.state = 'running'
       and j.deaths >= ${deathsMax} then $2::jsonb else j.error end
     where j.id = $1 and (j.state = 'running' or (j.state = 'waiting' and j.due_at <= clock_timestamp()))
     returning j.kind, j.arguments, j.secret, j.checkpoint, j.state, j.cancel_requested
     and j.on_cancel = 'rollback' as "isRollback", j.error`,
    [
      id,
      JSON.stringify(
        errorOf(
          new PgquorumError(
            'job_abandoned',
            `more than ${deathsMax} replicators stopped while they ran this job`,
          ),
        ),
      ),
    ],
  );
  return rows[0] ?? null;
}

class JobRun {
  readonly #client: pg.Client;
  readonly #taken: Taken;
  readonly #options: RunOptions;
  readonly #abort = new AbortController();
  readonly #leftBehind = Promise.withResolvers<null>();
  #ending: Ending | null = null;
  readonly #timeLeft = new TimeLeft();
  #reportedAt = -Infinity;

  constructor(client: pg.Client, taken: Taken, options: RunOptions) {
    this.#client = client;
    this.#taken = taken;
    this.#options = options;
  }

  async run(stop: AbortSignal): Promise<void> {
    const onStop = (): void => this.#end('stopping');
    stop.addEventListener('abort', onStop, { once: true });
    if (stop.aborted) onStop();
    this.#client.once('end', () => this.#end('lost'));
    const over = new AbortController();
    const watching = this.#watch(over.signal);
    try {
      const outcome = await this.#work();
      if (outcome !== null && this.#ending !== 'lost') await this.#finish(outcome);
    } catch (cause) {
      // The row still says `running`, and nobody holds the lock. So the next runner continues from the checkpoint.
      this.#options.logger.warn(
        { job: this.#options.id, err: cause },
        'the result of a job could not be stored: the job runs again',
      );
    } finally {
      over.abort();
      stop.removeEventListener('abort', onStop);
      await watching;
    }
  }

  #end(ending: Ending): void {
    if (this.#ending === null || ending === 'lost') this.#ending = ending;
    if (ending !== 'cancelled') setTimer(() => this.#leftBehind.resolve(null), endWithinMs).unref();
    this.#abort.abort(
      new PgquorumError(ending === 'cancelled' ? 'job_cancelled' : 'shutting_down', `the job is ${ending}`),
    );
  }

  async #isCancelled(): Promise<boolean> {
    const { rows } = await this.#client.query<{ asked: boolean }>(
      'select j.cancel_requested as asked from pgquorum.job j where j.id = $1',
      [this.#options.id],
    );
    return rows[0]?.asked !== false;
  }

  /** Notices when somebody cancels the job, and when the lock is lost. */
  async #watch(over: AbortSignal): Promise<void> {
    await every({ everyMs: watchEveryMs, signal: over }, async () => {
      try {
        if ((await this.#isCancelled()) && !this.#taken.isRollback && !over.aborted) this.#end('cancelled');
      } catch {
        if (!over.aborted) this.#end('lost');
      }
    });
  }

  async #work(): Promise<Outcome> {
    const { id, home, nodes, works } = this.#options;
    const { signal } = this.#abort;
    const job: JobHandle = {
      id,
      arguments: this.#taken.arguments,
      secret: this.#taken.secret,
      checkpoint: this.#taken.checkpoint,
      signal,
      isRollback: this.#taken.isRollback,
      report: (progress, checkpoint) => this.#report(progress, checkpoint),
      reportLast: async (progress, checkpoint) => {
        await this.#refuseCancel();
        await this.#report(progress, checkpoint);
      },
    };
    const working = works[this.#taken.kind]!(job, { home, nodes }).then(
      (result) => ({ result }),
      (failure: unknown) => ({ failure }),
    );
    return Promise.race([working, this.#leftBehind.promise]);
  }

  /** Makes the job refuse later cancellations. Races with `cancelJob`: whoever updates the row first wins. */
  async #refuseCancel(): Promise<void> {
    this.#abort.signal.throwIfAborted();
    const refused = await this.#client.query(
      `update pgquorum.job j set on_cancel = 'refused' where j.id = $1 and j.state = 'running'
        and not j.cancel_requested`,
      [this.#options.id],
    );
    if (refused.rowCount === 0) {
      this.#end('cancelled');
      this.#abort.signal.throwIfAborted();
    }
  }

  /**
   * Stores the progress. Work without checkpoints starts from zero in each run, so the counts of failures are reset
   * only when it gets further than any earlier run.
   */
  async #report(progress: ReportedProgress, checkpoint: unknown): Promise<void> {
    this.#abort.signal.throwIfAborted();
    const now = monotonicMs();
    if (checkpoint === undefined && now - this.#reportedAt < progressEveryMs) return;
    this.#reportedAt = now;
    const { done, total = null, unit } = progress;
    const secondsLeft = total === null ? null : this.#timeLeft.seconds(done, total, now);
    const speed = secondsLeft === null ? {} : { secondsLeft, perSecond: this.#timeLeft.perSecond };
    await this.#client.query(
      `update pgquorum.job j set progress = $2::jsonb || jsonb_build_object('furthest', n.furthest),
        updated_at = clock_timestamp(), checkpoint = coalesce(n.checkpoint, j.checkpoint),
         error = case when n.further then null else j.error end,
         failures = case when n.further then 0 else j.failures end,
         failing_since = case when n.further then null else j.failing_since end,
         deaths = case when n.further then 0 else j.deaths end
       from (select $3::jsonb as checkpoint, c.fresh or $4 > c.furthest as further,
       case when c.fresh then $4 else greatest($4, c.furthest) end as furthest
             from (select $3::jsonb is distinct from k.checkpoint and $3::jsonb is not null as fresh,
             coalesce((k.progress ->> 'furthest')::float8, 0) as furthest
                   from pgquorum.job k where k.id = $1) c) n
       where j.id = $1 and j.state = 'running'`,
      [
        this.#options.id,
        JSON.stringify({ done, total, unit, ...speed }),
        checkpoint === undefined ? null : JSON.stringify(checkpoint),
        done,
      ],
    );
    if (checkpoint !== undefined) failpoint('job-checkpointed');
  }

  async #finish(outcome: NonNullable<Outcome>): Promise<void> {
    const { id } = this.#options;
    if ('result' in outcome) failpoint('job-worked');
    if ('result' in outcome)
      return this.#taken.isRollback
        ? this.#write(`state = 'cancelled', error = null`, [])
        : this.#write(`state = 'done', error = null, result = $2::jsonb`, [
            JSON.stringify(outcome.result ?? null),
          ]);
    // A cancelled job that must undo its work goes back to `waiting`, to run once more. Check the job's row too,
    // because the work may have noticed the cancellation before the runner did.
    if (this.#ending === 'cancelled' || (!this.#taken.isRollback && (await this.#isCancelled())))
      return this.#write(
        `state = case when j.on_cancel = 'rollback' then 'waiting' else 'cancelled' end, error = null`,
        [],
      );
    if (this.#ending === 'stopping') return this.#write(`state = 'waiting'`, []);
    const { failure } = outcome;
    const error = errorOf(failure);
    const { kind, error: before } = this.#taken;
    // The job is waiting, and has not failed. It runs again after a pause, as often as needed. The reason is logged
    // once.
    if (isJobWaiting(failure)) {
      if (before?.detail !== error.detail)
        this.#options.logger.info({ job: id, kind, err: failure }, 'a job waits and will be retried');
      return this.#write(
        `state = 'waiting', error = $2::jsonb, due_at = clock_timestamp() + interval '${waitMs} milliseconds'`,
        [JSON.stringify(error)],
      );
    }
    this.#options.logger.warn({ job: id, kind, err: failure }, 'a job failed');
    if (!isTemporary(failure))
      return this.#write(`state = 'failed', error = $2::jsonb`, [JSON.stringify(error)]);
    const { rows } = await this.#client.query<{ failures: number }>(
      'select j.failures + 1 as failures from pgquorum.job j where j.id = $1',
      [id],
    );
    return this.#write(
      `state = case when clock_timestamp() - j.failing_since > interval '${retryForMs} milliseconds' then 'failed' else
        'waiting' end, error = $2::jsonb,
       failures = j.failures + 1, failing_since = coalesce(j.failing_since, clock_timestamp()),
       due_at = clock_timestamp() + $3 * interval '1 millisecond'`,
      [JSON.stringify(error), retryPauseMs(rows[0]?.failures ?? 1)],
    );
  }

  async #write(assignments: string, values: readonly unknown[]): Promise<void> {
    await this.#client.query(
      `update pgquorum.job j set updated_at = clock_timestamp(), ${assignments}
        where j.id = $1 and j.state = 'running'`,
      [this.#options.id, ...values],
    );
  }
}

/**
 * The part of an error that users may see: the detail of our own errors, and only the SQLSTATE of others, because their
 * texts contain values.
 */
function errorOf(failure: unknown): JobError {
  const known = troubleError(failure) ?? failure;
  if (isPgquorumError(known)) return { code: known.code, detail: known.detail };
  if (isConnectionError(failure))
    return { code: 'node_unreachable', detail: 'a connection to a node was lost' };
  const sqlstate = sqlStateOf(failure);
  return {
    code: 'internal',
    detail:
      sqlstate === null
        ? "the replicator's log has the details"
        : `a database answered SQLSTATE ${sqlstate}; the replicator's log has the details`,
  };
}
