/**
 * Hand-written methods for conflicts, dead letters, replication, the cluster and jobs. They extend the generated
 * methods in calls.ts.
 */
import {
  ClusterCalls,
  ConflictsCalls,
  DeadLettersCalls,
  JobsCalls,
  ReplicationCalls,
  routes,
} from './calls.ts';
import { withEmbedding } from './embedding.ts';
import { localError, PgquorumError } from './error.ts';
import { pause, requestTo, type CallOptions, type Request, pauseMs, anyOf } from './transport.ts';
import type {
  Conflict,
  ConflictQuery,
  DeadLetter,
  DeadLetterQuery,
  Decision,
  DecisionPage,
  Job,
  MoveRequest,
  RebalanceMode,
  RebalanceModeRequest,
  RebalancePlan,
  RebalanceRequest,
  RemoveQuery,
  Resolution,
  ResolvedConflict,
  RestoredConflict,
  ShardWriter,
  Stable,
  StartedJob,
  Throttle,
  ThrottleRequest,
  Topology,
  TopologyQuery,
  WriteQuery,
  ClusterWriter,
  WriterMove,
  WriterPage,
  WriterTransfer,
} from './types.ts';
import { leaseHeader, type Fenceable } from './vectors.ts';

/** The fields of a query that select items, without those that select a page. */
type Filter<Query> = Omit<Query, 'limit' | 'cursor'>;

interface Page<T> {
  readonly items: readonly T[];
  readonly nextCursor?: string;
}

/** Returns all items of a list, page by page. */
export async function* pages<T>(
  list: (cursor: string | undefined) => Promise<Page<T>>,
): AsyncGenerator<T, void> {
  let cursor: string | undefined;
  do {
    const page = await list(cursor);
    yield* page.items;
    cursor = page.nextCursor;
  } while (cursor !== undefined);
}

export interface IfMatch extends CallOptions {
  readonly ifMatch?: string;
}

export type ConflictWriteOptions = IfMatch & Fenceable & Omit<WriteQuery, 'coordinator'>;

const decisionOptions = (
  request: Request,
  { ifMatch, lease, consistency, copies, zones, timeoutMs, onTimeout }: ConflictWriteOptions,
): Request => ({
  ...request,
  headers: { 'if-match': ifMatch, lease: leaseHeader(lease) },
  query: { consistency, copies, zones, timeoutMs, onTimeout },
});

export class Conflicts extends ConflictsCalls {
  all(filter: Filter<ConflictQuery> = {}, options?: CallOptions): AsyncGenerator<Conflict, void> {
    return pages((cursor) => this.list({ ...filter, cursor, limit: 1000 }, options));
  }

  /** Writes the losing row again, whatever the current row is. */
  restore(id: string, options: ConflictWriteOptions = {}): Promise<RestoredConflict> {
    const request = requestTo(routes.restoreConflict, { id });
    return this.transport.json(decisionOptions(request, options), options);
  }

  resolve(
    id: string,
    resolution: Resolution = {},
    options: ConflictWriteOptions = {},
  ): Promise<ResolvedConflict> {
    const request = requestTo(routes.resolveConflict, { id }, { body: withEmbedding(resolution) });
    return this.transport.json(decisionOptions(request, options), options);
  }
}

export class DeadLetters extends DeadLettersCalls {
  all(filter: Filter<DeadLetterQuery> = {}, options?: CallOptions): AsyncGenerator<DeadLetter, void> {
    return pages((cursor) => this.list({ ...filter, cursor, limit: 1000 }, options));
  }
}

export class Replication extends ReplicationCalls {
  removeReplica(
    node: string,
    { lost, despite, topics, ...options }: CallOptions & RemoveQuery = {},
  ): Promise<StartedJob> {
    return this.transport.json(
      requestTo(routes.removeReplica, { node }, { query: { lost, despite, topics } }),
      options,
    );
  }

  setThrottle(limits: ThrottleRequest, options: IfMatch = {}): Promise<Throttle> {
    const { ifMatch } = options;
    const sent = { body: limits, headers: { 'if-match': ifMatch }, repeatable: ifMatch === undefined };
    return this.transport.json(requestTo(routes.setThrottle, {}, sent), options);
  }
}

/** Options for a call in which the gateway waits up to `timeoutMs`. The default deadline is ten seconds longer. */
export const waiting = (timeoutMs = 25_000, options: CallOptions = {}): CallOptions => ({
  deadlineMs: timeoutMs + 10_000,
  ...options,
});

export class Cluster extends ClusterCalls {
  /**
   * With `since`, waits for a topology whose `index` is greater than `since`. After `timeoutMs`, resolves with the
   * current topology instead.
   */
  topology({ since, timeoutMs, ...options }: CallOptions & TopologyQuery = {}): Promise<Topology> {
    const request = requestTo(routes.getTopology, {}, { query: { since, timeoutMs } });
    return this.transport.json(request, since === undefined ? options : waiting(timeoutMs, options));
  }

  /** The last decisions, newest first. */
  async history({ limit, ...options }: CallOptions & { readonly limit?: number } = {}): Promise<
    readonly Decision[]
  > {
    const request = requestTo(routes.listDecisions, {}, { query: { limit } });
    return (await this.transport.json<DecisionPage>(request, options)).items;
  }

  /**
   * Resolves when there is a leader and no topology change is under way. If that takes too long, throws `timeout` with
   * the reasons.
   */
  waitForStable({
    timeoutMs,
    ...options
  }: CallOptions & { readonly timeoutMs?: number } = {}): Promise<Stable> {
    const request = requestTo(routes.waitForStable, {}, { query: { timeoutMs } });
    return this.transport.json(request, waiting(timeoutMs, options));
  }

  /** Resolves when the node is the open writer. */
  moveWriter(body: WriterMove, options?: CallOptions): Promise<ClusterWriter> {
    return this.transport.json(requestTo(routes.moveWriter, {}, { body }), waiting(body.timeoutMs, options));
  }

  /** Resolves when the node is the writer of the shards. After the error `timeout`, the transfer continues. */
  async transferWriters(
    collection: string,
    body: WriterTransfer,
    options?: CallOptions,
  ): Promise<readonly ShardWriter[]> {
    const request = requestTo(routes.transferWriters, { collection }, { body });
    return (await this.transport.json<WriterPage>(request, waiting(body.timeoutMs, options))).items;
  }

  moveShard(
    collection: string,
    shard: number,
    body: MoveRequest,
    options?: CallOptions,
  ): Promise<StartedJob> {
    const request = requestTo(routes.moveShard, { collection, shard: String(shard) }, { body });
    return this.transport.json(request, options);
  }

  rebalance(body: Omit<RebalanceRequest, 'dryRun'> = {}, options?: CallOptions): Promise<StartedJob> {
    return this.transport.json(requestTo(routes.rebalance, {}, { body }), options);
  }

  /** Returns what `rebalance` would do, and why. */
  planRebalance(
    request: Omit<RebalanceRequest, 'dryRun'> = {},
    options?: CallOptions,
  ): Promise<RebalancePlan> {
    const body = { ...request, dryRun: true };
    return this.transport.json(requestTo(routes.rebalance, {}, { body, repeatable: true }), options);
  }

  setRebalanceMode(mode: RebalanceModeRequest['mode'], options?: CallOptions): Promise<RebalanceMode> {
    return this.transport.json(requestTo(routes.setRebalanceMode, {}, { body: { mode } }), options);
  }
}

export interface WaitOptions extends CallOptions {
  readonly onProgress?: (job: Job) => void;
}

const pollMaxMs = 2000;
const waitMsDefault = 600_000;

export class Jobs extends JobsCalls {
  /**
   * Resolves when the job is done. Throws the job's error if it has failed, and `job_cancelled` if somebody has
   * cancelled it.
   */
  async wait(
    started: StartedJob | string,
    { onProgress, deadlineMs = waitMsDefault, ...options }: WaitOptions = {},
  ): Promise<Job> {
    const id = typeof started === 'string' ? started : started.job.id;
    const over = AbortSignal.timeout(deadlineMs);
    const signal = anyOf(over, options.signal);
    for (let polls = 0; ; polls++) {
      const job = await this.get(id, options);
      onProgress?.(job);
      if (job.state === 'done') return job;
      if (job.state === 'failed' || job.state === 'cancelled') throw endedJob(job);
      await pause(pauseMs(polls, pollMaxMs), signal);
      options.signal?.throwIfAborted();
      if (over.aborted) throw localError('deadline_exceeded', `job ${id} is ${job.state}`);
    }
  }
}

const endedJob = (job: Job): PgquorumError =>
  new PgquorumError({
    code: job.state === 'cancelled' ? 'job_cancelled' : (job.error?.code ?? 'internal'),
    status: 0,
    detail: job.error?.detail ?? `job ${job.id} is ${job.state}`,
    body: { job },
  });
