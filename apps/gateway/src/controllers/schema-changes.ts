/** Serves the operations that turn the replication of schema changes on and off. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { readSchemaChanges, replicateSchema, stopSchemaChanges } from '#core/ddl/index.pg.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class SchemaChangesController {
  constructor(@Inject(Nodes) private readonly nodes: Nodes) {}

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
    return replicateSchema(this.#addresses(), { ...wanted, by: principal });
  }

  @Serves(api.stopSchemaChanges)
  stop(_: unknown, { principal }: Call): Promise<Result<'stopSchemaChanges'>> {
    return stopSchemaChanges(this.#addresses(), principal);
  }
}

@Module({ controllers: [SchemaChangesController] })
export class SchemaChangesModule {}
