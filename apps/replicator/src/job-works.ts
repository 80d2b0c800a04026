/** Maps each kind of job to the function that executes it. */
import {
  addReplicaWork,
  preflightJob,
  preflightWork,
  removeReplicaWork,
  resizeWork,
  type RemoveWorkOptions,
} from '#core/membership/index.pg.ts';
import { attachJob } from '#features/attach/table/attach-progress.ts';
import { attachSchemaJob } from '#features/attach/schema/request.ts';
import { attachSchemaWork } from '#features/attach/schema/job.pg.ts';
import { attachWork } from '#features/attach/table/attach-job.pg.ts';
import { indexJob, indexWork } from '#core/ddl/index.pg.ts';
import { backupJob } from '#features/backup/take/backup-job.ts';
import { restoreJob } from '#features/backup/restore/restore-job.ts';
import { verifyBackupJob } from '#features/backup/verify/verify-job.ts';
import { backupWork } from '#features/backup/take/backup-work.pg.ts';
import { restoreWork } from '#features/backup/restore/restore.pg.ts';
import { verifyBackupWork } from '#features/backup/verify/verify-work.pg.ts';
import { bulkDecisionJob, bulkDecisionWork } from '#core/conflicts/index.pg.ts';
import { changeRowsWork, deleteRowsJob, patchRowsJob } from '#core/rows/index.pg.ts';
import { reembedWork } from '#features/embedding/embedders/reembed.pg.ts';
import type { JobWorks } from '#core/jobs/job.ts';
import { addReplicaJob, removeReplicaJob, resizeJob } from '#core/topology/index.ts';
import {
  changeFactorWork,
  moveWork,
  rebalanceWork,
  takeShardsWork,
  type ShardJobSettings,
} from '#core/rebalancing/index.pg.ts';
import { syncJob, syncWork, verifyJob, verifyWork } from '#core/replication/index.pg.ts';
import { changeFactorJob, moveJob, rebalanceJob, takeShardsJob } from '#core/rebalancing/index.ts';
import { throwAwayNodes } from '#local-cluster/throw-away.pg.ts';
import { deleteTopicsOf, readTopicToEnd } from '#host/replicator/change-log.ts';
import type { Replication } from '#host/replicator/replication.ts';
import { reembedJob } from '#features/embedding/embedders/reembed.ts';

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
    ...attachJob.runBy(attachWork({ cluster, logger, limiters })),
    ...attachSchemaJob.runBy(attachSchemaWork({ cluster, logger, limiters, pgBin: settings.pgBin })),
    ...backupJob.runBy(backupWork({ settings, logger })),
    ...verifyBackupJob.runBy(verifyBackupWork({ settings, logger, startNode: throwAwayNodes(settings) })),
    ...deleteRowsJob.runBy(rows),
    ...patchRowsJob.runBy(rows),
    ...indexJob.runBy(indexWork),
    ...moveJob.runBy(moveWork(shards)),
    ...preflightJob.runBy(preflightWork(needs)),
    ...reembedJob.runBy(reembedWork),
    ...removeReplicaJob.runBy(works.remove),
    ...resizeJob.runBy(resizeWork(works)),
    ...changeFactorJob.runBy(changeFactorWork(shards)),
    ...rebalanceJob.runBy(rebalanceWork(shards)),
    ...takeShardsJob.runBy(works.takeShards),
    ...bulkDecisionJob.runBy(bulkDecisionWork(settings)),
    ...restoreJob.runBy(restoreWork({ settings, logger })),
    ...syncJob.runBy(syncWork()),
    ...verifyJob.runBy(verifyWork({ cluster, logger, limiters })),
  };
}
