/**
 * Lists, starts and cancels the jobs of all nodes, for a gateway. A job is a row on one node, its home. While that node
 * is down, nothing is known about the job.
 */
import { isDeepStrictEqual } from 'node:util';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { deadlineIn } from '../../postgres/deadline.ts';
import { askEach, onFirst, type Node, type Nodes } from '../../nodes/index.pg.ts';
import {
  checkJobId,
  jobView,
  mergePages,
  type Job,
  type JobQuery,
  type JobRequest,
  type JobView,
} from '../../jobs/job.ts';
import { cancelJob, listJobs, readJob, startJob } from '../../jobs/job-store.pg.ts';

const startWithinMs = 10_000;
const answerWithinMs = 3000;
/** A page size that is large enough to list all unfinished jobs of one kind. */
const unfinishedMax = 1000;

export interface JobList {
  readonly items: JobView[];
  readonly nextCursor?: string;
  /** Nodes that did not answer. Their jobs are missing in the list. */
  readonly unreachable?: string[];
}

/**
 * Returns a handler that treats a missing table as "no jobs". When a node is removed, its tables are dropped a moment
 * before this process learns of the removal.
 */
const ifRemoved =
  <T>(none: T) =>
  (cause: unknown): T => {
    if (!hasCondition(cause, 'undefined_table')) throw cause;
    return none;
  };

export class JobBoard {
  readonly #nodes: Nodes;
  readonly #failureTimeoutMs: number;

  constructor(nodes: Nodes, options: { readonly failureTimeoutMs: number }) {
    this.#nodes = nodes;
    this.#failureTimeoutMs = options.failureTimeoutMs;
  }

  /** Starts the job on a node that can be reached, and is not named in `without`. */
  async start(request: JobRequest, ...without: string[]): Promise<JobView> {
    const homes = (await this.homes()).filter((node) => !without.includes(node.name));
    return onFirst(homes, deadlineIn(startWithinMs), async (client, node) =>
      jobView(await startJob(client, request), node.name),
    );
  }

  /**
   * Like `start`, but a request that is repeated while its job runs gets that job. Concurrent requests may still start
   * two jobs, so a duplicate job must be harmless.
   */
  async startOnce(request: JobRequest): Promise<JobView> {
    const stored: unknown = JSON.parse(JSON.stringify(request.arguments));
    for (const state of ['running', 'waiting'] as const) {
      const { items } = await this.list({ state, kind: request.kind, limit: unfinishedMax, after: null });
      const job = items.find((candidate) => isDeepStrictEqual(candidate.arguments, stored));
      if (job !== undefined) return job;
    }
    return this.start(request);
  }

  /** The nodes on which a new job could be stored. Nodes whose replicator is alive come first, and learners last. */
  async homes(): Promise<Node[]> {
    const served = await this.#served();
    const rank = (node: Node): number =>
      node.isUp ? Number(!served.has(node)) + 2 * Number(node.isLearner) : 4;
    return this.#nodes.anyOrder().toSorted((a, b) => rank(a) - rank(b));
  }

  /** Nodes with a fresh heartbeat. The replicator of a node writes the heartbeat, and also runs the node's jobs. */
  async #served(): Promise<ReadonlySet<Node>> {
    const asked = await askEach(this.#nodes.live, answerWithinMs, async (client) => {
      const { rows } = await client.query<{ fresh: boolean }>(
        `select clock_timestamp() - h.at < $1 * interval '1 millisecond' as fresh from pgquorum.heartbeat h
          join pgquorum.node n on n.number = h.number`,
        [this.#failureTimeoutMs],
      );
      return rows[0]?.fresh === true;
    });
    return new Set(asked.flatMap((reply) => ('answer' in reply && reply.answer ? [reply.node] : [])));
  }

  async list(query: JobQuery): Promise<JobList> {
    const asked = await askEach(this.#nodes.all, answerWithinMs, (client) =>
      listJobs(client, query).catch(ifRemoved([])),
    );
    const pages = asked.flatMap((reply) =>
      'answer' in reply ? [reply.answer.map((job) => jobView(job, reply.node.name))] : [],
    );
    if (pages.length === 0)
      throw new PgquorumError('replicas_unavailable', 'no node could be asked for its jobs');
    const unreachable = asked.flatMap((reply) => ('failure' in reply ? [reply.node.name] : []));
    return { ...mergePages(pages, query.limit), ...(unreachable.length > 0 ? { unreachable } : {}) };
  }

  get(id: string): Promise<JobView> {
    return this.#find(id, readJob);
  }

  /** Asks the job to stop, and returns its state without waiting. A running job ends within seconds. */
  cancel(id: string): Promise<JobView> {
    return this.#find(id, cancelJob);
  }

  async #find(
    rawId: string,
    act: (client: Parameters<typeof readJob>[0], id: string) => Promise<Job | null>,
  ): Promise<JobView> {
    const id = checkJobId(rawId);
    const asked = await askEach(this.#nodes.all, answerWithinMs, (client) =>
      act(client, id).catch(ifRemoved(null)),
    );
    for (const reply of asked)
      if ('answer' in reply && reply.answer !== null) return jobView(reply.answer, reply.node.name);
    const lost = asked.filter((reply) => 'failure' in reply);
    if (lost.length > 0)
      throw new PgquorumError(
        'replicas_unavailable',
        `job ${id} may be stored on ${lost.map((reply) => reply.node.name).join(', ')}, which cannot be reached`,
        { cause: lost[0]!.failure },
      );
    throw new PgquorumError('job_not_found', `job ${id}`);
  }
}
