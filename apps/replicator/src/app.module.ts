/**
 * Composition root of the replicator. Opens the cluster from the settings, then starts all loops (loops.ts) and the
 * status server.
 */
import {
  Inject,
  Injectable,
  Module,
  type BeforeApplicationShutdown,
  type DynamicModule,
  type INestApplicationContext,
  type OnApplicationBootstrap,
} from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { secretsOf } from '#core/platform/secrets/secrets.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { followPasswords } from '#core/postgres/passwords.ts';
import { limitsOf } from '#core/platform/bandwidth/limits.ts';
import { kafkaAddress } from '#core/changelog/kafka/address.ts';
import { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { createRegistry } from '#core/platform/observability/metrics.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { movesToKafka } from '#core/topology/index.ts';
import { listedNodes } from '#core/membership/discovery/discover.pg.ts';
import { openCluster, type InitOptions, type OpenedCluster } from '#core/membership/index.pg.ts';
import { ClusterView } from '#host/replicator/cluster-view.ts';
import { ReplicationMetrics } from '#host/replicator/metrics.ts';
import { StatusServer } from './status.server.ts';
import { REPLICATION, type Replication } from '#host/replicator/replication.ts';
import { Supervisor } from './supervisor.ts';
import { servedOf } from './loops.ts';
import { loadChecks, loadParts, type Feature } from '#host/feature.ts';

@Injectable()
class Loops implements OnApplicationBootstrap, BeforeApplicationShutdown {
  readonly #supervisor: Supervisor;

  constructor(@Inject(Supervisor) supervisor: Supervisor) {
    this.#supervisor = supervisor;
  }

  onApplicationBootstrap(): void {
    this.#supervisor.start();
  }

  beforeApplicationShutdown(): Promise<void> {
    return this.#supervisor.stop();
  }
}

@Module({})
class ReplicatorModule {
  static with(
    replication: Replication,
    supervisor: Supervisor,
    onApplicationShutdown: () => void,
  ): DynamicModule {
    return {
      module: ReplicatorModule,
      providers: [
        { provide: REPLICATION, useValue: replication },
        { provide: Supervisor, useValue: supervisor },
        { provide: 'secrets', useValue: { onApplicationShutdown } },
        Loops,
        StatusServer,
      ],
    };
  }
}

/**
 * Checks the names of the nodes that this process should serve. A removed node is allowed: the process then has nothing
 * to do for it, and waits in case the node returns.
 */
function checkServed(names: readonly string[], { topology, nodes, waiting }: OpenedCluster): void {
  const known = [...topology.nodes.values(), ...nodes, ...waiting];
  const wrong = names.filter((name) => !known.some((node) => node.name === name));
  if (wrong.length > 0)
    throw new PgquorumError(
      'settings_invalid',
      `PGQUORUM_REPLICATOR_NODES names ${wrong.join(', ')}, but neither the cluster nor PGQUORUM_NODES has such ` +
        'a node',
    );
}

function logMissing({ unreachable, waiting, removed }: OpenedCluster, logger: Logger): void {
  for (const { name, problem } of [...unreachable, ...waiting])
    logger.warn({ node: name, problem }, `started without node ${name}: ${problem}`);
  if (removed.length > 0)
    logger.warn(
      { removed: removed.map(({ name }) => name) },
      'PGQUORUM_NODES lists nodes that were removed from the cluster: ignoring them',
    );
}

/** Starts all loops. `close` stops them after they have finished their work. */
export async function startReplicator(
  settings: Settings,
  logger: Logger,
  features: readonly Feature[],
): Promise<INestApplicationContext> {
  const log = settings.kafkaBrokers === undefined ? 'wal' : 'kafka';
  const metrics = new ReplicationMetrics(createRegistry({ app: 'replicator', cluster: settings.cluster }));
  const parts = (await loadParts(features, 'replicator')).map(({ replicatorPart }) =>
    replicatorPart(settings, metrics.registry),
  );
  const checks = await loadChecks(features);
  if (log === 'kafka') kafkaAddress(settings); // reports wrong Kafka settings before anything runs
  using stack = new DisposableStack();
  stack.use(secretsOf(settings).watch(logger));
  stack.use(followPasswords(settings));
  const opening: InitOptions = {
    nodes: await listedNodes(settings, (line) => logger.warn(line)),
    cluster: settings.cluster,
    log,
    onWaiting: (what) => logger.warn(what),
  };
  const opened = await openCluster(opening);
  const { nodes, waiting, removed, topology } = opened;
  checkServed(settings.replicatorNodes ?? [], opened);
  logMissing(opened, logger);
  const served = servedOf(nodes, settings);
  const limiters = new Limiters(limitsOf(settings), () => monotonicMs());
  logger.info({ log, serves: served.map((node) => node.name) }, 'replicator started');
  const nodesChanged = (): void => supervisor.nodesChanged();
  const members: Replication['members'] = new Set();
  const tooOld: Replication['tooOld'] = Promise.withResolvers();
  const view = new ClusterView({ nodes, topology, settings, checks, members, nodesChanged, tooOld });
  const replication: Replication = {
    settings,
    log,
    isMoved: log === 'kafka' && movesToKafka(topology),
    nodes,
    served,
    topology,
    members,
    memories: new Map(),
    writers: new Map(),
    removed,
    waiting,
    opening,
    logger,
    metrics,
    limiters,
    parts,
    checks,
    nodesChanged,
    sources: new Map(),
    edgesChanged: () => supervisor.edgesChanged(),
    tooOld,
    view,
  };
  const supervisor = new Supervisor(replication);
  const module = ReplicatorModule.with(replication, supervisor, () => following.dispose());
  const application = await NestFactory.createApplicationContext(module, { logger: false });
  const following = stack.move();
  return application;
}
