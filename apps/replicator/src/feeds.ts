/** With Kafka: feeds a node's topic from its WAL. */
import { requireConfirmed } from '#core/changelog/index.pg.ts';
import { beginFeed } from '#core/membership/index.pg.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { runResyncedFeed } from '#core/replication/index.pg.ts';
import { openWal, openAppender } from '#host/replicator/change-log.ts';
import type { Replication } from '#host/replicator/replication.ts';

type NodeLoop = (schedule: Schedule, origin: ClusterNode) => Promise<void>;

export const feedTopic =
  (r: Replication): NodeLoop =>
  async ({ signal, healthy }, origin) => {
    const { settings, metrics, logger } = r;
    await requireConfirmed(origin, signal);
    if (r.isMoved) await beginFeed(origin);
    const onLost = (lacksMore: boolean): void =>
      logger.warn(
        { node: origin.name },
        lacksMore
          ? 'the topic has lost more than the changes of the last minute: all nodes that read it are resynced, ' +
              'but other consumers miss changes'
          : 'the topic has lost messages at its end: sending them again',
      );
    await runResyncedFeed(
      {
        cluster: settings.cluster,
        origin,
        openReader: (start) => openWal(r, origin, start, { feeds: true }),
        openAppender: (control) => openAppender(r, origin, control),
        batchSize: settings.batchSize,
        idleProgressMs: 1000,
        onHealthy: healthy,
        sent: { onLost },
        onFed: (changes) => metrics.fed.inc({ origin: origin.name }, changes),
      },
      signal,
    );
  };
