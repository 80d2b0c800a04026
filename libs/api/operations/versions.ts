/** The version of the cluster, the releases of its processes, and its move to Kafka. */
import { z } from 'zod';
import type { VersionsView } from '#core/health/index.pg.ts';
import { operations } from '../operation.ts';
import { answer, nothing, seesCluster, shows, time } from '../schemas.ts';

const running = z
  .object({
    id: z.string(),
    application: z.enum(['gateway', 'replicator']),
    host: z.string(),
    pid: z.int(),
    release: z.string().describe('The release of pgquorum that it runs.'),
    version: z.int().describe('The highest cluster version that it knows.'),
    startedAt: time,
  })
  .meta({ id: 'RunningProcess' });
const versions = shows<VersionsView>()(
  z
    .object({
      clusterVersion: z.int().describe('Says which commands and formats the processes may write.'),
      processes: z.array(running).describe('A process that was killed stays for 30 s.'),
      unreachable: z.array(z.string()).describe('Processes that report to these nodes may be missing.'),
    })
    .meta({ id: 'Versions' }),
);

export const versionOperations = operations('cluster', {
  getVersions: {
    summary: 'The cluster version, and the release of each running gateway and replicator.',
    guide: 'operating/upgrades.md#upgrading-pgquorum',
    http: 'GET /v1/cluster/versions',
    rpc: 'Cluster/GetVersions',
    client: 'cluster.versions',
    needs: seesCluster,
    topology: true,
    answers: answer('The versions.', versions),
  },
  raiseVersion: {
    summary: 'Ends an upgrade: raises the cluster version, if all processes know the new one.',
    guide: 'operating/upgrades.md#upgrading-pgquorum',
    http: 'POST /v1/cluster/versions/raise',
    rpc: 'Cluster/RaiseVersion',
    client: 'cluster.raiseVersion',
    repeatable: true,
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'version.raise', fields: [] },
    answers: answer('The cluster has the highest version that its processes know.', versions),
  },
  moveToKafka: {
    summary:
      'Decides to move from the WAL to Kafka. Replicators that are then restarted with brokers do the move.',
    guide: 'guides/changes.md#kafka',
    http: 'POST /v1/cluster/move-to-kafka',
    rpc: 'Cluster/MoveToKafka',
    client: 'cluster.moveToKafka',
    repeatable: true,
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'log.move', fields: [] },
    answers: nothing,
  },
});
