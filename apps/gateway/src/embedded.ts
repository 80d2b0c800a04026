/** The operations of the gateway without its servers, for a program that runs them in its own process. */
import 'reflect-metadata';
import { NestFactory } from '@nestjs/core';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { RenewedLeases } from '#core/cluster/leases/renewals.ts';
import { ReplicaStates } from '#core/data/writes/replica-states.pg.ts';
import { AppModule } from './app.module.ts';
import { GatewayMetrics } from './metrics.ts';
import { openNodes } from './open-nodes.ts';
import { ClusterOperations } from './operations/cluster.ts';
import { CollectionOperations } from './operations/collections.ts';
import { ControlOperations } from './operations/control.ts';
import { EventOperations } from './operations/events.ts';
import { JobOperations } from './operations/jobs.ts';
import { RebalanceOperations } from './operations/rebalance.ts';
import { ReplicaOperations } from './operations/replicas.ts';
import { ShardOperations } from './operations/shards.ts';
import { VectorOperations } from './operations/vectors.ts';

export interface Operations {
  readonly vectors: VectorOperations;
  readonly collections: CollectionOperations;
  readonly cluster: ClusterOperations;
  readonly control: ControlOperations;
  readonly shards: ShardOperations;
  readonly rebalance: RebalanceOperations;
  readonly events: EventOperations;
  readonly jobs: JobOperations;
  readonly replicas: ReplicaOperations;
  close(): Promise<void>;
}

export async function openOperations(settings: Settings, logger: Logger): Promise<Operations> {
  const opened = await openNodes(settings, logger);
  const { nodes } = opened;
  try {
    const metrics = new GatewayMetrics(settings.cluster);
    const app = await NestFactory.createApplicationContext(
      AppModule.with({ settings, nodes, metrics, logger }),
      { logger: false, abortOnError: false },
    );
    return {
      vectors: app.get(VectorOperations),
      collections: app.get(CollectionOperations),
      cluster: app.get(ClusterOperations),
      control: app.get(ControlOperations),
      shards: app.get(ShardOperations),
      rebalance: app.get(RebalanceOperations),
      events: app.get(EventOperations),
      jobs: app.get(JobOperations),
      replicas: app.get(ReplicaOperations),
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
