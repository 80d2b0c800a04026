/** Runs the custom resolvers of collections for the shards whose primary is a given node. */
import { ShardPlacement } from '#core/cluster/topology/shard-placement.ts';
import { ResolverModules } from '#core/data/conflicts/resolver-modules.ts';
import { runResolvers } from '#core/data/conflicts/resolvers.pg.ts';
import type { Turns } from '#core/platform/turns.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Replication } from './tokens.ts';

export function resolveConflicts({ nodes, view, settings, logger, metrics }: Replication) {
  // Chooses the primary as gateways do: the first live node in the shard's order.
  const placement = new ShardPlacement(nodes, settings);
  return async (turns: Turns, node: ClusterNode): Promise<void> => {
    // Each node has resolver threads of its own. If a resolver hangs, its thread is ended, and this must not affect
    // other nodes.
    await using modules = new ResolverModules({
      folder: settings.resolversDir,
      timeoutMs: settings.resolverTimeoutMs,
      memoryBytesMax: settings.resolverMemoryBytesMax,
    });
    await runResolvers(
      {
        node,
        isPrimary: (collection, shard) =>
          (collection.writers === undefined
            ? view.nodes.firstUp(placement.replicasOf(collection, shard))?.name
            : collection.writers.byShard[shard]?.node) === node.name,
        modules,
        timeoutMs: settings.resolverTimeoutMs,
        logger: logger.child({ node: node.name }),
        onResolved: (collection, records) => metrics.resolved.inc({ node: node.name, collection }, records),
        onFailed: (collection) => metrics.resolverFailures.inc({ node: node.name, collection }),
      },
      turns,
    );
  };
}
