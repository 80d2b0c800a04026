/** A process that runs the jobs of one node, for tests that kill it. */
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { runJobs } from '#core/jobs/runner.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { steps } from './steps.ts';

const address = JSON.parse(process.argv[2]!) as NodeAddress;
const home = { name: address.name, number: 1, spare: 2, address } as unknown as ClusterNode;
process.on('disconnect', () => process.exit(1)); // the test has ended
await runJobs(
  {
    home,
    nodes: [home],
    works: { steps },
    atOnceMax: 2,
    logger: createLogger({ app: 'test', level: 'warn' }),
  },
  { everyMs: 500, signal: new AbortController().signal },
);
