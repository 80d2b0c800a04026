/**
 * A job is long-running work. A user starts a job on one node, the job's home. One of the replicators that serve this
 * node runs it. State, progress and checkpoint of the job are in a row on the home. Pure.
 *
 * Each kind of job has one definition (`defineJob`). Code that starts the job and code that runs it get their types
 * from there.
 *
 * Contract of a `JobWork`:
 * - It may be started again at any time, from the last stored checkpoint. So each of its steps must be safe to repeat.
 * - For a moment, two runners may run it: a runner whose connection the server has closed may not know this yet.
 * - Everyone who may list jobs sees its arguments and its result. So they must not contain secrets or rows.
 */
import { backoffMs } from '../platform/backoff.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import {
  isUuid,
  limitDefault,
  makeCursor,
  parseCursor,
  type PageFields,
} from '../platform/requests/list-query.ts';
import type { FoundNode } from '../model/node-numbers.ts';

export const jobStates = ['waiting', 'running', 'done', 'failed', 'cancelled'] as const;
export type JobState = (typeof jobStates)[number];

export interface JobProgress {
  readonly done: number;
  /** Null if unknown. */
  readonly total: number | null;
  readonly unit: string;
  /** Estimated from the recent rate of progress. Only set while the job runs. */
  readonly secondsLeft?: number;
  /** The recent rate of progress. Set together with `secondsLeft`. */
  readonly perSecond?: number;
}

/** The types of one kind of job. All values are stored as JSON. */
export interface JobTypes {
  readonly arguments: unknown;
  /** The part of the arguments that is never shown to users. It is deleted when the job has ended. */
  readonly secret?: unknown;
  /** The unit of the job's progress, such as `keys` or `steps`. */
  readonly unit: string;
  readonly checkpoint: unknown;
  readonly result: unknown;
}

/** A job that is about to be stored. */
export interface JobRequest {
  /** Lower case with hyphens. */
  readonly kind: string;
  readonly arguments: unknown;
  readonly unit?: string;
  readonly secret?: unknown;
  /** If true, a cancelled job runs again to undo what it has done (JobHandle.isRollback). */
  readonly rollsBack?: boolean;
}

export interface JobDefinition<T extends JobTypes> {
  readonly kind: string;
  /** Makes the request that `startJob` stores. */
  request(given: T['arguments'], ...secret: T extends { secret: infer Secret } ? [Secret] : []): JobRequest;
  /** Returns the arguments of a stored job, which must be of this kind. */
  argumentsOf(job: Pick<Job, 'kind' | 'arguments'>): T['arguments'];
  /** Makes the entry for this kind in the `works` of a runner. */
  runBy(work: JobWork<T>): JobWorks;
}

/**
 * Defines a kind of job. Its stored JSON values are not validated when they are read: only `request` and the job's own
 * work write them, and both are typed.
 */
export function defineJob<T extends JobTypes>(definition: {
  readonly kind: string;
  readonly unit: T['unit'];
  readonly rollsBack?: boolean;
}): JobDefinition<T> {
  const { kind } = definition;
  return {
    kind,
    request: (args, secret?: unknown) => ({ ...definition, arguments: args, secret }),
    argumentsOf(job) {
      if (job.kind !== kind) throw new Error(`the job is of kind ${job.kind}, not ${kind}`);
      return job.arguments;
    },
    runBy: (work) => ({ [kind]: (job, place) => work(job as JobHandle<T>, place) }),
  };
}

export interface ReportedProgress<T extends JobTypes = JobTypes> {
  readonly done: number;
  readonly total?: number | undefined;
  readonly unit: T['unit'];
}

export interface JobHandle<T extends JobTypes = JobTypes> {
  readonly id: string;
  readonly arguments: T['arguments'];
  readonly secret: T['secret'];
  /** The last stored checkpoint. Null if there is none yet. */
  readonly checkpoint: T['checkpoint'] | null;
  /**
   * Aborted when the job is cancelled, its runner stops, or its lock is lost. The work must then end soon, and throw.
   */
  readonly signal: AbortSignal;
  /**
   * True if the job was cancelled, and now runs to undo what it has done. This only happens to jobs that are defined
   * with `rollsBack`. In such a run, the signal does not abort because of the cancellation.
   */
  readonly isRollback: boolean;
  /**
   * Stores the progress. If there is a checkpoint, it is durable when the promise resolves. Progress without a
   * checkpoint is only stored now and then. Throws once the signal is aborted.
   */
  report(progress: ReportedProgress<T>, checkpoint?: T['checkpoint']): Promise<void>;
  /**
   * Like `report`. Call it before a step that cannot be undone. Throws `job_cancelled` if somebody has cancelled the
   * job. After it resolves, cancelling is refused with `job_not_cancellable`.
   */
  reportLast(progress: ReportedProgress<T>, checkpoint: T['checkpoint']): Promise<void>;
}

/** The part of a ClusterNode that pure code may know. */
export interface JobNode extends FoundNode {
  readonly address: NodeAddress;
}

/**
 * Returns the job's result, as JSON. After a temporary error, the job runs again after a pause. Any other error ends
 * the job with its code.
 */
export type JobWork<T extends JobTypes = JobTypes> = (
  job: JobHandle<T>,
  place: { readonly home: JobNode; readonly nodes: readonly JobNode[] },
) => Promise<T['result']>;

/** The work for each kind of job. */
export type JobWorks = Readonly<Record<string, JobWork>>;

export interface JobError {
  readonly code: string;
  readonly detail: string;
}

/** A row of pgquorum.job. */
export interface Job {
  readonly id: string;
  readonly kind: string;
  readonly arguments: unknown;
  readonly state: JobState;
  readonly cancelRequested: boolean;
  readonly progress: JobProgress;
  readonly result: unknown;
  readonly error: JobError | null;
  readonly failures: number;
  /** Has microseconds, so that each page of a list starts exactly where the last one ended. */
  readonly createdAt: string;
  readonly updatedAt: string;
}

export interface JobView {
  readonly id: string;
  readonly kind: string;
  readonly state: JobState;
  readonly progress: JobProgress;
  /** The node on which the job was started. */
  readonly home: string;
  readonly arguments: unknown;
  readonly cancelRequested?: true;
  readonly result?: unknown;
  readonly error?: JobError;
  readonly createdAt: string;
  readonly updatedAt: string;
}

const progressOf = ({ state, progress }: Job): JobProgress => {
  if (state === 'running') return progress;
  const { secondsLeft: _, perSecond: __, ...others } = progress;
  return others;
};

export const jobView = (job: Job, home: string): JobView => ({
  id: job.id,
  kind: job.kind,
  state: job.state,
  progress: progressOf(job),
  home,
  arguments: job.arguments,
  ...(job.cancelRequested && job.state !== 'cancelled' ? { cancelRequested: true as const } : {}),
  ...(job.state === 'done' ? { result: job.result } : {}),
  ...(job.error === null ? {} : { error: job.error }),
  createdAt: job.createdAt,
  updatedAt: job.updatedAt,
});

/** The answer to a request that starts a job. */
export const acceptedJob = ({ id, state, progress }: Pick<JobView, 'id' | 'state' | 'progress'>) => ({
  job: { id, state, progress },
});

export const isFinished = (state: JobState): boolean =>
  state === 'done' || state === 'failed' || state === 'cancelled';

/** How long a job waits before its next run, after `failures` failures in a row. */
export const retryPauseMs = (failures: number): number =>
  backoffMs({ firstMs: 500, maxMs: 60_000 }, failures - 1);

// Lists
// -----------------------------------------------------------------------------

/** The last job of a page. Lists start with the newest job. */
export interface JobPosition {
  readonly createdAt: string;
  readonly id: string;
}

export interface JobQuery {
  readonly state: JobState | null;
  readonly kind: string | null;
  readonly limit: number;
  readonly after: JobPosition | null;
}

export function jobQuery({
  state,
  kind,
  limit = limitDefault,
  cursor,
}: PageFields & Partial<Pick<JobQuery, 'state' | 'kind'>>): JobQuery {
  const after = parseCursor(cursor, [isUuid]);
  return {
    state: state ?? null,
    kind: kind ?? null,
    limit,
    after: after && { createdAt: after[0]!, id: after[1]! },
  };
}

export function checkJobId(id: string): string {
  const lower = id.toLowerCase();
  if (!isUuid(lower)) throw new PgquorumError('job_not_found', 'the id of a job must be a uuid');
  return lower;
}

const newestFirst = (a: JobPosition, b: JobPosition): number =>
  a.createdAt === b.createdAt ? (a.id < b.id ? -1 : 1) : a.createdAt > b.createdAt ? -1 : 1;

/** Merges the pages of all nodes into one page. Each node returns one job more than the limit if it has more. */
export function mergePages(
  pages: readonly (readonly JobView[])[],
  limit: number,
): { readonly items: JobView[]; readonly nextCursor?: string } {
  const all = pages.flat().toSorted(newestFirst);
  const items = all.slice(0, limit);
  return {
    items,
    ...(all.length > limit ? { nextCursor: makeCursor(items.at(-1)!.createdAt, items.at(-1)!.id) } : {}),
  };
}

/**
 * A job throws this error to wait for something. It is no failure: the job runs again in a few seconds, as often as
 * needed.
 */
export const jobWaits = (detail: string, cause?: unknown): PgquorumError =>
  new PgquorumError('not_ready', detail, { cause, extra: { waits: true } });

/**
 * Whether the job will fail with this error, and not run again. A failed job gets no rollback run, so the caller must
 * clean up before it throws.
 */
export const endsJob = (cause: unknown, { signal }: { readonly signal: AbortSignal }): boolean =>
  !signal.aborted && isPgquorumError(cause) && !cause.entry.retry;
