/** Leases for pgquorum's own work that must run once in the cluster. */
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { PostgresLeaseNetwork } from './network.pg.ts';
import { LeaseStore } from './store.ts';

export interface OwnLeaseOptions {
  readonly cluster: string;
  /** The node for which the work is done. It is the name of the holder. */
  readonly node: Pick<ClusterNode, 'name'>;
  readonly nodes: readonly ClusterNode[];
  readonly ttlMs?: number;
}

/** The store opens no connection until it is used. The caller must dispose of it. */
export function ownLeases(options: OwnLeaseOptions): LeaseStore {
  const { cluster, node, ttlMs } = options;
  const network = new PostgresLeaseNetwork(cluster, () => options.nodes.map(({ address }) => address));
  return new LeaseStore(network, { holder: node.name, ttlMs, isOwn: true });
}
