import { Module } from '@nestjs/common';
import { ReadRates } from '#core/shards/plan/load.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { LevelReader } from '#core/data/reads/level-reader.pg.ts';
import { Reader } from '#core/data/reads/reader.pg.ts';
import { ReplicaRouter } from '#core/data/routing/replica-router.pg.ts';
import { Searcher } from '#core/data/search/searcher.pg.ts';
import { Patcher } from '#core/data/writes/patcher.pg.ts';
import { QuorumReplicator } from '#core/data/writes/quorum-replicator.pg.ts';
import { ReplicaStates } from '#core/data/writes/replica-states.pg.ts';
import { SharedWrites } from '#core/data/writes/shared-writes.pg.ts';
import { Writer } from '#core/data/writes/writer.pg.ts';
import { provide, settingsToken } from '../../core.module.ts';
import { GatewayMetrics } from '../../metrics.ts';
import { VectorsGrpcController } from './grpc.controller.ts';
import { VectorsHttpController } from './http.controller.ts';
import { VectorOperations } from './vectors.ts';
@Module({
  controllers: [VectorsHttpController, VectorsGrpcController],
  providers: [
    provide(
      Patcher,
      [ReplicaRouter, QuorumReplicator, SharedWrites],
      (router, replicator, shared) => new Patcher({ router, replicator, shared }),
    ),
    provide(
      Reader,
      [ReplicaRouter, QuorumReplicator, ReplicaStates, GatewayMetrics],
      (router, replicator, states, metrics) =>
        new Reader({
          router,
          levels: new LevelReader({ router, replicator, states }),
          onSecondRead: (read) => metrics.countSecondRead(read),
        }),
    ),
    provide(
      Searcher,
      [Nodes, Reader, CollectionDirectory, GatewayMetrics],
      (nodes, reader, directory, metrics) =>
        new Searcher({ nodes, reader, directory, onSecondRead: (read) => metrics.countSecondRead(read) }),
    ),
    provide(
      VectorOperations,
      [settingsToken, CollectionDirectory, Writer, Patcher, Reader, Searcher, GatewayMetrics, ReadRates],
      (settings, directory, writer, patcher, reader, searcher, metrics, reads) =>
        new VectorOperations({ settings, directory, writer, patcher, reader, searcher, metrics, reads }),
    ),
  ],
})
export class VectorsModule {}
