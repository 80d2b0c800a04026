import { Module } from '@nestjs/common';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { Exporter } from '../exports/exporter.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { WriteExecutor } from '#core/quorum/index.ts';
import { provide, SETTINGS, TEXT_EMBEDDER } from '#host/gateway/core.module.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { ExportOperations } from './exports.ts';
import { LinesGrpcController } from './grpc.controller.ts';
import { LinesHttpController } from './http.controller.ts';
import { ImportOperations } from './imports.ts';

@Module({
  controllers: [LinesHttpController, LinesGrpcController],
  providers: [
    provide(
      ImportOperations,
      [SETTINGS, CollectionDirectory, WriteExecutor, ReplicaRouter, GatewayMetrics, TEXT_EMBEDDER],
      (settings, directory, executor, router, metrics, embedders) =>
        new ImportOperations({ settings, directory, executor, router, metrics, embedders }),
    ),
    provide(
      ExportOperations,
      [CollectionDirectory, ReplicaRouter],
      (directory, router) => new ExportOperations({ directory, exporter: new Exporter(router) }),
    ),
  ],
})
export class FeatureModule {}
