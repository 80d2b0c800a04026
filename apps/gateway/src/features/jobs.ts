/** Serves the operations on jobs. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { JobBoard } from '#core/data/jobs/board.pg.ts';
import { jobQuery } from '#core/jobs/job.ts';
import { Serves } from '../serving/decorators.ts';

@Controller()
export class JobsController {
  constructor(@Inject(JobBoard) private readonly board: JobBoard) {}

  @Serves(api.listJobs)
  list(query: Input<'listJobs'>): Promise<Result<'listJobs'>> {
    return this.board.list(jobQuery(query));
  }

  @Serves(api.getJob)
  get({ id }: Input<'getJob'>): Promise<Result<'getJob'>> {
    return this.board.get(id);
  }

  @Serves(api.cancelJob)
  async cancel({ id }: Input<'cancelJob'>): Promise<Result<'cancelJob'>> {
    return { job: await this.board.cancel(id) };
  }
}

@Module({ controllers: [JobsController] })
export class JobsModule {}
