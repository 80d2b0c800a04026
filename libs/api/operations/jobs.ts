/** Jobs: work that continues after the request is answered. */
import { z } from 'zod';
import type { JobList } from '#core/health/index.pg.ts';
import { operations } from '../operation.ts';
import { accepted, answer, job, jobState, page, pageQuery, seesCluster, shows, uuid } from '../schemas.ts';

export const jobList = shows<JobList>()(
  page(job)
    .extend({
      unreachable: z
        .array(z.string())
        .optional()
        .describe('Nodes that could not be reached. The list does not contain their jobs.'),
    })
    .meta({ id: 'JobPage' }),
);

const byId = z.object({ id: uuid });

export const jobOperations = operations('jobs', {
  listJobs: {
    summary: 'Jobs, newest first.',
    guide: 'reference/jobs.md',
    http: 'GET /v1/jobs',
    rpc: 'Cluster/ListJobs',
    client: 'jobs.list',
    needs: seesCluster,
    query: z
      .strictObject({
        state: jobState.optional(),
        kind: z
          .string()
          .regex(/^[a-z][a-z0-9-]{0,47}$/, 'must match ^[a-z][a-z0-9-]{0,47}$')
          .optional(),
        ...pageQuery,
      })
      .meta({ id: 'JobQuery' }),
    answers: answer('A page.', jobList),
  },
  getJob: {
    summary: 'A job, with its progress and its result.',
    http: 'GET /v1/jobs/{id}',
    rpc: 'Cluster/GetJob',
    client: 'jobs.get',
    // A caller who may start jobs may also read their progress.
    needs: [...seesCluster, 'collections:admin', 'backups:admin', 'vectors:write', 'conflicts:write'],
    anywhere: true,
    tenants: true,
    params: byId,
    answers: answer('The job.', job),
  },
  cancelJob: {
    summary: 'Cancels a job.',
    http: 'DELETE /v1/jobs/{id}',
    rpc: 'Cluster/CancelJob',
    client: 'jobs.cancel',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'jobs.cancel', fields: ['id'] },
    params: byId,
    answers: accepted,
  },
});
