/** Serves the operations. A controller can inject all that libs/host/gateway/core.module.ts provides. */
import { Controller, Inject, Module } from '@nestjs/common';
import { JobBoard } from '#core/health/index.pg.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { api, type Result } from '../contract.ts';
import { countJob } from '../count.pg.ts';

@Controller()
class LargeObjectsController {
  constructor(@Inject(JobBoard) private readonly jobs: JobBoard) {}

  @Serves(api.countLargeObjects)
  async count(): Promise<Result<'countLargeObjects'>> {
    return { job: await this.jobs.start(countJob.request({})) };
  }
}

@Module({ controllers: [LargeObjectsController] })
export class FeatureModule {}
