import { Module } from '@nestjs/common';
import { ReadRates } from '#core/shards/plan/load.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { JobBoard } from '#core/data/jobs/board.pg.ts';
import { LevelReader } from '#core/data/reads/level-reader.ts';
import { Reader } from '#core/data/reads/reader.ts';
import { ReplicaRouter } from '#core/data/routing/replica-router.pg.ts';
import { ChangeCalls } from '#core/data/rows/change-call.pg.ts';
import { RowChanger } from '#core/data/rows/changer.pg.ts';
import { RowScanner } from '#core/data/rows/scanner.pg.ts';
import { Searcher } from '#core/data/search/searcher.pg.ts';
import { QuorumReplicator } from '#core/data/writes/quorum-replicator.ts';
import { Writer } from '#core/data/writes/writer.ts';
import { provide, settingsToken } from '../../core.module.ts';
import { GatewayMetrics } from '../../metrics.ts';
import { VectorsGrpcController } from './grpc.controller.ts';
import { VectorsHttpController } from './http.controller.ts';
import { RowsController } from './rows.ts';
import { VectorOperations } from './vectors.ts';
import { Embedders } from '#core/data/embedding/embedders.ts';
@Module({
  controllers: [VectorsHttpController, VectorsGrpcController, RowsController],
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
      Searcher,
      [Nodes, Reader, CollectionDirectory, GatewayMetrics],
      (nodes, reader, directory, metrics) =>
        new Searcher({ nodes, reader, directory, onSecondRead: (read) => metrics.countSecondRead(read) }),
    ),
    provide(
      VectorOperations,
      [
        settingsToken,
        CollectionDirectory,
        Writer,
        ChangeCalls,
        Reader,
        Searcher,
        GatewayMetrics,
        ReadRates,
        Embedders,
      ],
      (settings, directory, writer, changes, reader, searcher, metrics, reads, embedders) =>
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
        }),
    ),
  ],
})
export class VectorsModule {}
