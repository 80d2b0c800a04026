import { Module } from '@nestjs/common';
import { ReadRates } from '#core/rebalancing/index.ts';
import { ChangeCalls, RowChanger, RowScanner } from '#core/rows/index.pg.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { LevelReader, QuorumReplicator, Reader, WriteExecutor } from '#core/quorum/index.ts';
import { provide, SETTINGS, TEXT_EMBEDDER } from '#host/gateway/core.module.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { VectorsGrpcController } from './grpc.controller.ts';
import { VectorsHttpController } from './http.controller.ts';
import { RowsController } from './rows.ts';
import { VectorOperations } from './vectors.ts';

@Module({
  controllers: [VectorsHttpController, VectorsGrpcController, RowsController],
  providers: [
    provide(
      ChangeCalls,
      [ReplicaRouter, QuorumReplicator, JobBoard, RowScanner, WriteExecutor, LevelReader],
      (router, replicator, jobs, scanner, executor, levels) =>
        new ChangeCalls({ router, replicator, jobs, changer: new RowChanger({ scanner, executor, levels }) }),
    ),
    provide(
      VectorOperations,
      [
        SETTINGS,
        CollectionDirectory,
        WriteExecutor,
        ChangeCalls,
        Reader,
        GatewayMetrics,
        ReadRates,
        TEXT_EMBEDDER,
      ],
      (settings, directory, executor, changes, reader, metrics, reads, embedders) =>
        new VectorOperations({ settings, directory, executor, changes, reader, metrics, reads, embedders }),
    ),
  ],
})
export class VectorsModule {}
