/**
 * Provides the classes of libs/core that several features use. They do not depend on Nest, so this file constructs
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
import { JobBoard } from '#core/health/index.pg.ts';
import { postgresTransactions } from '#features/transactions/coordinator/replica.pg.ts';
import { Relay } from '#features/transactions/coordinator/relay.ts';
import { ReplicaRouter, ReplicaStates } from '#core/quorum/index.pg.ts';
import { SearchMemory } from '#features/search/codes/memory.pg.ts';
import { Coordinator, type TransactionEnd } from '#features/transactions/coordinator/coordinator.ts';
import { Embedders } from '#features/embedding/embedders/embedders.ts';
import { Rerankers } from '#features/search/reranking/rerankers.ts';
import { Fencing, QuorumReplicator, Writer } from '#core/quorum/index.ts';
import { embeddersOf, rerankersOf } from '#core/platform/secrets/secrets.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { connectionShares, transactionsAtOnce } from '#core/postgres/connection-shares.ts';
import type { AskSupervisor } from '#local-cluster/channel.ts';
import type { KeySet } from './access/key-set.ts';
import { GatewayMetrics } from './metrics.ts';

export interface AppParts {
  readonly settings: Settings;
  readonly nodes: Nodes;
  readonly aliases: Aliases;
  readonly metrics: GatewayMetrics;
  readonly logger: Logger;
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
    Writer,
    [ReplicaRouter, QuorumReplicator],
    (router, replicator) => new Writer({ router, replicator }),
  ),
  provide(
    Coordinator,
    [SETTINGS, ReplicaRouter, QuorumReplicator, ReplicaStates, RenewedLeases, GatewayMetrics],
    (settings, router, replicator, states, { reader: leases }, metrics) => {
      const onEnd = (end: TransactionEnd): void => metrics.countTransaction(end);
      const replicas = postgresTransactions(router, states, transactionsAtOnce(settings));
      return metrics.watchTransactions(
        new Coordinator({ settings, router, replicator, replicas, leases, onEnd }),
      );
    },
  ),
  provide(Relay, [Coordinator, Nodes, LOGGER], (coordinator, nodes, logger) => {
    const onError = (err: unknown) => logger.error({ err }, 'a request from another gateway has failed');
    return new Relay({ coordinator, nodes, onError });
  }),
  provide(ConflictStore, [Nodes], (nodes) => new ConflictStore(nodes)),
  provide(JobBoard, [Nodes, SETTINGS], (nodes, settings) => new JobBoard(nodes, settings)),
  provide(
    Embedders,
    [SETTINGS, GatewayMetrics],
    (settings, { registry }) => new Embedders(embeddersOf(settings), registry),
  ),
  provide(
    Rerankers,
    [SETTINGS, GatewayMetrics],
    (settings, { registry }) => new Rerankers(rerankersOf(settings), registry),
  ),
  provide(SearchMemory, [SETTINGS, LOGGER, GatewayMetrics], ({ searchMemoryBytesMax }, logger, metrics) => {
    const memory = new SearchMemory(searchMemoryBytesMax, logger);
    metrics.watchSearchMemory(memory);
    return Object.assign(memory, { onApplicationShutdown: () => memory[Symbol.dispose]() });
  }),
  provide(
    SqlPort,
    [Nodes, RenewedLeases, SETTINGS, GatewayMetrics, LOGGER],
    (nodes, { reader: leases }, settings, { registry }, logger) =>
      new SqlPort({ nodes, leases, settings, registry, logger }),
  ),
  provide(ReadRates, [], () => new ReadRates()),
];

@Global()
@Module({})
export class CoreModule {
  static with({ settings, nodes, aliases, metrics, logger, supervisor, keySet }: AppParts): DynamicModule {
    const providers = [
      { provide: SETTINGS, useValue: settings },
      { provide: LOGGER, useValue: logger },
      { provide: SUPERVISOR, useValue: supervisor ?? null },
      { provide: KEY_SET, useValue: keySet ?? null },
      { provide: Nodes, useValue: nodes },
      { provide: Aliases, useValue: aliases },
      { provide: GatewayMetrics, useValue: metrics },
      ...shared,
    ];
    return { module: CoreModule, providers, exports: providers };
  }
}
