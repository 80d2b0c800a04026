/** A cluster with a gateway and a replicator in the test's process, and lease stores for it. */
import { PostgresLeaseNetwork } from '#core/cluster/leases/network.pg.ts';
import { LeaseStore, type Granted, type Held, type WriterLease } from '#core/cluster/leases/store.ts';
import { isCurrent } from '#core/cluster/control/lease-tables.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { settingsFor, startGateway, type NodeUrl, type TestGateway } from '../support/gateway-fixture.ts';

export interface LeaseScene extends AsyncDisposable {
  readonly fresh: FreshNodes;
  readonly gateway: TestGateway;
  /** What the replicator has logged. */
  readonly log: readonly string[];
  /** The scene closes it. With `nodes`, it connects to these addresses. */
  store(
    holder: string,
    options?: { readonly ttlMs?: number; readonly nodes?: readonly NodeUrl[] },
  ): LeaseStore;
}

export async function leaseScene(count = 3): Promise<LeaseScene> {
  const fresh = await freshNodes({ count });
  const { cluster } = fresh;
  const gateway = await startGateway({ nodes: fresh.nodes, cluster });
  const log: string[] = [];
  const logger = createLogger({ app: 'test', level: 'info', write: (line) => log.push(line) });
  const replicator = await startReplicator(settingsFor(fresh.nodes, cluster), logger);
  for (const node of fresh.nodes)
    await eventually(`${node.name} takes part in leases`, () =>
      withConnection(node, { application: 'a test' }, isCurrent),
    );
  const stores: LeaseStore[] = [];
  return {
    fresh,
    gateway,
    log,
    store: (holder, { ttlMs = 60_000, nodes = fresh.nodes } = {}) => {
      const network = new PostgresLeaseNetwork(
        cluster,
        nodes.map((node) => ({ ...node, weight: 1 })),
      );
      stores.push(new LeaseStore(network, { holder, ttlMs }));
      return stores.at(-1)!;
    },
    [Symbol.asyncDispose]: async () => {
      await Promise.all(stores.map((store) => store.close()));
      await gateway[Symbol.asyncDispose]();
      await replicator.close();
      await fresh[Symbol.asyncDispose]();
    },
  };
}

export async function granted(acquiring: Promise<Granted | Held>): Promise<WriterLease> {
  const outcome = await acquiring;
  if (outcome.kind === 'held') throw new Error(`${outcome.by.holder} holds ${outcome.by.resource}`);
  return outcome.lease;
}
