/**
 * How a replicator uses leases: it takes them for work that must run once in the cluster, and ends the leases of
 * processes that are gone.
 */
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { PostgresLeaseNetwork } from './network.pg.ts';
import { LeaseStore, type WriterLease } from './store.ts';
import { hasCode } from '../platform/errors/error.ts';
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

export interface NeededLease {
  readonly resource: string;
  readonly checks: WorkChecks;
  /** SQL: whether there is work for a holder. */
  readonly neededSql: string;
  readonly signal: AbortSignal;
}

/**
 * One round of a loop whose work runs once in the cluster. If there is work and the lease is free, takes the lease and
 * runs `work`. Otherwise returns undefined. While there is no work, it opens no connection of its own.
 */
export async function holdIfNeeded<T>(
  options: OwnLeaseOptions,
  { resource, checks, neededSql, signal }: NeededLease,
  work: (lease: WriterLease) => Promise<T>,
): Promise<T | undefined> {
  const isFreeSql = `not exists (select from pgquorum.lease l where l.resource = '${resource}')`;
  if (!(await checks.isAny(`(${neededSql} and ${isFreeSql})`))) return undefined;
  await using leases = ownLeases(options);
  const outcome = await leases.tryAcquire(resource, { signal }).catch((cause: unknown) => {
    // Without a majority of the voters, no lease can be granted. That is not an error here, because the health check
    // reports it.
    if (signal.aborted || hasCode(cause, 'replicas_unavailable')) return null;
    throw cause;
  });
  return outcome?.kind === 'granted' ? await work(outcome.lease) : undefined;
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
