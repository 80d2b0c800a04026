/** A process that runs the verifications of the first node, for tests that kill it. */
import { runJobs } from '#core/jobs/runner.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { verifyJob, verifyWork } from '#core/replication/verify/verify-job.pg.ts';

const { cluster, nodes } = JSON.parse(process.argv[2]!) as { cluster: string; nodes: ClusterNode[] };
const logger = createLogger({ app: 'test', level: 'error' });
process.on('disconnect', () => process.exit(1)); // the test has ended
await runJobs(
  {
    home: nodes[0]!,
    nodes,
    // Pages of one key make the verification slow enough to be killed in the middle.
    works: verifyJob.runBy(verifyWork({ cluster, logger, pageKeys: 1 })),
    atOnceMax: 1,
    logger,
  },
  { everyMs: 500, signal: new AbortController().signal },
);
