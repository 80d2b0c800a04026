import { Module } from '@nestjs/common';
import { ReadRates } from '#core/rebalancing/index.ts';
import { ChangeCalls, RowChanger, RowScanner } from '#core/rows/index.pg.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { Documents } from '#features/embedding/documents/documents.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { Searcher } from '#features/search/queries/searcher.pg.ts';
import { SearchMemory } from '#features/search/codes/memory.pg.ts';
import { Embedders } from '#features/embedding/embedders/embedders.ts';
import { LevelReader, QuorumReplicator, Reader, Writer } from '#core/quorum/index.ts';
import { Rerankers } from '#features/search/reranking/rerankers.ts';
import { provide, SETTINGS } from '#host/gateway/core.module.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { DocumentsController } from '#features/embedding/gateway/documents.ts';
import { VectorsGrpcController } from './grpc.controller.ts';
import { VectorsHttpController } from './http.controller.ts';
import { RowsController } from './rows.ts';
import { VectorOperations } from './vectors.ts';
@Module({
  controllers: [VectorsHttpController, VectorsGrpcController, RowsController, DocumentsController],
  providers: [
    provide(
      LevelReader,
      [ReplicaRouter, QuorumReplicator],
      (router, replicator) => new LevelReader({ router, replicator }),
    ),
    provide(
      Reader,
      [ReplicaRouter, LevelReader, GatewayMetrics],
      (router, levels, metrics) =>
        new Reader({ router, levels, onSecondRead: (read) => metrics.countSecondRead(read) }),
    ),
    provide(RowScanner, [ReplicaRouter], (router) => new RowScanner(router)),
    provide(
      ChangeCalls,
      [ReplicaRouter, QuorumReplicator, JobBoard, RowScanner, Writer, LevelReader],
      (router, replicator, jobs, scanner, writer, levels) =>
        new ChangeCalls({ router, replicator, jobs, changer: new RowChanger({ scanner, writer, levels }) }),
    ),
    provide(
      Documents,
      [ReplicaRouter, QuorumReplicator, RowScanner, Reader, Writer, Embedders],
      (router, replicator, scanner, reader, writer, embedders) =>
        new Documents({ router, replicator, scanner, reader, writer, embedders }),
    ),
    provide(
      Searcher,
      [ReplicaRouter, Reader, SearchMemory, GatewayMetrics],
      (router, reader, memory, metrics) =>
        new Searcher({ router, reader, memory, onSecondRead: (read) => metrics.countSecondRead(read) }),
    ),
    provide(
      VectorOperations,
      [
        SETTINGS,
        CollectionDirectory,
        Writer,
        ChangeCalls,
        Reader,
        Searcher,
        GatewayMetrics,
        ReadRates,
        Embedders,
        Rerankers,
      ],
      (settings, directory, writer, changes, reader, searcher, metrics, reads, embedders, rerankers) =>
        new VectorOperations({
          settings,
          directory,
          writer,
          changes,
          reader,
          searcher,
          metrics,
          reads,
          embedders,
          rerankers,
        }),
    ),
  ],
})
export class VectorsModule {}
