/** Serves the operations that attach and detach one table. */
import { Controller, Inject } from '@nestjs/common';
import { parseAttach, parseDetach } from '#core/ddl/index.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { checkCollectionName } from '#core/platform/requests/fields.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { api, type Input, type Result } from '../contract.ts';
import { attachJob } from '../table/attach-progress.ts';
import { attachCollection, previewAttach } from '../table/attach.pg.ts';
import { detachCollection } from '../table/detach.pg.ts';

@Controller()
export class TablesController {
  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(JobBoard) private readonly jobs: JobBoard,
  ) {}

  @Serves(api.attachTable)
  async attach(
    { name, ...body }: Input<'attachTable'>,
    { principal: by }: Call,
  ): Promise<Result<'attachTable'>> {
    checkCollectionName(name);
    const request = parseAttach(body, {
      shards: this.settings.numShards,
      strategy: this.settings.conflictResolution,
    });
    const { pgBin } = this.settings;
    if (request.dryRun)
      return this.directory.changing(name, (place) => previewAttach({ ...place, request, pgBin }));
    const { created, warnings } = await this.directory.changing(name, (place) =>
      attachCollection({ ...place, request, pgBin, by }),
    );
    return { job: await this.jobs.startOnce(attachJob.request({ collection: name })), created, warnings };
  }

  @Serves(api.detachTable)
  async detach(
    { name, ...request }: Input<'detachTable'>,
    { principal }: Call,
  ): Promise<Result<'detachTable'>> {
    const detach = { ...parseDetach(request), by: principal };
    await this.directory.changing(name, (place) => detachCollection({ ...place, ...detach }));
  }
}
