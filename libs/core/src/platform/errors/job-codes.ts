/** Error codes for jobs, and for statements that run on all nodes. A part of the registry in codes.ts. */
import { entry, type CodeEntry } from './code-entry.ts';

export const jobCodes = {
  // statements on all nodes
  ddl_refused: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The statement cannot be run on all nodes',
    'The detail says why. docs/operating/tables.md lists the statements that can be run on all nodes. Run other ' +
      'schema changes on each node yourself. Run a statement that writes rows on one node only, because its rows are ' +
      'replicated (docs/guides/migrations.md).',
  ),
  ddl_failed: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The statement failed on a node',
    'The detail names the node that failed, and the nodes on which the statement has succeeded. A failed alter ' +
      'table is undone on all nodes. Remove the cause and send the statement again.',
  ),
  // jobs
  job_not_found: entry(
    404,
    'NOT_FOUND',
    false,
    'There is no such job',
    'List the jobs with GET /v1/jobs. A job is deleted a week after it has ended.',
  ),
  job_finished: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The job has ended',
    'There is nothing left to cancel.',
  ),
  job_cancelled: entry(
    409,
    'ABORTED',
    false,
    'The job was cancelled',
    'Somebody sent DELETE /v1/jobs/{id}. Start the work again if you still want it.',
  ),
  job_irrevocable: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The job can no longer be cancelled',
    'The job has begun a step that cannot be undone. It continues until it is done.',
  ),
  job_abandoned: entry(
    500,
    'INTERNAL',
    false,
    'The job failed because its replicators stopped repeatedly while they ran it',
    'The logs of the replicators say why they stopped. Remove the cause, then start the work again.',
  ),
} as const satisfies Record<string, CodeEntry>;
