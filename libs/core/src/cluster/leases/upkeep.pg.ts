/**
 * The loop `leases` of a replicator. While its node leads, it ends the leases of processes that are gone. Whoever waits
 * for a lease does that too, and sooner. This loop is for the leases that nobody waits for.
 */
import { every, type Turns } from '../../platform/turns.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import type { LeaseStore } from './store.ts';

const hasWorkSql = `(exists (select from pgquorum.topology t where t.leader = t.member)
  and exists (select from pgquorum.lease_session))`;

/** Runs until the signal aborts or an error occurs. */
export async function runLeaseUpkeep(node: ClusterNode, store: LeaseStore, turns: Turns): Promise<void> {
  await using checks = WorkChecks.on(node.address);
  await every(turns, async () => {
    if (await checks.isAny(hasWorkSql)) await store.endGone();
  });
}
