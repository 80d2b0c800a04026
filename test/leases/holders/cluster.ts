/** Real servers, one replicator process for each, and a gateway. Connections between them go through proxies. */
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { readMemberStatus } from '#core/cluster/control/tables.pg.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { AppProcess } from '../../harness/processes.ts';
import { FaultProxy } from '#embedded/fault-proxy.ts';
import { startGateway, type TestGateway } from '../../support/gateway-fixture.ts';

export const clusterName = 'leases';

export class FaultyCluster implements AsyncDisposable {
  readonly replicators = new Map<string, AppProcess>();
  gateway!: TestGateway;
  readonly #servers: Servers;
  readonly #links: { readonly from: string; readonly to: string; readonly proxy: FaultProxy }[] = [];

  private constructor(servers: Servers) {
    this.#servers = servers;
  }

  /** With `proxied`, the replicators and the gateway can be cut off from nodes. That costs processor time. */
  static async start({ count = 3, proxied = false } = {}): Promise<FaultyCluster> {
    const cluster = new FaultyCluster(await startServers({ count }));
    const addressesFor = async (who: string) => (proxied ? cluster.through(who) : cluster.addresses);
    try {
      await foundCluster({ nodes: cluster.addresses, cluster: clusterName, log: 'wal' });
      const nodes = await addressesFor('gateway');
      // On a busy machine, this process may be too slow for the first connections while it loads the gateway.
      cluster.gateway = await eventually('the gateway starts', () =>
        startGateway({ nodes, cluster: clusterName }),
      );
      for (const { name } of cluster.nodes) {
        const env = {
          PGQUORUM_NODES: JSON.stringify(await addressesFor(name)),
          PGQUORUM_CLUSTER: clusterName,
          PGQUORUM_REPLICATOR_NODES: name,
        };
        const replicator = new AppProcess('replicator', env, join(cluster.#servers.folder, `${name}.log`));
        cluster.replicators.set(name, replicator);
        replicator.start();
      }
      await cluster.isWhole();
      return cluster;
    } catch (cause) {
      await cluster[Symbol.asyncDispose]();
      throw cause;
    }
  }

  get nodes(): readonly TestServer[] {
    return this.#servers.nodes;
  }

  get addresses(): NodeAddress[] {
    return this.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  }

  /** The addresses of the nodes for one process. A replicator has the name of its node, and reaches that directly. */
  async through(from: string): Promise<NodeAddress[]> {
    return Promise.all(
      this.addresses.map(async (node) => {
        if (node.name === from) return node;
        const proxy = await FaultProxy.beforeUrl(node.url);
        proxy.hidesClose = true;
        this.#links.push({ from, to: node.name, proxy });
        return { ...node, url: proxy.through(node.url) };
      }),
    );
  }

  proxies(isMeant: (from: string, to: string) => boolean): FaultProxy[] {
    return this.#links.flatMap(({ from, to, proxy }) => (isMeant(from, to) ? proxy : []));
  }

  /** Waits until all nodes follow one leader, have caught up with the leases, and count as up for the gateway. */
  async isWhole(): Promise<void> {
    await eventually('all nodes take part', async () => {
      const views = await Promise.all(
        this.nodes.map((node) => withConnection(node, { application: 'a test' }, readMemberStatus)),
      );
      expect(views).toMatchObject(views.map(() => ({ isRunning: true, leader: views[0]!.leader ?? 'any' })));
      for (const node of this.nodes)
        expect(
          await query(node, 'select from pgquorum.topology where current_since = pg_postmaster_start_time()'),
        ).toHaveLength(1);
      expect((await this.gateway.send('GET', '/v1/cluster/nodes')).body).toMatchObject({
        items: this.nodes.map(() => ({ breaker: 'closed' })),
      });
      return true;
    });
  }

  async create(name: string, more: object): Promise<void> {
    const body = { dimension: 2, index: { type: 'none' }, conflicts: { strategy: 'vector-clock' }, ...more };
    expect(await this.gateway.send('PUT', `/v1/collections/${name}`, { body })).toMatchObject({
      status: 201,
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.replicators.values()].map((replicator) => replicator.kill('SIGKILL')));
    for (const { proxy } of this.#links) await proxy[Symbol.asyncDispose]();
    await this.gateway?.[Symbol.asyncDispose]();
    await this.#servers[Symbol.asyncDispose]();
  }
}

/** Makes these connections silent. Returns a function that ends the partition. */
export function partition(proxies: readonly FaultProxy[]): () => void {
  for (const proxy of proxies) proxy.blackHole();
  return () => {
    for (const proxy of proxies) {
      proxy.heal();
      // A connection that has lost bytes cannot go on.
      proxy.reset();
    }
  };
}

/** Freezes the process that sends the change log of one node to another one. It ends with its server. */
export async function stopLog(
  cluster: Pick<FaultyCluster, 'nodes'>,
  from: TestServer,
  to: TestServer,
): Promise<void> {
  const edge = [from, to].map((node) => cluster.nodes.indexOf(node) + 1).join('_');
  const { pid } = await eventually('the change log is read', async () => {
    const sql = `select active_pid as pid from pg_replication_slots where active and slot_name ~ '_${edge}$'`;
    return (await query<{ pid: number }>(from, sql))[0];
  });
  // A process that waits for WAL holds no lock that others need.
  await eventually('it is frozen while it waits', async () => {
    process.kill(pid, 'SIGSTOP');
    const sql = `select from pg_stat_activity where pid = $1 and wait_event ~* '^WalSenderWaitForWal$'`;
    const waiting = query({ url: from.superUrl }, sql, [pid]).then(({ length }) => length === 1);
    if (await Promise.race([waiting, sleep(5000, false, { ref: false })])) return true;
    process.kill(pid, 'SIGCONT');
    return false;
  });
}
