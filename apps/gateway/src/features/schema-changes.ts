/** Serves the operations that turn the replication of schema changes on and off. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Nodes } from '#core/cluster/nodes/index.pg.ts';
import { readSchemaChanges, refused, replicateSchema, stopSchemaChanges } from '#core/schema/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { settingsToken } from '../core.module.ts';
import type { Call } from '../serving/caller.ts';
import { Serves } from '../serving/decorators.ts';

@Controller()
export class SchemaChangesController {
  constructor(
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(settingsToken) private readonly settings: Settings,
  ) {}

  #addresses() {
    return this.nodes.all.map(({ address }) => address);
  }

  @Serves(api.getSchemaChanges)
  read(): Promise<Result<'getSchemaChanges'>> {
    return readSchemaChanges(this.#addresses());
  }

  @Serves(api.replicateSchemaChanges)
  replicate(
    wanted: Input<'replicateSchemaChanges'>,
    { principal }: Call,
  ): Promise<Result<'replicateSchemaChanges'>> {
    if (this.settings.kafkaPartitions > 1)
      throw refused(
        'schema changes need topics with one partition, and PGQUORUM_KAFKA_PARTITIONS asks for more',
      );
    return replicateSchema(this.#addresses(), { ...wanted, by: principal });
  }

  @Serves(api.stopSchemaChanges)
  stop(_: unknown, { principal }: Call): Promise<Result<'stopSchemaChanges'>> {
    return stopSchemaChanges(this.#addresses(), principal);
  }
}

@Module({ controllers: [SchemaChangesController] })
export class SchemaChangesModule {}
