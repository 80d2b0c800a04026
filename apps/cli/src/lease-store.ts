/** The commands use the databases and no gateway. So they need no key, and a lease ends with their process. */
import { PostgresLeaseNetwork, processHolder } from '#core/cluster/leases/network.pg.ts';
import { LeaseStore } from '#core/cluster/leases/store.ts';
import { nodesOf } from './node-list.ts';
import { readSettings } from './settings.ts';

export async function openLeaseStore(ttlMs?: number): Promise<LeaseStore> {
  const settings = readSettings();
  const network = new PostgresLeaseNetwork(settings.cluster, await nodesOf(settings));
  return new LeaseStore(network, { holder: processHolder(), ttlMs });
}
