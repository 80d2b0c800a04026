/** The operations of the gateway without its servers, for a program that runs them in its own process. */
import 'reflect-metadata';
import { NestFactory } from '@nestjs/core';
import type { Type } from '@nestjs/common';
import { api, OperationCatalog, type Input } from '#api/catalog.ts';
import { parseInput } from '#api/input.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import { Aliases } from '#core/ddl/index.pg.ts';
import { ReplicaStates } from '#core/quorum/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { AppModule } from './app.module.ts';
import { CollectionsController } from './controllers/collections.ts';
import { ControlController } from './controllers/control.ts';
import { JobsController } from './controllers/jobs.ts';
import { ReplicationController } from './controllers/replication.ts';
import { ShardsController } from './controllers/shards.ts';
import { StatusViews } from './controllers/status.ts';
import { EventOperations } from './controllers/events/events.ts';
import { VectorOperations } from './controllers/vectors/vectors.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { features } from '#features/index.ts';
import { loadParts } from '#host/feature.ts';
import { openNodes } from './open-nodes.ts';

export interface Operations {
  readonly aliases: Aliases;
  readonly vectors: VectorOperations;
  readonly events: EventOperations;
  readonly status: StatusViews;
  readonly collections: CollectionsController;
  readonly control: ControlController;
  readonly shards: ShardsController;
  readonly jobs: JobsController;
  readonly replication: ReplicationController;
  /** Checks the fields of a request, as it is done for HTTP and gRPC. */
  readonly input: <Id extends keyof typeof api>(id: Id, fields: object) => Input<Id>;
  /** Returns what the module of a feature provides. */
  readonly get: <T>(part: Type<T>) => T;
  close(): Promise<void>;
}

export async function openOperations(settings: Settings, logger: Logger): Promise<Operations> {
  const opened = await openNodes(settings, logger);
  const { nodes, reads } = opened;
  try {
    const metrics = new GatewayMetrics(settings.cluster);
    const operations = new OperationCatalog(await loadParts(features, 'contract'));
    const app = await NestFactory.createApplicationContext(
      await AppModule.with(
        { settings, nodes, reads, aliases: new Aliases(nodes), metrics, logger, operations },
        features,
      ),
      { logger: false, abortOnError: false },
    );
    return {
      aliases: app.get(Aliases),
      vectors: app.get(VectorOperations),
      events: app.get(EventOperations),
      status: app.get(StatusViews),
      collections: app.get(CollectionsController),
      control: app.get(ControlController),
      shards: app.get(ShardsController),
      jobs: app.get(JobsController),
      replication: app.get(ReplicationController),
      get: (part) => app.get(part),
      input: (id, fields) => parseInput(api[id], fields),
      close: async () => {
        await app.close();
        await Promise.all([app.get(ReplicaStates).close(), app.get(RenewedLeases).close()]);
        await opened.close();
      },
    };
  } catch (cause) {
    await opened.close();
    throw cause;
  }
}
