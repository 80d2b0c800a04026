/** Maps each kind of job to the function that executes it. */
import {
  addReplicaWork,
  preflightJob,
  preflightWork,
  promoteWork,
  removeReplicaWork,
  resizeWork,
  type RemoveWorkOptions,
} from '#core/membership/index.pg.ts';
import { indexJob, indexWork } from '#core/ddl/index.pg.ts';
import { bulkDecisionJob, bulkDecisionWork } from '#core/conflicts/index.pg.ts';
import { changeRowsWork, deleteRowsJob, patchRowsJob } from '#core/rows/index.pg.ts';
import type { JobWorks } from '#core/jobs/job.ts';
import { addReplicaJob, promoteJob, removeReplicaJob, resizeJob } from '#core/topology/index.ts';
import {
  changeFactorWork,
  moveWork,
  rebalanceWork,
  takeShardsWork,
  type ShardJobSettings,
} from '#core/rebalancing/index.pg.ts';
import { syncJob, syncWork, verifyJob, verifyWork } from '#core/replication/index.pg.ts';
import { changeFactorJob, moveJob, rebalanceJob, takeShardsJob } from '#core/rebalancing/index.ts';
import { deleteTopicsOf, readTopicToEnd } from '#host/replicator/change-log.ts';
import type { Replication } from '#host/replicator/replication.ts';

export function shardSettings({ settings, limiters, logger }: Replication): ShardJobSettings {
  const { cluster, rebalance, rebalanceAfterMs, resyncKeysPerS: keysPerSecond } = settings;
  return { cluster, logger, placement: settings, keysPerSecond, limiters, rebalance, rebalanceAfterMs };
}

export function jobWorks(r: Replication): JobWorks {
  const { settings, log, limiters, logger } = r;
  const { cluster, clockDriftMaxMs, connectionsPerNode, openTransactionsMax, applyLanes } = settings;
  const needs = {
    cluster,
    log,
    clockDriftMaxMs,
    connectionsPerNode,
    openTransactionsMax,
    applyLanes,
    replicationFactor: settings.replicationFactor,
  };
  const shards = shardSettings(r);
  const rows = changeRowsWork({
    settings,
    logger,
    onChanged: (job, count) => r.metrics.rowsChanged.inc(job, count),
  });
  const ofKafka: Partial<RemoveWorkOptions> = {
    readToEnd: (...what) => readTopicToEnd({ settings }, ...what),
    deleteTopics: (node) => deleteTopicsOf({ settings }, node),
  };
  const works = {
    add: addReplicaWork(needs, settings.pgBin),
    takeShards: takeShardsWork(shards),
    remove: removeReplicaWork({ ...shards, ...(log === 'kafka' && ofKafka) }),
  };
  return {
    ...addReplicaJob.runBy(works.add),
    ...deleteRowsJob.runBy(rows),
    ...patchRowsJob.runBy(rows),
    ...indexJob.runBy(indexWork),
    ...moveJob.runBy(moveWork(shards)),
    ...preflightJob.runBy(preflightWork(needs)),
    ...promoteJob.runBy(promoteWork({ cluster, logger, limiters })),
    ...removeReplicaJob.runBy(works.remove),
    ...resizeJob.runBy(resizeWork(works)),
    ...changeFactorJob.runBy(changeFactorWork(shards)),
    ...rebalanceJob.runBy(rebalanceWork(shards)),
    ...takeShardsJob.runBy(works.takeShards),
    ...bulkDecisionJob.runBy(bulkDecisionWork(settings)),
    ...syncJob.runBy(syncWork()),
    ...verifyJob.runBy(verifyWork({ cluster, logger, limiters })),
    ...(Object.assign({}, ...r.parts.map(({ jobs }) => jobs?.(r))) as JobWorks),
  };
}
