/** Serves the operations that attach whole schemas. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '../contract.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { declareLocal } from '#core/ddl/index.pg.ts';
import { previewSchemas } from '../schema/plan.pg.ts';
import { attachSchemaJob, type CollectionDefaults } from '../schema/request.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { TablesController } from './tables.ts';

@Controller()
export class AttachSchemasController {
  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(Nodes) private readonly nodes: Nodes,
  ) {}

  get #defaults(): CollectionDefaults {
    return {
      shards: this.settings.numShards,
      strategy: this.settings.conflictResolution,
    };
  }

  @Serves(api.planSchemas)
  plan(request: Input<'planSchemas'>, { signal }: Call): Promise<Result<'planSchemas'>> {
    const nodes = this.nodes.all.map(({ address }) => address);
    return previewSchemas({ nodes, request, defaults: this.#defaults, pgBin: this.settings.pgBin, signal });
  }

  @Serves(api.attachSchemas)
  async attach(request: Input<'attachSchemas'>, { principal: by }: Call): Promise<Result<'attachSchemas'>> {
    const asked = attachSchemaJob.request({ ...request, defaults: this.#defaults, by });
    return { job: await this.jobs.startOnce(asked) };
  }

  @Serves(api.declareLocal)
  declare(request: Input<'declareLocal'>, { principal: by }: Call): Promise<Result<'declareLocal'>> {
    return declareLocal(
      this.nodes.all.map(({ address }) => address),
      { ...request, by },
    );
  }
}

@Module({ controllers: [TablesController, AttachSchemasController] })
export class FeatureModule {}
