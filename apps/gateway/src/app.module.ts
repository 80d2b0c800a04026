/** Puts the application together. Classes of core know nothing of Nest, and are constructed here. */
import { Module, type DynamicModule, type FactoryProvider } from '@nestjs/common';
import { ChangeStreams } from '#core/changelog/streams/streams.ts';
import { limitsOf } from '#core/platform/bandwidth/limits.ts';
import { ControlBoard } from '#core/health/decisions/board.pg.ts';
import { PostgresLeaseNetwork } from '#core/cluster/leases/network.pg.ts';
import { RenewedLeases } from '#core/cluster/leases/renewals.ts';
import { Fencing } from '#core/data/writes/fencing.ts';
import { ThrottleStore } from '#core/cluster/throttle/throttle-store.pg.ts';
import { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { RecordTransactions } from '#core/data/conflicts/record-transaction.pg.ts';
import { ResolveCalls } from '#core/data/conflicts/resolve-call.pg.ts';
import { resolverCheck } from '#core/data/conflicts/resolver-check.pg.ts';
import { ConflictRestorer } from '#core/data/conflicts/restorer.pg.ts';
import { ConflictStore } from '#core/data/conflicts/conflict-store.pg.ts';
import { DeadLetterReplay } from '#core/data/dead-letters/replay.pg.ts';
import { DeadLetterStore } from '#core/data/dead-letters/dead-letter-store.pg.ts';
import { EventStreams } from '#core/data/events/stream.pg.ts';
import { JobBoard } from '#core/data/jobs/board.pg.ts';
import { Exporter } from '#core/data/exports/exporter.pg.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { connectionShares } from '#core/postgres/connection-shares.ts';
import { LevelReader } from '#core/data/reads/level-reader.pg.ts';
import { Reader } from '#core/data/reads/reader.pg.ts';
import { Searcher } from '#core/data/search/searcher.pg.ts';
import type { SecondRead } from '#core/cluster/nodes/first-answer.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { ReadRates } from '#core/shards/moves/read-rates.ts';
import { ShardPlacement } from '#core/cluster/topology/shard-placement.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import { QuorumReplicator } from '#core/data/writes/quorum-replicator.pg.ts';
import { ReplicaStates } from '#core/data/writes/replica-states.pg.ts';
import { ReplicaRouter } from '#core/data/routing/replica-router.pg.ts';
import { Patcher } from '#core/data/writes/patcher.pg.ts';
import { SharedWrites } from '#core/data/writes/shared-writes.pg.ts';
import { Writer } from '#core/data/writes/writer.pg.ts';
import { openChangeStreams } from './change-streams.ts';
import { Dashboard } from './dashboard/dashboard.ts';
import { ChangesController } from './http/changes.controller.ts';
import { RebalanceController } from './http/rebalance.controller.ts';
import { ShardsController } from './http/shards.controller.ts';
import { ClusterController } from './http/cluster.controller.ts';
import { CollectionsController } from './http/collections.controller.ts';
import { ConflictsController } from './http/conflicts.controller.ts';
import { ControlController } from './http/control.controller.ts';
import { DeadLettersController } from './http/dead-letters.controller.ts';
import { EventsController } from './http/events.controller.ts';
import { JobsController } from './http/jobs.controller.ts';
import { LeasesController } from './http/leases.controller.ts';
import { LinesController } from './http/lines.controller.ts';
import { OperatingController } from './http/operating.controller.ts';
import { PreflightController } from './http/preflight.controller.ts';
import { ThrottleController } from './http/throttle.controller.ts';
import { VectorsController } from './http/vectors.controller.ts';
import { ReplicasController } from './http/replicas.controller.ts';
import { VerifyController } from './http/verify.controller.ts';
import { WritersController } from './http/writers.controller.ts';
import { GatewayMetrics } from './metrics.ts';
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
import { RebalanceOperations } from './operations/rebalance.ts';
import { ShardOperations } from './operations/shards.ts';
import { ReplicaOperations } from './operations/replicas.ts';
import { VerifyOperations } from './operations/verify.ts';
import { WriterOperations } from './operations/writers.ts';

export interface AppParts {
  readonly settings: Settings;
  readonly nodes: Nodes;
  readonly metrics: GatewayMetrics;
  readonly logger: Logger;
}

type Token = FactoryProvider['provide'];
const factory = (
  provide: Token,
  inject: Token[],
  useFactory: (...parts: never[]) => unknown,
): FactoryProvider => ({
  provide,
  inject: inject as FactoryProvider['inject'] & object,
  useFactory: useFactory as FactoryProvider['useFactory'],
});

const writes = (settings: Settings, logger: Logger): FactoryProvider[] => [
  factory(ShardPlacement, [Nodes], (nodes: Nodes) => {
    const placement = new ShardPlacement(nodes.all, settings);
    nodes.onChange(() => placement.place(nodes.all));
    return placement;
  }),
  factory(
    CollectionDirectory,
    [Nodes],
    (nodes: Nodes) => new CollectionDirectory(nodes, resolverCheck(settings.resolversDir)),
  ),
  factory(
    ReplicaRouter,
    [Nodes, ShardPlacement, CollectionDirectory],
    (nodes: Nodes, placement: ShardPlacement, directory: CollectionDirectory) =>
      new ReplicaRouter({ nodes, placement, directory }),
  ),
  factory(
    ReplicaStates,
    [Nodes],
    (nodes: Nodes) => new ReplicaStates({ nodes, logger, sessionsMax: connectionShares(settings).fanOutMax }),
  ),
  factory(
    PostgresLeaseNetwork,
    [Nodes],
    (nodes: Nodes) =>
      new PostgresLeaseNetwork(settings.cluster, () => nodes.all.map(({ address }) => address)),
  ),
  factory(
    RenewedLeases,
    [PostgresLeaseNetwork],
    (network: PostgresLeaseNetwork) => new RenewedLeases(network),
  ),
  factory(
    QuorumReplicator,
    [ReplicaRouter, ReplicaStates, RenewedLeases],
    (router: ReplicaRouter, states: ReplicaStates, { reader }: RenewedLeases) =>
      new QuorumReplicator({ router, states, fencing: new Fencing(reader, performance), logger }),
  ),
  factory(SharedWrites, [], () => new SharedWrites()),
  factory(
    Writer,
    [ReplicaRouter, QuorumReplicator, SharedWrites],
    (router: ReplicaRouter, replicator: QuorumReplicator, shared: SharedWrites) =>
      new Writer({ router, replicator, shared }),
  ),
  factory(
    Patcher,
    [ReplicaRouter, QuorumReplicator, SharedWrites],
    (router: ReplicaRouter, replicator: QuorumReplicator, shared: SharedWrites) =>
      new Patcher({ router, replicator, shared }),
  ),
];

const reads: FactoryProvider[] = [
  factory(
    LevelReader,
    [ReplicaRouter, QuorumReplicator, ReplicaStates],
    (router: ReplicaRouter, replicator: QuorumReplicator, states: ReplicaStates) =>
      new LevelReader({ router, replicator, states }),
  ),
  factory(
    Reader,
    [ReplicaRouter, LevelReader, GatewayMetrics],
    (router: ReplicaRouter, levels: LevelReader, metrics: GatewayMetrics) => {
      const onSecondRead = (read: SecondRead) => metrics.countSecondRead(read);
      return new Reader({ router, levels, onSecondRead });
    },
  ),
  factory(Exporter, [ReplicaRouter], (router: ReplicaRouter) => new Exporter(router)),
  factory(
    Searcher,
    [Nodes, Reader, CollectionDirectory, GatewayMetrics],
    (nodes: Nodes, reader: Reader, directory: CollectionDirectory, metrics: GatewayMetrics) =>
      new Searcher({ nodes, reader, directory, onSecondRead: (read) => metrics.countSecondRead(read) }),
  ),
];

const conflicts = ({ consistencyLevel: level }: Settings): FactoryProvider[] => [
  factory(ConflictStore, [Nodes], (nodes: Nodes) => new ConflictStore(nodes)),
  factory(
    RecordTransactions,
    [ReplicaRouter, QuorumReplicator],
    (router: ReplicaRouter, replicator: QuorumReplicator) =>
      new RecordTransactions({ router, replicator, level }),
  ),
  factory(
    ConflictRestorer,
    [RecordTransactions],
    (transactions: RecordTransactions) => new ConflictRestorer(transactions),
  ),
  factory(
    ResolveCalls,
    [RecordTransactions],
    (transactions: RecordTransactions) => new ResolveCalls(transactions),
  ),
];

const deadLetters = (logger: Logger): FactoryProvider[] => [
  factory(DeadLetterStore, [Nodes], (nodes: Nodes) => new DeadLetterStore(nodes)),
  factory(
    DeadLetterReplay,
    [DeadLetterStore],
    (store: DeadLetterStore) => new DeadLetterReplay({ store, logger }),
  ),
];

const cluster = (settings: Settings): FactoryProvider[] => [
  factory(EventStreams, [Nodes], (nodes: Nodes) => new EventStreams(nodes)),
  factory(JobBoard, [Nodes], (nodes: Nodes) => new JobBoard(nodes, settings)),
  factory(ChangeStreams, [Nodes], (nodes: Nodes) => openChangeStreams(settings, nodes)),
  factory(
    ThrottleOperations,
    [Nodes],
    (nodes: Nodes) => new ThrottleOperations(new ThrottleStore(nodes, limitsOf(settings))),
  ),
  factory(
    ControlOperations,
    [Nodes, ClusterOperations, ReplicaOperations],
    (nodes: Nodes, cluster: ClusterOperations, replicas: ReplicaOperations) =>
      new ControlOperations({
        name: settings.cluster,
        board: new ControlBoard(nodes),
        nodes,
        cluster,
        replicas,
      }),
  ),
  factory(ReadRates, [], () => new ReadRates()),
  factory(StatusBoard, [Nodes], (nodes: Nodes) => new StatusBoard(nodes, settings)),
  factory(
    ShardOperations,
    [Nodes, ShardPlacement, CollectionDirectory, JobOperations, ReadRates],
    (
      nodes: Nodes,
      placement: ShardPlacement,
      directory: CollectionDirectory,
      jobs: JobOperations,
      reads: ReadRates,
    ) => new ShardOperations({ nodes, placement, directory, jobs, reads }),
  ),
  factory(
    RebalanceOperations,
    [Nodes, CollectionDirectory, ShardOperations, JobOperations, ReadRates],
    (
      nodes: Nodes,
      directory: CollectionDirectory,
      shards: ShardOperations,
      jobs: JobOperations,
      reads: ReadRates,
    ) => new RebalanceOperations({ nodes, directory, shards, jobs, reads, settings }),
  ),
];

const leases: FactoryProvider[] = [
  factory(
    LeaseOperations,
    [RenewedLeases, GatewayMetrics],
    (leases: RenewedLeases, metrics: GatewayMetrics) => new LeaseOperations({ leases, metrics }),
  ),
  factory(
    WriterOperations,
    [Nodes, RenewedLeases],
    (nodes: Nodes, { reader }: RenewedLeases) => new WriterOperations({ nodes, reader }),
  ),
];

const lines = (settings: Settings, logger: Logger): FactoryProvider[] => [
  factory(
    ImportOperations,
    [CollectionDirectory, Writer, Nodes, GatewayMetrics],
    (directory: CollectionDirectory, writer: Writer, nodes: Nodes, metrics: GatewayMetrics) =>
      new ImportOperations({ settings, directory, writer, nodes, metrics, logger }),
  ),
  factory(
    ExportOperations,
    [CollectionDirectory, Exporter],
    (directory: CollectionDirectory, exporter: Exporter) => new ExportOperations({ directory, exporter }),
  ),
];

const operations = (settings: Settings): FactoryProvider[] => [
  factory(
    VectorOperations,
    [CollectionDirectory, Writer, Patcher, Reader, Searcher, GatewayMetrics, ReadRates],
    (
      directory: CollectionDirectory,
      writer: Writer,
      patcher: Patcher,
      reader: Reader,
      searcher: Searcher,
      metrics: GatewayMetrics,
      reads: ReadRates,
    ) => new VectorOperations({ settings, directory, writer, patcher, reader, searcher, metrics, reads }),
  ),
  factory(
    CollectionOperations,
    [CollectionDirectory, JobBoard, Nodes, WriterOperations],
    (directory: CollectionDirectory, jobs: JobBoard, nodes: Nodes, writers: WriterOperations) =>
      new CollectionOperations({ settings, directory, jobs, nodes, writers }),
  ),
  factory(
    ConflictOperations,
    [ConflictStore, ConflictRestorer, ResolveCalls, JobBoard],
    (store: ConflictStore, restorer: ConflictRestorer, resolver: ResolveCalls, jobs: JobBoard) =>
      new ConflictOperations({ store, restorer, resolver, jobs }),
  ),
  factory(
    DeadLetterOperations,
    [DeadLetterStore, DeadLetterReplay],
    (store: DeadLetterStore, replay: DeadLetterReplay) => new DeadLetterOperations({ store, replay }),
  ),
  factory(
    ClusterOperations,
    [StatusBoard, Nodes, ShardPlacement, CollectionDirectory],
    (board: StatusBoard, nodes: Nodes, placement: ShardPlacement, directory: CollectionDirectory) =>
      new ClusterOperations({ board, nodes, placement, directory }),
  ),
  factory(
    ChangeOperations,
    [ChangeStreams, CollectionDirectory],
    (streams: ChangeStreams, directory: CollectionDirectory) => new ChangeOperations({ streams, directory }),
  ),
  factory(EventOperations, [EventStreams], (streams: EventStreams) => new EventOperations(streams)),
  factory(JobOperations, [JobBoard], (board: JobBoard) => new JobOperations(board)),
  factory(
    VerifyOperations,
    [CollectionDirectory, JobOperations, Nodes],
    (directory: CollectionDirectory, jobs: JobOperations, nodes: Nodes) =>
      new VerifyOperations({ directory, jobs, nodes }),
  ),
  factory(
    ReplicaOperations,
    [JobOperations, Nodes],
    (jobs: JobOperations, nodes: Nodes) => new ReplicaOperations({ jobs, nodes }),
  ),
  factory(Dashboard, [], () => new Dashboard()),
];

@Module({})
export class AppModule {
  static with(parts: AppParts): DynamicModule {
    const { settings, nodes, metrics, logger } = parts;
    return {
      module: AppModule,
      controllers: [
        CollectionsController,
        VectorsController,
        LinesController,
        ConflictsController,
        ClusterController,
        ControlController,
        ShardsController,
        RebalanceController,
        DeadLettersController,
        EventsController,
        JobsController,
        PreflightController,
        ChangesController,
        OperatingController,
        VerifyController,
        ReplicasController,
        ThrottleController,
        LeasesController,
        WritersController,
      ],
      providers: [
        { provide: Nodes, useValue: nodes },
        { provide: GatewayMetrics, useValue: metrics },
        ...writes(settings, logger),
        ...reads,
        ...conflicts(settings),
        ...deadLetters(logger),
        ...cluster(settings),
        ...leases,
        ...lines(settings, logger),
        ...operations(settings),
      ],
    };
  }
}
