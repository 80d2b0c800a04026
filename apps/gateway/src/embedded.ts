/** The operations of the gateway without its servers, for a program that runs them in its own process. */
import 'reflect-metadata';
import { NestFactory } from '@nestjs/core';
import { api, type Input } from '#api/catalog.ts';
import { parseInput } from '#api/input.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import { Coordinator } from '#features/transactions/coordinator/coordinator.ts';
import { Aliases } from '#core/ddl/index.pg.ts';
import { Relay } from '#features/transactions/coordinator/relay.ts';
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
import { openNodes } from './open-nodes.ts';

export interface Operations {
  readonly aliases: Aliases;
  readonly vectors: VectorOperations;
  readonly transactions: Coordinator;
  readonly events: EventOperations;
  readonly status: StatusViews;
  readonly collections: CollectionsController;
  readonly control: ControlController;
  readonly shards: ShardsController;
  readonly jobs: JobsController;
  readonly replication: ReplicationController;
  /** Checks the fields of a request, as it is done for HTTP and gRPC. */
  readonly input: <Id extends keyof typeof api>(id: Id, fields: object) => Input<Id>;
  close(): Promise<void>;
}

export async function openOperations(settings: Settings, logger: Logger): Promise<Operations> {
  const opened = await openNodes(settings, logger);
  const { nodes } = opened;
  try {
    const metrics = new GatewayMetrics(settings.cluster);
    const app = await NestFactory.createApplicationContext(
      AppModule.with({ settings, nodes, aliases: new Aliases(nodes), metrics, logger }),
      { logger: false, abortOnError: false },
    );
    return {
      aliases: app.get(Aliases),
      vectors: app.get(VectorOperations),
      transactions: app.get(Coordinator),
      events: app.get(EventOperations),
      status: app.get(StatusViews),
      collections: app.get(CollectionsController),
      control: app.get(ControlController),
      shards: app.get(ShardsController),
      jobs: app.get(JobsController),
      replication: app.get(ReplicationController),
      input: (id, fields) => parseInput(api[id], fields),
      close: async () => {
        await app.close();
        await app.get(Relay).close();
        await Promise.all([app.get(ReplicaStates).close(), app.get(RenewedLeases).close()]);
        await opened.close();
      },
    };
  } catch (cause) {
    await opened.close();
    throw cause;
  }
}
