/** The operations on jobs. */
import type { JobBoard, JobList } from '#core/data/jobs/board.pg.ts';
import { parseJobQuery, type JobView } from '#core/jobs/job.ts';
import type { JobRequest } from '#core/jobs/job-store.pg.ts';

export class JobOperations {
  readonly #board: JobBoard;

  constructor(board: JobBoard) {
    this.#board = board;
  }

  /**
   * Starts a job for a request that takes long. HTTP answers it with `accepted`. With `without`, the job does not start
   * on that node.
   */
  start(request: JobRequest, without?: string): Promise<JobView> {
    return this.#board.start(request, without);
  }

  /** Starts a job that checks all nodes of the cluster. */
  preflight(): Promise<JobView> {
    return this.start({ kind: 'preflight', arguments: {}, unit: 'nodes' });
  }

  list(query: Readonly<Record<string, unknown>>): Promise<JobList> {
    return this.#board.list(parseJobQuery(query));
  }

  get(id: string): Promise<JobView> {
    return this.#board.get(id);
  }

  cancel(id: string): Promise<JobView> {
    return this.#board.cancel(id);
  }
}
