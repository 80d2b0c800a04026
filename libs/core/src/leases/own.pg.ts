/**
 * How a replicator uses leases: it takes them for work that must run once in the cluster, and ends the leases of
 * processes that are gone.
 */
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { PostgresLeaseNetwork } from './network.pg.ts';
import { LeaseStore } from './store.ts';
import { every, type Schedule } from '../platform/loops.ts';
import { WorkChecks } from '../postgres/work-checks.pg.ts';

export interface OwnLeaseOptions {
  readonly cluster: string;
  /** The node for which the work is done. Its name is used as the name of the holder. */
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

/** After a restart of its server, a node still has the leader of before. */
const hasWorkSql = `(exists (select from pgquorum.topology t
    where t.leader = t.member and t.current_since = pg_postmaster_start_time())
  and exists (select from pgquorum.lease_session))`;

/**
 * The loop `leases` of a replicator. While its node leads, it ends the leases of processes that are gone. A process
 * that waits for a lease also ends that lease if its holder is gone, and does so sooner. This loop is for the leases
 * that nobody waits for.
 */
export async function runLeaseReaper(
  node: ClusterNode,
  store: LeaseStore,
  schedule: Schedule,
): Promise<void> {
  await using checks = WorkChecks.on(node.address);
  await every(schedule, async () => {
    if (await checks.isAny(hasWorkSql)) await store.endGone();
  });
}
