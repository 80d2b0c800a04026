/** The work of each kind of job. */
import { resizeWork } from '#core/membership/resize/resize-work.pg.ts';
import { attachJob } from '#core/schema/attach/attach-progress.ts';
import { attachWork } from '#core/schema/attach/attach-job.pg.ts';
import { attachSchemaWork } from '#core/schema/whole/job.pg.ts';
import { attachSchemaJob } from '#core/schema/whole/request.ts';
import { backupJob } from '#core/backup/take/backup-job.ts';
import { backupWork } from '#core/backup/take/backup-work.pg.ts';
import { verifyBackupJob } from '#core/backup/verify/verify-job.ts';
import { verifyBackupWork } from '#core/backup/verify/verify-work.pg.ts';
import { bulkDecisionJob, bulkDecisionWork } from '#core/data/conflicts/bulk-decision.pg.ts';
import { changeRowsWork, deleteRowsJob, patchRowsJob } from '#core/data/rows/change-job.pg.ts';
import type { JobWorks } from '#core/jobs/job.ts';
import { indexJob, indexWork } from '#core/schema/ddl/index-job.pg.ts';
import { ddlJob } from '#core/schema/ddl/ddl-job.ts';
import { ddlWork } from '#core/schema/ddl/ddl-job.pg.ts';
import { addReplicaWork } from '#core/membership/joining/add-work.pg.ts';
import { addReplicaJob, removeReplicaJob, resizeJob } from '#core/cluster/topology/replica-request.ts';
import { removeReplicaWork, type RemoveWorkOptions } from '#core/membership/leaving/remove-work.pg.ts';
import {
  changeFactorWork,
  moveWork,
  rebalanceWork,
  takeShardsWork,
  type ShardJobSettings,
} from '#core/shards/moves/jobs.pg.ts';
import { preflightJob, preflightWork } from '#core/membership/preflight/preflight.pg.ts';
import { restoreJob } from '#core/backup/restore/restore-job.ts';
import { restoreWork } from '#core/backup/restore/restore.pg.ts';
import { syncJob, syncWork } from '#core/replication/resync/sync-job.pg.ts';
import { verifyJob, verifyWork } from '#core/replication/verify/verify-job.pg.ts';
import { changeFactorJob, moveJob, rebalanceJob, takeShardsJob } from '#core/shards/moves/jobs.ts';
import { throwAwayNodes } from '#embedded/throw-away.pg.ts';
import { deleteTopicsOf, readTopicToEnd } from './change-log.ts';
import type { Replication } from './tokens.ts';
import { reembedWork } from '#core/data/embedding/reembed.pg.ts';
import { reembedJob } from '#core/data/embedding/reembed.ts';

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
    ...ddlJob.runBy(ddlWork),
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
