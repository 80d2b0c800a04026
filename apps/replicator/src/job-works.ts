/** The work of each kind of job. The keys are the kinds that `startJob` accepts. */
import { attachJob, attachWork } from '#core/cluster/attach/attach-job.pg.ts';
import { settleConflictsJob, settleConflictsWork } from '#core/gateway/conflicts/settle-many.pg.ts';
import type { JobWork } from '#core/jobs/job.ts';
import { indexJob, indexWork } from '#core/cluster/ddl/defined-index.pg.ts';
import { importIndexJob, importIndexWork } from '#core/cluster/ddl/import-index.pg.ts';
import { ddlJob, ddlWork } from '#core/cluster/ddl/work.pg.ts';
import { addReplicaWork } from '#core/cluster/membership/add-work.pg.ts';
import { addReplicaJob, removeReplicaJob } from '#core/cluster/membership/replica-request.ts';
import { removeReplicaWork } from '#core/cluster/membership/remove-work.pg.ts';
import { moveJob, takeShardsJob } from '#core/cluster/shards/move-request.ts';
import { moveWork } from '#core/cluster/shards/move.pg.ts';
import { takeShardsWork } from '#core/cluster/shards/spread.pg.ts';
import { rebalanceJob } from '#core/cluster/rebalance/state.ts';
import { rebalanceWork } from '#core/cluster/rebalance/work.pg.ts';
import { preflightWork } from '#core/cluster/preflight/preflight.pg.ts';
import { syncWork } from '#core/replication/resync/sync-job.pg.ts';
import { verifyWork } from '#core/replication/verify/verify-job.pg.ts';
import { deleteTopicsOf, readTopicToEnd } from './change-log.ts';
import type { Replication } from './tokens.ts';

export function jobWorks({ settings, log, paces, logger }: Replication): Readonly<Record<string, JobWork>> {
  const { cluster, clockDriftMaxMs, connectionsPerNode, rebalance, rebalanceAfterMs } = settings;
  const needs = { cluster, log, clockDriftMaxMs, connectionsPerNode };
  const shards = { cluster, logger, placement: settings, keysPerSecond: settings.resyncKeysPerS, paces };
  return {
    [addReplicaJob]: addReplicaWork(needs),
    [attachJob]: attachWork({ cluster, logger, paces }),
    [ddlJob]: ddlWork,
    [importIndexJob]: importIndexWork,
    [indexJob]: indexWork,
    [moveJob]: moveWork(shards),
    preflight: preflightWork(needs),
    [removeReplicaJob]: removeReplicaWork({
      ...shards,
      ...(log === 'kafka'
        ? {
            readToEnd: (...what) => readTopicToEnd({ settings }, ...what),
            deleteTopics: (node) => deleteTopicsOf({ settings }, node),
          }
        : {}),
    }),
    [rebalanceJob]: rebalanceWork({ ...shards, rebalance, rebalanceAfterMs }),
    [takeShardsJob]: takeShardsWork({ ...shards, rebalance, rebalanceAfterMs }),
    [settleConflictsJob]: settleConflictsWork(settings),
    sync: syncWork(),
    verify: verifyWork({ cluster, logger, paces }),
  };
}
