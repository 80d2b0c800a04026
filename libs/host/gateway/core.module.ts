/**
 * Provides the classes of libs/core that several controllers use. They do not depend on Nest, so this file constructs
 * them.
 */
import {
  Global,
  Module,
  type DynamicModule,
  type FactoryProvider,
  type InjectionToken,
} from '@nestjs/common';
import { PostgresLeaseNetwork } from '#core/leases/index.pg.ts';
import { SqlPort, whyNotInKafka } from '#core/writer/index.pg.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import { ReadRates } from '#core/rebalancing/index.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { ShardPlacement } from '#core/topology/index.ts';
import { Aliases, CollectionDirectory } from '#core/ddl/index.pg.ts';
import { ConflictStore, resolverCheck } from '#core/conflicts/index.pg.ts';
import { JobBoard, StatusBoard } from '#core/health/index.pg.ts';
import { ReplicaRouter, ReplicaStates } from '#core/quorum/index.pg.ts';
import {
  Fencing,
  LevelReader,
  noTextEmbedder,
  QuorumReplicator,
  Reader,
  WriteExecutor,
  type TextEmbedder,
} from '#core/quorum/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { connectionShares } from '#core/postgres/connection-shares.ts';
import type { AskSupervisor } from '#local-cluster/channel.ts';
import { RowScanner } from '#core/rows/index.pg.ts';
import { OperationCatalog } from '#api/catalog.ts';
import type { HealthCheck } from '#core/health/index.ts';
import type { KeySet } from './access/key-set.ts';
import { GatewayMetrics } from './metrics.ts';
import type { Abandon } from './access/access.ts';

export interface AppParts {
  readonly settings: Settings;
  readonly nodes: Nodes;
  readonly reads: ReadRates;
  readonly aliases: Aliases;
  readonly metrics: GatewayMetrics;
  readonly logger: Logger;
  readonly operations: OperationCatalog;
  readonly checks: readonly HealthCheck[];
  readonly keySet?: KeySet | null;
  /**
   * Asks `pgquorum up` to list, stop or start the embedded nodes. Set only if `pgquorum up` runs this gateway beside
   * embedded nodes.
   */
  readonly supervisor?: AskSupervisor | undefined;
}

type ProviderKey<T> = InjectionToken &
  ((symbol & { readonly of?: T }) | (abstract new (...parts: never) => T));

export const SETTINGS: ProviderKey<Settings> = Symbol('settings');
export const LOGGER: ProviderKey<Logger> = Symbol('logger');
export const SUPERVISOR: ProviderKey<AskSupervisor | null> = Symbol('supervisor');
export const KEY_SET: ProviderKey<KeySet | null> = Symbol('key set');
const HEALTH_CHECKS: ProviderKey<readonly HealthCheck[]> = Symbol('health checks');
/** Inject this to embed texts. It is `OFFERED_EMBEDDER` if a global module provides that, and else embeds nothing. */
export const TEXT_EMBEDDER: ProviderKey<TextEmbedder> = Symbol('text embedder');
export const OFFERED_EMBEDDER = Symbol('offered embedder');
/** The module that serves operations with `inTransaction` provides this. */
export const ABANDON: ProviderKey<Abandon> = Symbol('abandon');

/** Tells the shutdown hooks of modules how long their open work may go on. */
export class Shutdown {
  graceMs = 0;
}

/** The ports beside that for HTTP. They are set when the gateway listens, because the system may choose them. */
export class Ports {
  grpc = 0;
  sql: number | null = null;
}

/** Declares a Nest provider. The compiler checks the parameters of the factory against what is injected. */
export const provide = <T, const Parts extends readonly unknown[]>(
  provided: abstract new (...parts: never) => T,
  inject: { readonly [At in keyof Parts]: ProviderKey<Parts[At]> },
  useFactory: (...parts: Parts) => NoInfer<T>,
): FactoryProvider => ({ provide: provided, inject: [...inject], useFactory: useFactory as () => T });

const shared = [
  provide(ShardPlacement, [Nodes, SETTINGS], (nodes, settings) => {
    const placement = new ShardPlacement(nodes.all, settings);
    nodes.onChange(() => placement.place(nodes.all));
    return placement;
  }),
  provide(CollectionDirectory, [Nodes], (nodes) => new CollectionDirectory(nodes, resolverCheck)),
  provide(
    ReplicaRouter,
    [Nodes, ReplicaStates, ShardPlacement, CollectionDirectory],
    (nodes, states, placement, directory) => new ReplicaRouter({ nodes, states, placement, directory }),
  ),
  provide(
    ReplicaStates,
    [Nodes, SETTINGS, LOGGER],
    (nodes, settings, logger) =>
      new ReplicaStates({ nodes, logger, sessionsMax: connectionShares(settings).fanOutMax }),
  ),
  provide(
    RenewedLeases,
    [Nodes, SETTINGS],
    (nodes, { cluster }) =>
      new RenewedLeases(new PostgresLeaseNetwork(cluster, () => nodes.all.map(({ address }) => address))),
  ),
  provide(
    QuorumReplicator,
    [ReplicaRouter, RenewedLeases, LOGGER, Nodes],
    (router, { reader }, logger, nodes) =>
      new QuorumReplicator({
        router,
        fencing: new Fencing(reader),
        logger,
        whyNotInKafka: (name) => whyNotInKafka(nodes, name),
      }),
  ),
  provide(
    WriteExecutor,
    [ReplicaRouter, QuorumReplicator],
    (router, replicator) => new WriteExecutor({ router, replicator }),
  ),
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
  {
    provide: TEXT_EMBEDDER,
    inject: [{ token: OFFERED_EMBEDDER, optional: true }],
    useFactory: (offered: TextEmbedder = noTextEmbedder) => offered,
  },
  provide(
    StatusBoard,
    [Nodes, SETTINGS, HEALTH_CHECKS, SqlPort, KEY_SET],
    (nodes, settings, checks, sqlPort, keySet) =>
      new StatusBoard(nodes, settings, { checks, sqlPort, keySet }),
  ),
  provide(ConflictStore, [Nodes], (nodes) => new ConflictStore(nodes)),
  provide(JobBoard, [Nodes, SETTINGS], (nodes, settings) => new JobBoard(nodes, settings)),
  provide(
    SqlPort,
    [Nodes, RenewedLeases, SETTINGS, GatewayMetrics, LOGGER],
    (nodes, { reader: leases }, settings, { registry }, logger) =>
      new SqlPort({ nodes, leases, settings, registry, logger }),
  ),
];

@Global()
@Module({})
export class CoreModule {
  static with(parts: AppParts): DynamicModule {
    const { settings, nodes, reads, aliases, metrics, logger, operations, checks, supervisor, keySet } =
      parts;
    const providers = [
      { provide: SETTINGS, useValue: settings },
      { provide: LOGGER, useValue: logger },
      { provide: SUPERVISOR, useValue: supervisor ?? null },
      { provide: KEY_SET, useValue: keySet ?? null },
      { provide: Nodes, useValue: nodes },
      { provide: ReadRates, useValue: reads },
      { provide: Aliases, useValue: aliases },
      { provide: GatewayMetrics, useValue: metrics },
      { provide: OperationCatalog, useValue: operations },
      { provide: HEALTH_CHECKS, useValue: checks },
      Shutdown,
      Ports,
      ...shared,
    ];
    return { module: CoreModule, providers, exports: providers };
  }
}
