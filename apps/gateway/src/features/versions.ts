/** Serves the operations with which an operator monitors and finishes an upgrade. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Nodes } from '#core/cluster/nodes/index.pg.ts';
import { raiseVersion, readVersions } from '#core/health/index.pg.ts';
import type { Call } from '../serving/caller.ts';
import { Serves } from '../serving/decorators.ts';

@Controller()
class VersionsController {
  constructor(@Inject(Nodes) private readonly nodes: Nodes) {}

  @Serves(api.getVersions)
  read(): Promise<Result<'getVersions'>> {
    return readVersions(this.nodes);
  }

  @Serves(api.raiseVersion)
  raise(_: Input<'raiseVersion'>, { principal }: Call): Promise<Result<'raiseVersion'>> {
    return raiseVersion(this.nodes, principal);
  }
}

@Module({ controllers: [VersionsController] })
export class VersionsModule {}
