/** Serves the operations on jobs. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { jobQuery } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class JobsController {
  constructor(@Inject(JobBoard) private readonly board: JobBoard) {}

  @Serves(api.listJobs)
  list(query: Input<'listJobs'>): Promise<Result<'listJobs'>> {
    return this.board.list(jobQuery(query));
  }

  @Serves(api.getJob)
  async get({ id }: Input<'getJob'>, { tenant }: Call): Promise<Result<'getJob'>> {
    const job = await this.board.get(id);
    if (tenant === null || (isObject(job.arguments) && job.arguments['tenant'] === tenant)) return job;
    throw new PgquorumError('job_not_found', `job ${job.id}`);
  }

  @Serves(api.cancelJob)
  async cancel({ id }: Input<'cancelJob'>): Promise<Result<'cancelJob'>> {
    return { job: await this.board.cancel(id) };
  }
}

@Module({ controllers: [JobsController] })
export class JobsModule {}
