/** The work of each kind of job. The keys are the kinds that `startJob` accepts. */
import { attachJob, attachWork } from '#core/schema/attach/attach-job.pg.ts';
import { settleConflictsJob, settleConflictsWork } from '#core/data/conflicts/settle-many.pg.ts';
import type { JobWork } from '#core/jobs/job.ts';
import { indexJob, indexWork } from '#core/schema/ddl/defined-index.pg.ts';
import { importIndexJob, importIndexWork } from '#core/schema/ddl/import-index.pg.ts';
import { ddlJob, ddlWork } from '#core/schema/ddl/work.pg.ts';
import { addReplicaWork } from '#core/membership/joining/add-work.pg.ts';
import { addReplicaJob, removeReplicaJob } from '#core/cluster/topology/replica-request.ts';
import { removeReplicaWork } from '#core/membership/leaving/remove-work.pg.ts';
import { moveJob, takeShardsJob } from '#core/shards/moves/move-request.ts';
import { moveWork } from '#core/shards/moves/move.pg.ts';
import { takeShardsWork } from '#core/shards/moves/spread.pg.ts';
import { rebalanceJob } from '#core/shards/plan/state.ts';
import { rebalanceWork } from '#core/shards/rebalance/work.pg.ts';
import { preflightWork } from '#core/membership/preflight/preflight.pg.ts';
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
