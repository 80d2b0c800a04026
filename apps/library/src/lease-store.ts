/** Leases for a program that connects to the nodes directly. A lease ends as soon as the holder's process ends. */
import { PostgresLeaseNetwork, processHolder } from '#core/leases/index.pg.ts';
import { LeaseStore as AnyLeaseStore } from '#core/leases/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { settingsOf, type ReplicaAddress, type ReplicationConfig } from './replication-config.ts';

export interface LeaseStoreConfig {
  /** Addresses of nodes. One is enough, because each node knows the addresses of the others. */
  readonly nodes: readonly ReplicaAddress[];
  readonly cluster?: string;
  /** The holder's name, shown to people and used in transfers. Default: the host name and the process id. */
  readonly holder?: string;
  /** If the process is frozen or cut off for this long, it loses its leases. Default: 10 seconds. */
  readonly ttlMs?: number;
}

export class LeaseStore extends AnyLeaseStore {
  /** Connects when it is first used. Throws `settings_invalid` if the nodes or the cluster are not valid. */
  constructor({ nodes, cluster, holder = processHolder(), ttlMs }: LeaseStoreConfig) {
    const settings = settingsOf({ nodes, cluster });
    if (settings.nodes === undefined)
      throw new PgquorumError(
        'settings_invalid',
        'nodes: is required; LeaseStore.discover finds them in DNS',
      );
    super(new PostgresLeaseNetwork(settings.cluster, settings.nodes), { holder, ttlMs });
  }

  /** Finds the nodes in DNS. */
  static async discover(
    config: Omit<LeaseStoreConfig, 'nodes'> & Required<Pick<ReplicationConfig, 'discovery'>>,
  ): Promise<LeaseStore> {
    const { listedNodes } = await import('#core/membership/discovery/discover.pg.ts');
    const { discovery, cluster } = config;
    // Warnings about skipped DNS records are ignored: any one node knows the addresses of all others.
    const nodes = await listedNodes(settingsOf({ discovery, cluster }), () => undefined);
    return new LeaseStore({ ...config, nodes });
  }
}
