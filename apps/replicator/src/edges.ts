/** The loops that bring changes from node to node, configured by the settings. */
import { requireConfirmed, runWalBudget } from '#core/changelog/index.pg.ts';
import { runMovingEdge } from '#core/membership/index.pg.ts';
import type { LogKind } from '#core/model/names.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { drainParked, runCopier, runResyncedEdge } from '#core/replication/index.pg.ts';
import { notePosition, openReader, readOwnTopicToEnd, topicEndOf } from '#host/replicator/change-log.ts';
import type { Replication } from '#host/replicator/replication.ts';

type EdgeLoop = (schedule: Schedule, origin: ClusterNode, target: ClusterNode) => Promise<void>;

/**
 * How often an idle edge stores its position. This is shorter than the default heartbeat interval, so that the arrival
 * of each heartbeat is recorded without delay.
 */
const idleProgressMs = 900;

/** Returns the log that an edge reads. Throws if that is Kafka, and this process has no brokers. */
function logOf({ sources, log: own }: Replication, origin: ClusterNode, target: ClusterNode): LogKind {
  const log = sources.get(target.name)?.find((source) => source.origin === origin.name)?.log ?? own;
  if (log === 'kafka' && own === 'wal')
    throw new PgquorumError(
      'node_misfit',
      `node ${target.name} has moved to Kafka: restart this replicator with PGQUORUM_KAFKA_BROKERS`,
    );
  return log;
}

export const applyChanges =
  (r: Replication): EdgeLoop =>
  async (schedule, origin, target) => {
    const log = logOf(r, origin, target);
    const runEdge = (signal: AbortSignal) => applyLog(r, log)({ ...schedule, signal }, origin, target);
    if (!r.isMoved) return runEdge(schedule.signal);
    const logger = r.logger.child({ edge: `${origin.name} ${target.name}` });
    const topicEnd = () => topicEndOf(r, origin);
    await runMovingEdge(
      { cluster: r.settings.cluster, origin, target, log, runEdge, topicEnd, logger },
      schedule.signal,
    );
  };

const applyLog =
  (r: Replication, log: LogKind): EdgeLoop =>
  async ({ signal, healthy }, origin, target) => {
    const { settings, logger, metrics } = r;
    const labels = { origin: origin.name, target: target.name };
    // With Kafka the origin need not be reachable: its changes come from the topic.
    for (const node of log === 'wal' ? [target, origin] : [target]) await requireConfirmed(node, signal);
    await runResyncedEdge(
      {
        cluster: settings.cluster,
        origin,
        target,
        log,
        openReader: (start, control) => openReader(r, { origin, target, log, start, control }),
        lanes: settings.applyLanes,
        batchSize: settings.batchSize,
        wholeBytesMax: settings.wholeTransactionBytesMax,
        syncIntervalMs: settings.syncIntervalMs,
        idleProgressMs,
        // With less, an ordinary restart would begin a resync.
        learnerPositionMs: Math.max(settings.tombstoneGraceMs, 30_000),
        logger: logger.child({ edge: `${origin.name} ${target.name}` }),
        onHealthy: healthy,
        pinPosition: (source, wait) => notePosition(r, { origin, target, log, source }, wait),
        onResync: (resyncing) => metrics.resyncing.set(labels, resyncing ? 1 : 0),
        onSetAside: (outcome) => metrics.edge.setAside.inc({ ...labels, outcome }),
        onQueued: (changes) => metrics.edge.queued.set(labels, changes),
        onApplied: (counts, durationMs) => {
          metrics.applied.inc({ ...labels, outcome: 'written' }, counts.written);
          metrics.applied.inc({ ...labels, outcome: 'skipped' }, counts.skipped);
          if (counts.merged !== undefined) metrics.merged.inc(labels, counts.merged);
          for (const { collection, kind } of counts.found)
            metrics.conflicts.inc({ ...labels, collection, kind });
          if (counts.path !== undefined) metrics.edge.batches.inc({ ...labels, path: counts.path });
          metrics.batchSeconds.observe(labels, durationMs / 1000);
        },
      },
      signal,
    );
  };

export const copyMissed =
  (r: Replication): EdgeLoop =>
  async ({ signal, healthy }, origin, target) => {
    const { settings, limiters, logger, metrics } = r;
    const log = logOf(r, origin, target);
    const labels = { origin: origin.name, target: target.name };
    await requireConfirmed(target, signal);
    await runCopier(
      {
        cluster: settings.cluster,
        origin,
        target,
        log,
        keysPerSecond: settings.resyncKeysPerS,
        limiters,
        logger: logger.child({ resync: `${origin.name} ${target.name}` }),
        ...(r.log === 'kafka'
          ? { ownTopicApplied: (aborting: AbortSignal) => readOwnTopicToEnd(r, target, origin, aborting) }
          : {}),
        onHealthy: healthy,
        onResync: (resyncing) => metrics.resyncing.set(labels, resyncing ? 1 : 0),
      },
      signal,
    );
  };

/**
 * Retries parked changes, which could not be applied when they arrived. This is a separate loop, because the retries
 * must continue while the origin of the changes is down.
 */
export const applyParked =
  ({ settings, log, nodes, logger }: Replication) =>
  ({ signal, healthy }: Schedule, target: ClusterNode): Promise<void> =>
    drainParked(
      {
        cluster: settings.cluster,
        log,
        target,
        nodes,
        logger: logger.child({ node: target.name }),
        onHealthy: healthy,
      },
      signal,
    );

/** A node drops the slot of any peer that is away, if it keeps more WAL than this. */
export const releasedAboveBytes = ({ walBudgetBytes, walBudgetPolicy }: Replication['settings']): number =>
  walBudgetBytes > 0 && walBudgetPolicy === 'release' ? walBudgetBytes : Infinity;

export const releaseWal =
  ({ settings, nodes, view, logger }: Replication) =>
  (schedule: Schedule, origin: ClusterNode): Promise<void> => {
    const { cluster, learnerWalBytesMax } = settings;
    const budgetOf = (peer: string): number =>
      Math.min(
        releasedAboveBytes(settings),
        view.nodes.byName(peer)?.isLearner ? learnerWalBytesMax : Infinity,
      );
    return runWalBudget(
      { cluster, origin, nodes, budgetOf, logger: logger.child({ node: origin.name }) },
      schedule,
    );
  };
