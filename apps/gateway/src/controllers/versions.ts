/** Serves the operations with which an operator monitors and finishes an upgrade, or moves to Kafka. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { raiseVersion, readVersions } from '#core/health/index.pg.ts';
import { decideMoveToKafka } from '#core/membership/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
class VersionsController {
  constructor(
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(SETTINGS) private readonly settings: Settings,
  ) {}

  @Serves(api.getVersions)
  read(): Promise<Result<'getVersions'>> {
    return readVersions(this.nodes);
  }

  @Serves(api.raiseVersion)
  raise(_: Input<'raiseVersion'>, { principal }: Call): Promise<Result<'raiseVersion'>> {
    return raiseVersion(this.nodes, principal);
  }

  @Serves(api.moveToKafka)
  async moveToKafka(_: Input<'moveToKafka'>, { principal }: Call): Promise<void> {
    // A gateway can start with brokers only if its cluster uses Kafka, or has decided to.
    if (this.settings.kafkaBrokers === undefined) await decideMoveToKafka(this.nodes.all, principal);
  }
}

@Module({ controllers: [VersionsController] })
export class VersionsModule {}
