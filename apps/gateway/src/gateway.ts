/**
 * Opens the cluster, starts the HTTP and gRPC servers, and stops everything in order. Called by the process's entry and
 * by tests.
 */
import 'reflect-metadata';
import type { AddressInfo } from 'node:net';
import { NestFactory } from '@nestjs/core';
import type { NestFastifyApplication } from '@nestjs/platform-fastify';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import { RenewedLeases } from '#core/cluster/leases/renewals.ts';
import { ReplicaStates } from '#core/data/writes/replica-states.pg.ts';
import { AppModule } from './app.module.ts';
import { readCertificates, type Certificates } from './access/transport.ts';
import type { GrpcServer as GrpcServerClass } from './grpc/server.ts';
import type { GrpcStrategy as GrpcStrategyClass } from './grpc/strategy.ts';
import { makeServices, type Services } from './grpc/services.ts';
import type { Access } from './access/access.ts';
import { AuditLog } from './access/audit.ts';
import { checkBinding, Guard } from './access/guard.ts';
import { Limits } from './access/limits.ts';
import { TopologyGate } from './access/topology-gate.ts';
import { ProblemFilter } from './http/problem.filter.ts';
import { createHttpAdapter, type ServedRoute } from './http/server.ts';
import { GatewayMetrics } from './metrics.ts';
import { openNodes, type OpenNodes } from './open-nodes.ts';
import { ChangeOperations } from './operations/changes.ts';
import { ClusterOperations } from './operations/cluster.ts';
import { CollectionOperations } from './operations/collections.ts';
import { ConflictOperations } from './operations/conflicts.ts';
import { ControlOperations } from './operations/control.ts';
import { DeadLetterOperations } from './operations/dead-letters.ts';
import { EventOperations } from './operations/events.ts';
import { ExportOperations } from './operations/exports.ts';
import { ImportOperations } from './operations/imports.ts';
import { JobOperations } from './operations/jobs.ts';
import { LeaseOperations } from './operations/leases.ts';
import { ThrottleOperations } from './operations/throttle.ts';
import { VectorOperations } from './operations/vectors.ts';
import { ReplicaOperations } from './operations/replicas.ts';
import { RebalanceOperations } from './operations/rebalance.ts';
import { ShardOperations } from './operations/shards.ts';
import { VerifyOperations } from './operations/verify.ts';
import { WriterOperations } from './operations/writers.ts';

export interface Gateway {
  readonly host: string;
  readonly httpPort: number;
  readonly grpcPort: number;
  readonly routes: readonly ServedRoute[];
  /** Finishes running requests, then closes the connections to the nodes. */
  close(): Promise<void>;
}

export async function createGateway(settings: Settings, logger: Logger): Promise<Gateway> {
  checkBinding(settings);
  const certificates = readCertificates(settings);
  const opening = openNodes(settings, logger);
  // Loading these modules takes a tenth of a second, so it happens while the databases answer.
  const [opened, { GrpcServer }, { GrpcStrategy }] = await Promise.all([
    opening,
    import('./grpc/server.ts'),
    import('./grpc/strategy.ts'),
  ]);
  try {
    return await listen({ settings, logger, opened, certificates, GrpcServer, GrpcStrategy });
  } catch (cause) {
    await opened.close();
    throw cause;
  }
}

const servicesOf = (app: NestFastifyApplication): Services =>
  makeServices({
    vectors: app.get(VectorOperations),
    collections: app.get(CollectionOperations),
    conflicts: app.get(ConflictOperations),
    cluster: app.get(ClusterOperations),
    control: app.get(ControlOperations),
    events: app.get(EventOperations),
    jobs: app.get(JobOperations),
    letters: app.get(DeadLetterOperations),
    throttle: app.get(ThrottleOperations),
    changes: app.get(ChangeOperations),
    verify: app.get(VerifyOperations),
    replicas: app.get(ReplicaOperations),
    shards: app.get(ShardOperations),
    rebalance: app.get(RebalanceOperations),
    leases: app.get(LeaseOperations),
    writers: app.get(WriterOperations),
    lines: {
      imports: app.get(ImportOperations),
      exports: app.get(ExportOperations),
      nameOf: (number) => app.get(Nodes).nameOf(number),
    },
  });

interface ListenOptions {
  readonly settings: Settings;
  readonly logger: Logger;
  readonly opened: OpenNodes;
  readonly certificates: Certificates | null;
  readonly GrpcServer: typeof GrpcServerClass;
  readonly GrpcStrategy: typeof GrpcStrategyClass;
}

async function listen({
  settings,
  logger,
  opened,
  certificates,
  GrpcServer,
  GrpcStrategy,
}: ListenOptions): Promise<Gateway> {
  const { nodes } = opened;
  const access: Access = {
    guard: new Guard(settings, {
      collectionOfConflict: async (id) => (await app.get(ConflictOperations).get(id)).collection,
    }),
    gate: new TopologyGate(() =>
      [...nodes.all, ...nodes.waiting, ...nodes.witnesses].map(({ name }) => name),
    ),
    audit: new AuditLog(logger),
    limits: new Limits(settings),
    certificates,
  };
  const metrics = new GatewayMetrics(settings.cluster);
  const { adapter, sendError, routes } = createHttpAdapter({ settings, access, metrics, logger });
  const app = await NestFactory.create<NestFastifyApplication>(
    AppModule.with({ settings, nodes, metrics, logger }),
    adapter,
    { bodyParser: false, logger: false, abortOnError: false },
  );
  app.useGlobalFilters(new ProblemFilter(sendError));
  metrics.watch(nodes, app.get(StatusBoard));
  metrics.watchRoom(access.limits.room);
  metrics.watchLeases(app.get(RenewedLeases));
  const grpc = new GrpcStrategy(
    new GrpcServer({ settings, access, metrics, logger, services: servicesOf(app) }),
  );
  app.connectMicroservice({ strategy: grpc });
  try {
    await app.listen(settings.httpPort, settings.host);
    await app.startAllMicroservices();
    const { port: httpPort } = app.getHttpServer().address() as AddressInfo;
    return {
      host: settings.host,
      httpPort,
      grpcPort: grpc.port,
      routes,
      close: () => closeAll(app, opened),
    };
  } catch (cause) {
    await app.close();
    throw cause;
  }
}

async function closeAll(app: NestFastifyApplication, opened: OpenNodes): Promise<void> {
  await app.close();
  await Promise.all([app.get(ReplicaStates).close(), app.get(RenewedLeases).close()]);
  await opened.close();
}
