/**
 * Opens the cluster, starts the servers for HTTP, gRPC and SQL, and stops everything in order. Called by the process's
 * entry and by tests.
 */
import 'reflect-metadata';
import type { AddressInfo } from 'node:net';
import { NestFactory } from '@nestjs/core';
import type { NestFastifyApplication } from '@nestjs/platform-fastify';
import { RenewedLeases } from '#core/leases/index.ts';
import { StatusBoard } from '#core/health/index.pg.ts';
import { Aliases } from '#core/ddl/index.pg.ts';
import { SqlPort } from '#core/writer/index.pg.ts';
import { ReplicaStates } from '#core/quorum/index.pg.ts';
import { secretsOf } from '#core/platform/secrets/secrets.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { followPasswords } from '#core/postgres/passwords.ts';
import type { AskSupervisor } from '#local-cluster/channel.ts';
import type { Access, Abandon } from '#host/gateway/access/access.ts';
import { AuditLog } from '#host/gateway/access/audit.ts';
import { checkBinding, Guard } from '#host/gateway/access/guard.ts';
import { Limits } from '#host/gateway/access/limits.ts';
import { TopologyGate } from '#host/gateway/access/topology-gate.ts';
import { readCertificates, tlsOptions, type Certificates } from '#host/gateway/access/transport.ts';
import { AppModule } from './app.module.ts';
import { ConflictsController } from './controllers/conflicts.ts';
import { GrpcServer } from '#host/gateway/grpc/server.ts';
import { createHttpAdapter, type ServedRoute } from '#host/gateway/http/server.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { openNodes, type OpenNodes } from './open-nodes.ts';
import { ErrorFilter } from '#host/gateway/serving/error.filter.ts';
import { RightsGuard } from '#host/gateway/serving/rights.guard.ts';
import { features as allFeatures } from '#features/index.ts';
import { loadParts, type Feature } from '#host/feature.ts';
import { OperationCatalog } from '#api/catalog.ts';
import { ABANDON, Ports, Shutdown } from '#host/gateway/core.module.ts';

export interface Gateway extends Pick<OpenNodes, 'tooOld'> {
  readonly host: string;
  readonly httpPort: number;
  readonly grpcPort: number;
  /** Undefined if the SQL port is closed. */
  readonly sqlPort: number | undefined;
  readonly routes: readonly ServedRoute[];
  /**
   * Goes on serving while transactions are open, for at most `graceMs`, and rolls back those that are still open. Then
   * finishes running requests, and closes the connections to the nodes.
   */
  close(options?: { readonly graceMs: number }): Promise<void>;
}

interface GatewayOptions {
  readonly supervisor?: AskSupervisor | undefined;
  readonly features?: readonly Feature[];
}

export async function createGateway(
  settings: Settings,
  logger: Logger,
  { supervisor, features = allFeatures }: GatewayOptions = {},
): Promise<Gateway> {
  checkBinding(settings);
  const certificates = readCertificates(settings);
  using stack = new DisposableStack();
  stack.use(secretsOf(settings).watch(logger));
  stack.use(followPasswords(settings));
  const opened = await openNodes(settings, logger);
  try {
    const gateway = await listen({ settings, logger, opened, certificates, supervisor, features });
    const following = stack.move();
    return { ...gateway, close: (options) => gateway.close(options).finally(() => following.dispose()) };
  } catch (cause) {
    await opened.close();
    throw cause;
  }
}

interface ListenOptions {
  readonly settings: Settings;
  readonly logger: Logger;
  readonly opened: OpenNodes;
  readonly certificates: Certificates | null;
  readonly supervisor: AskSupervisor | undefined;
  readonly features: readonly Feature[];
}

async function listen({
  settings,
  logger,
  opened,
  certificates,
  supervisor,
  features,
}: ListenOptions): Promise<Gateway> {
  const { nodes, reads } = opened;
  const guard = new Guard(settings, {
    findConflict: (id) => app.get(ConflictsController).find(id),
  });
  const aliases = new Aliases(nodes);
  const rights = new RightsGuard(guard, aliases);
  const nodeNames = () => [...nodes.all, ...nodes.waiting, ...nodes.witnesses].map(({ name }) => name);
  const operations = new OperationCatalog(await loadParts(features, 'contract'));
  const access: Access = {
    operations,
    guard,
    gate: new TopologyGate(nodeNames, () => aliases.collections()),
    audit: new AuditLog(logger),
    limits: new Limits(settings),
    certificates,
    abandon: (transaction, identity) =>
      app
        .get<Abandon>(ABANDON)(transaction, identity)
        .catch((err: unknown) =>
          logger.debug({ err }, 'a refused operation has no transaction to roll back'),
        ),
  };
  const metrics = new GatewayMetrics(settings.cluster);
  const { adapter, sendError, routes } = createHttpAdapter({ settings, access, rights, metrics, logger });
  const app = await NestFactory.create<NestFastifyApplication>(
    await AppModule.with(
      { settings, nodes, reads, aliases, metrics, logger, operations, supervisor, keySet: guard.keySet },
      features,
    ),
    adapter,
    { bodyParser: false, logger: false, abortOnError: false },
  );
  app.useGlobalGuards(rights);
  app.useGlobalFilters(new ErrorFilter(sendError));
  metrics.watch(nodes, app.get(StatusBoard));
  metrics.watchQueue(access.limits);
  metrics.watchLeases(app.get(RenewedLeases));
  const grpc = new GrpcServer({ settings, access, metrics, logger });
  app.connectMicroservice({ strategy: grpc }, { inheritAppConfig: true });
  try {
    await app.listen(settings.httpPort, settings.host);
    await app.startAllMicroservices();
    const { port: httpPort } = app.getHttpServer().address() as AddressInfo;
    const sqlPort = await app.get(SqlPort).listen(
      () => certificates && tlsOptions(certificates.current),
      (client, reason) => access.audit.writeFailedLogin({ transport: 'sql', client }, reason),
    );
    Object.assign(app.get(Ports), { grpc: grpc.port, sql: sqlPort ?? null });
    return {
      host: settings.host,
      httpPort,
      grpcPort: grpc.port,
      sqlPort,
      routes,
      tooOld: opened.tooOld,
      close: (options) => closeAll(app, opened, options?.graceMs ?? 0).finally(() => access.audit.flush()),
    };
  } catch (cause) {
    await app.close();
    throw cause;
  }
}

async function closeAll(app: NestFastifyApplication, opened: OpenNodes, graceMs: number): Promise<void> {
  app.get(Shutdown).graceMs = graceMs;
  await Promise.all([app.get(SqlPort).close(), app.close()]);
  await Promise.all([app.get(ReplicaStates).close(), app.get(RenewedLeases).close()]);
  await opened.close();
}
