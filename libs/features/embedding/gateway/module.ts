import { Global, Module } from '@nestjs/common';
import { endpointsOf } from '#core/platform/secrets/secrets.ts';
import { OFFERED_EMBEDDER, provide, SETTINGS } from '#host/gateway/core.module.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import { RowScanner } from '#core/rows/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { QuorumReplicator, Reader, WriteExecutor } from '#core/quorum/index.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { DocumentsController } from './documents.ts';
import { EmbeddersController } from './embedders.ts';
import { Documents } from '../documents/documents.pg.ts';
import { Embedders } from '../embedders/embedders.ts';

@Global()
@Module({
  controllers: [EmbeddersController, DocumentsController],
  providers: [
    provide(
      Embedders,
      [SETTINGS, GatewayMetrics],
      (settings, { registry }) =>
        new Embedders(
          endpointsOf(settings, (of) => of.embedders),
          registry,
        ),
    ),
    { provide: OFFERED_EMBEDDER, useExisting: Embedders },
    provide(
      Documents,
      [ReplicaRouter, RenewedLeases, RowScanner, Reader, WriteExecutor, QuorumReplicator, Embedders],
      (router, { own: leases }, scanner, reader, executor, replicator, embedders) =>
        new Documents({ router, leases, scanner, reader, executor, replicator, embedders }),
    ),
  ],
  exports: [OFFERED_EMBEDDER],
})
export class FeatureModule {}
