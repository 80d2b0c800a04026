import { Module } from '@nestjs/common';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { Exporter } from '#core/data/exports/exporter.pg.ts';
import { ReplicaRouter } from '#core/data/routing/replica-router.pg.ts';
import { Writer } from '#core/data/writes/writer.pg.ts';
import { loggerToken, provide, settingsToken } from '../../core.module.ts';
import { GatewayMetrics } from '../../metrics.ts';
import { ExportOperations } from './exports.ts';
import { LinesGrpcController } from './grpc.controller.ts';
import { LinesHttpController } from './http.controller.ts';
import { ImportOperations } from './imports.ts';
@Module({
  controllers: [LinesHttpController, LinesGrpcController],
  providers: [
    provide(
      ImportOperations,
      [settingsToken, CollectionDirectory, Writer, Nodes, GatewayMetrics, loggerToken],
      (settings, directory, writer, nodes, metrics, logger) =>
        new ImportOperations({ settings, directory, writer, nodes, metrics, logger }),
    ),
    provide(
      ExportOperations,
      [CollectionDirectory, ReplicaRouter],
      (directory, router) => new ExportOperations({ directory, exporter: new Exporter(router) }),
    ),
  ],
})
export class LinesModule {}
