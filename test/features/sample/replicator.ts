/** The loop runs once for each served node. After an error, the replicator logs it and starts the loop again. */
import { every } from '#core/platform/loops.ts';
import { Gauge } from '#core/platform/observability/metrics.ts';
import type { MakeReplicatorPart } from '#host/replicator/replication.ts';
import { countJob, countOn, countWork } from './count.pg.ts';

export const replicatorPart: MakeReplicatorPart = (settings, registry) => {
  const largeObjects = new Gauge({
    name: 'pgquorum_large_objects',
    help: 'The number of large objects of a node.',
    labelNames: ['node'],
    registers: [registry],
  });
  return {
    loops: [
      {
        name: 'large-objects',
        alone: true,
        everyMs: settings.sampleIntervalMs,
        does: 'counts its large objects',
        run: () => (schedule, node) =>
          every(schedule, async () => largeObjects.set({ node: node.name }, await countOn(node.address))),
      },
    ],
    jobs: () => countJob.runBy(countWork),
  };
};
