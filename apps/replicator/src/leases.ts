/** The loops that work with leases, configured by the settings. */
import { ownLeases, runLeaseReaper } from '#core/leases/index.pg.ts';
import { runWriter } from '#core/writer/index.pg.ts';
import { ShardPlacement } from '#core/topology/index.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { ttlMsOf, type Replication } from '#host/replicator/replication.ts';

export const endGoneLeases =
  ({ nodes, settings: { cluster } }: Replication) =>
  async (schedule: Schedule, node: ClusterNode): Promise<void> => {
    await using store = ownLeases({ cluster, node, nodes });
    await runLeaseReaper(node, store, schedule);
  };

/**
 * Holds the writer leases of a node's shards. This loop keeps running when nodes join or leave, because a restart would
 * lose the leases.
 */
export const writeShards =
  (r: Replication) =>
  (schedule: Schedule, node: ClusterNode): Promise<void> => {
    const { settings } = r;
    let placed = { nodes: r.nodes, placement: new ShardPlacement(r.nodes, settings) };
    return runWriter(
      {
        cluster: settings.cluster,
        node,
        get nodes() {
          return r.nodes;
        },
        get placement() {
          if (placed.nodes !== r.nodes)
            placed = { nodes: r.nodes, placement: new ShardPlacement(r.nodes, settings) };
          return placed.placement;
        },
        canServe: (name, collections) => {
          const peer = r.view.nodes.byName(name);
          return (
            peer?.takesWrites === true &&
            !collections.some((collection) => r.view.nodes.lacks(peer, collection))
          );
        },
        ttlMs: ttlMsOf(settings),
        writers: r.writers,
        logger: r.logger.child({ node: node.name }),
      },
      schedule,
    );
  };
