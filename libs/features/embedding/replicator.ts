import { endpointsOf } from '#core/platform/secrets/secrets.ts';
import { ttlMsOf, type MakeReplicatorPart } from '#host/replicator/replication.ts';
import { Embedders } from './embedders/embedders.ts';
import { runEmbedder } from './embedders/loop.pg.ts';
import { reembedWork } from './embedders/reembed.pg.ts';
import { reembedJob } from './embedders/reembed.ts';

export const replicatorPart: MakeReplicatorPart = (settings, registry) => {
  const embedders = new Embedders(
    endpointsOf(settings, (of) => of.embedders),
    registry,
  );
  const lease = { cluster: settings.cluster, ttlMs: ttlMsOf(settings) };
  return {
    loops: [
      {
        name: 'embedder',
        everyMs: 1000,
        does: 'finds the rows that wait for an embedding; while it holds the lease, embeds those of all nodes',
        run:
          ({ nodes, logger }) =>
          (schedule, node) =>
            runEmbedder(
              { ...lease, node, nodes, embedders, logger: logger.child({ node: node.name }) },
              schedule,
            ),
      },
    ],
    jobs: () => reembedJob.runBy(reembedWork),
  };
};
