/** The loop that archives the changes of a node in files, for point-in-time restore. */
import { runArchives } from '#features/backup/archive/keeper.pg.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Replication } from '#host/replicator/replication.ts';

export const archiveChanges =
  ({ settings, logger, metrics }: Replication) =>
  (schedule: Schedule, node: ClusterNode): Promise<void> =>
    runArchives(
      {
        node,
        settings,
        logger: logger.child({ node: node.name }),
        onFile: (bytes) => metrics.archived.inc({ node: node.name }, bytes),
      },
      schedule,
    );
