/** Lease stores of a test cluster. */
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { LeaseStore, type Granted, type Held, type WriterLease } from '#core/leases/store.ts';
import { isCurrent } from '#core/topology/control/lease-tables.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { NodeUrl } from '../support/gateway-fixture.ts';

export const leaseCluster = async (count = 3): Promise<Cluster> => withLeases(await startCluster({ count }));

/** Resolves when all nodes take part in leases. */
export async function withLeases(cluster: Cluster): Promise<Cluster> {
  for (const node of cluster.nodes)
    await eventually(`${node.name} takes part in leases`, () =>
      withConnection(node, { application: 'a test' }, isCurrent),
    );
  return cluster;
}

/** Creates a lease store, which is closed with the cluster. `nodes` overrides the addresses that it connects to. */
export function storeOf(
  cluster: Cluster,
  holder: string,
  {
    ttlMs = 60_000,
    nodes = cluster.nodes,
  }: { readonly ttlMs?: number; readonly nodes?: readonly NodeUrl[] } = {},
): LeaseStore {
  const addresses = nodes.map((node) => ({ ...node, weight: 1 }));
  const store = new LeaseStore(new PostgresLeaseNetwork(cluster.name, addresses), { holder, ttlMs });
  cluster.use({ [Symbol.asyncDispose]: () => store.close() });
  return store;
}

export async function granted(acquiring: Promise<Granted | Held>): Promise<WriterLease> {
  const outcome = await acquiring;
  if (outcome.kind === 'held') throw new Error(`${outcome.by.holder} holds ${outcome.by.resource}`);
  return outcome.lease;
}
