/** The loop that runs the schedule of backups, with its metrics. */
import { runBackupSchedule } from './schedule/scheduler.pg.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Replication } from '#host/replicator/replication.ts';

export const scheduleBackups =
  ({ nodes, settings, logger, metrics: { backups } }: Replication) =>
  (schedule: Schedule, node: ClusterNode): Promise<void> =>
    runBackupSchedule(
      {
        cluster: settings.cluster,
        node,
        nodes,
        settings,
        logger: logger.child({ node: node.name }),
        onHappened: (happened) => backups.happened.inc({ happened }),
        onRuns: (runs) => {
          if (runs === null) backups.lastAt.remove({ node: node.name });
          else
            backups.lastAt.set({ node: node.name }, runs.last ? Date.parse(runs.last.startedAt) / 1000 : 0);
        },
      },
      schedule,
    );
