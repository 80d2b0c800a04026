/** The loops that run the schedule and archive the changes of a node, and the jobs of backups and restores. */
import { runBackupSchedule } from './schedule/scheduler.pg.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Replication, MakeReplicatorPart } from '#host/replicator/replication.ts';
import { throwAwayNodes } from '#local-cluster/throw-away.pg.ts';
import { Counter, Gauge, type Registry } from '#core/platform/observability/metrics.ts';
import { runArchives } from './archive/keeper.pg.ts';
import { backupJob } from './take/backup-job.ts';
import { restoreJob } from './restore/restore-job.ts';
import { verifyBackupJob } from './verify/verify-job.ts';
import { backupWork } from './take/backup-work.pg.ts';
import { restoreWork } from './restore/restore.pg.ts';
import { verifyBackupWork } from './verify/verify-work.pg.ts';

export const replicatorPart: MakeReplicatorPart = (_settings, registry) => ({
  loops: [
    {
      name: 'backups',
      everyMs: 1000,
      does: 'while the node leads: starts the backups of the schedule, and removes old ones',
      run: scheduleBackups(backupScheduleMetrics(registry)),
    },
    {
      name: 'archive',
      alone: true,
      everyMs: (settings) => Math.min(1000, settings.archiveIntervalMs),
      does: 'copies its changes to the backup target, while it has the slot of a scheduled backup',
      run: archiveChanges(archivedCounter(registry)),
    },
  ],
  jobs: ({ settings, logger }) => ({
    ...backupJob.runBy(backupWork({ settings, logger })),
    ...verifyBackupJob.runBy(verifyBackupWork({ settings, logger, startNode: throwAwayNodes(settings) })),
    ...restoreJob.runBy(restoreWork({ settings, logger })),
  }),
});

const scheduleBackups =
  (backups: ReturnType<typeof backupScheduleMetrics>) =>
  ({ nodes, settings, logger }: Replication) =>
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

const archiveChanges =
  (archived: Counter<'node'>) =>
  ({ settings, logger }: Replication) =>
  (schedule: Schedule, node: ClusterNode): Promise<void> =>
    runArchives(
      {
        node,
        settings,
        logger: logger.child({ node: node.name }),
        onFile: (bytes) => archived.inc({ node: node.name }, bytes),
      },
      schedule,
    );

const archivedCounter = (registry: Registry): Counter<'node'> =>
  new Counter({
    name: 'pgquorum_archive_bytes_total',
    help: 'Compressed bytes of changes that were written to the backup target.',
    labelNames: ['node'],
    registers: [registry],
  });

const backupScheduleMetrics = (registry: Registry) => ({
  happened: new Counter({
    name: 'pgquorum_scheduled_backups_total',
    help: 'Backups of the schedule that this process has seen started, finished or failed, or has removed.',
    labelNames: ['happened'] as const,
    registers: [registry],
  }),
  lastAt: new Gauge({
    name: 'pgquorum_last_backup_timestamp_seconds',
    help: 'When the last good backup of the schedule began; 0 = none yet. Only the leader has a value.',
    labelNames: ['node'] as const,
    registers: [registry],
  }),
});
