/** Four servers, a replicator for each, and two gateways behind a load balancer. All are real processes. */
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { failpoints, type Failpoint } from '#core/platform/faults/failpoint.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';
import { Regions } from '#embedded/regions.ts';
import { testDefinition } from '#testing/cluster.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { convergedServers } from '../../guarantees/convergence/compare.ts';
import { AppProcess } from '../../harness/processes.ts';
import { placedExactly } from '../../shards/placed.ts';

export const isLong = process.env['PGQUORUM_TEST_LONG'] === '1';
export const rounds = Number(process.env['PGQUORUM_TEST_ROUNDS'] ?? (isLong ? 5 : 1));
export const coordinatorPoints = failpoints.filter((point) => point.startsWith('transaction-'));
const shards = 4;

export const layouts = {
  'one replica': { replicationFactor: 1 },
  'three replicas': { replicationFactor: 3 },
  'three replicas, leased': { replicationFactor: 3, writes: 'leased' },
  'all nodes': {},
} as const satisfies Record<string, Partial<CollectionDefinition>>;
export type Layout = keyof typeof layouts;

const cluster = 'transactions';
const settings = {
  PGQUORUM_CLUSTER: cluster,
  // At ONE, locks hold only while transactions stay on their node. A busy machine must not move them.
  PGQUORUM_FAILURE_TIMEOUT_MS: '120000',
  PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '300',
  PGQUORUM_REBALANCE: 'off',
  PGQUORUM_HTTP_PORT: '0',
  PGQUORUM_GRPC_PORT: '0',
};

const leftSql = `select 'prepared ' || gid as what from pg_prepared_xacts
  union all select 'lock of ' || a.query from pg_locks l join pg_stat_activity a using (pid)
    where a.application_name like 'pgquorum transaction%'
  union all select 'key lock ' || key from pgquorum.key_lock
  union all select 'decision ' || id from pgquorum.transaction_decision
  union all select 'part ' || id from pgquorum.transaction_part
  union all select 'marker ' || id from pgquorum.transaction_marker where expires_at > now() + interval '16 minutes'
  union all select 'relayed request ' || id from pgquorum.gateway_message
  union all select 'parked change' from pgquorum.parked
  union all select 'dead letter' from pgquorum.dead_letter`;

/** Finished decisions are kept for a minute. The tests do not wait for that. */
const ageSql = `update pgquorum.transaction_decision set finished_at = finished_at - interval '1 hour'
  where id in (select id from pgquorum.transaction_decision where finished_at > now() - interval '1 hour'
    for update skip locked)`;

export interface SceneOptions {
  /** Puts each node into a region of its own. The gateways are beside the first two nodes. */
  readonly regions?: boolean;
  readonly env?: Readonly<Record<string, string>>;
}

export class Scene implements AsyncDisposable {
  /** How often each fault has happened. */
  readonly faults: Record<string, number> = {};
  regions: Regions<NodeAddress> | undefined;
  readonly #servers: Servers;
  readonly #replicators: AppProcess[] = [];
  readonly #gateways: AppProcess[] = [];
  /** The address of each gateway that listens. */
  readonly #urls: (string | undefined)[] = [];
  /** Whether each collection is held in parts. */
  readonly #collections = new Map<string, boolean>();
  #made = 0;

  private constructor(servers: Servers) {
    this.#servers = servers;
  }

  static async start({ regions = false, env = {} }: SceneOptions = {}): Promise<Scene> {
    const scene = new Scene(await startServers({ count: 4 }));
    try {
      await foundCluster({ nodes: scene.#addresses, cluster, log: 'wal' });
      if (regions) scene.regions = await Regions.of(scene.#addresses);
      for (const [at, { name }] of scene.servers.entries()) {
        scene.#replicators.push(scene.#app('replicator', name, { ...env, PGQUORUM_REPLICATOR_NODES: name }));
        if (at < 2) scene.#gateways.push(scene.#app('gateway', name, env));
      }
      for (const replicator of scene.#replicators) replicator.start();
      await Promise.all([scene.#startGateway(0), scene.#startGateway(1)]);
      await scene.whole();
      return scene;
    } catch (cause) {
      await scene[Symbol.asyncDispose]();
      throw cause;
    }
  }

  get servers(): readonly TestServer[] {
    return this.#servers.nodes;
  }

  get #addresses(): NodeAddress[] {
    return this.servers.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  }

  /** Most requests go to the gateway `home` while it listens. Now and then one goes to the other gateway. */
  client(home = 0): PgquorumClient {
    const url = 'http://balancer';
    const balanced: typeof fetch = (input, init) => {
      const chosen = Math.random() < 0.02 ? 1 - home : home;
      return fetch((input as string).replace(url, this.#urls[chosen] ?? this.#urls[0]!), init);
    };
    return new PgquorumClient({ url, fetch: balanced, deadlineMs: 120_000 });
  }

  /** Creates a collection, and returns its name. Shard n begins on node n. */
  async create(prefix: string, layout: Layout): Promise<string> {
    const name = `${prefix}_${++this.#made}`;
    const definition: CollectionDefinition = { ...testDefinition, shards, ...layouts[layout] };
    const { replicationFactor: count } = definition;
    const names = this.servers.map((server) => server.name);
    const replicas = names.map((_, shard) => [...names, ...names].slice(shard, shard + (count ?? 0)));
    // On a busy machine, connecting may take longer than a change of the collections allows.
    await eventually(`collection ${name} is made`, () =>
      createCollection({ nodes: this.#addresses, name, definition, ...(count && { replicas }) }).then(
        () => true,
      ),
    );
    this.#collections.set(name, count !== undefined);
    return name;
  }

  /** Waits until each node is confirmed, and has complete edges from the others. */
  async whole(): Promise<void> {
    const sql = `select from pgquorum.node n, pgquorum.topology t
      where n.started = pg_postmaster_start_time() and t.current_since = n.started
        and (select count(*) filter (where state = 'ready') >= 3 and bool_and(state = 'ready') from pgquorum.source)`;
    for (const server of this.servers)
      await eventually(`${server.name} takes part`, async () => (await query(server, sql)).length === 1);
  }

  count(fault: string): void {
    this.faults[fault] = (this.faults[fault] ?? 0) + 1;
  }

  /** Runs the second gateway until a transaction has killed it at the failpoint. It stays dead. */
  async killCoordinatorAt(point: Failpoint): Promise<void> {
    const victim = this.#gateways[1]!;
    if (this.#urls[1] !== undefined) this.count('gateway killed at any moment');
    this.#urls[1] = undefined;
    await victim.kill('SIGKILL');
    const reached = () => this.#logOf('gateway', 'n2').split(`reached failpoint ${point}\n`).length;
    const before = reached();
    await this.#startGateway(1, { PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_FAILPOINT: point });
    await eventually(`the gateway reaches ${point}`, () => reached() > before);
    expect(await victim.endedBy()).toBe('SIGKILL');
    this.#urls[1] = undefined;
    this.count(point);
  }

  async killReplicator(at: number): Promise<void> {
    this.#replicators[at]!.checkRunning();
    await this.#replicators[at]!.kill('SIGKILL');
    this.#replicators[at]!.start();
    this.count('replicator killed');
  }

  /** Checks that all replicas are equal, that the transactions have left nothing, and that no process has ended. */
  async expectClean(): Promise<void> {
    for (const [name, isInParts] of this.#collections)
      await (isInParts
        ? placedExactly(this.servers, name, { shards })
        : convergedServers(this.servers, name));
    await this.#expectNone(leftSql, () => this.#letTimePass());
    for (const app of [...this.#replicators, ...this.#gateways]) app.checkRunning();
  }

  /** Stops the processes in order. They must leave no connection. */
  async stop(): Promise<void> {
    // Replicators delete expired markers only once a minute.
    if (isLong) {
      for (const server of this.servers)
        await query(server, 'update pgquorum.transaction_marker set expires_at = now()');
      await this.#expectNone('select id from pgquorum.transaction_marker');
    }
    const gateways = this.#gateways.filter((_, at) => this.#urls[at] !== undefined);
    for (const apps of [gateways, this.#replicators])
      expect(await Promise.all(apps.map((app) => app.kill('SIGTERM')))).toEqual(apps.map(() => 0));
    await this.#expectNone(
      `select application_name from pg_stat_activity where application_name ~ '^pgquorum'`,
    );
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#gateways, ...this.#replicators].map((app) => app.kill('SIGKILL')));
    await this.regions?.[Symbol.asyncDispose]();
    await this.#servers[Symbol.asyncDispose]();
  }

  async #letTimePass(): Promise<void> {
    for (const server of this.servers) {
      await query(server, ageSql);
      const messages = await query(
        server,
        'update pgquorum.gateway_message set expires_at = now() returning id',
      );
      // Only a gateway that has transactions deletes the messages for a dead one.
      if (messages.length > 0) await this.client().transaction(() => undefined);
    }
  }

  async #expectNone(sql: string, before?: () => Promise<unknown>): Promise<void> {
    for (const server of this.servers)
      await eventually(`nothing is left on ${server.name}`, async () => {
        await before?.();
        expect(await query(server, `${sql} limit 10`)).toEqual([]);
        return true;
      });
  }

  async #startGateway(at: number, more: Record<string, string> = {}): Promise<void> {
    const gateway = this.#gateways[at]!;
    gateway.start(more);
    this.#urls[at] = (await gateway.listening()).http;
  }

  #app(app: 'gateway' | 'replicator', beside: string, env: Readonly<Record<string, string>>): AppProcess {
    const nodes = JSON.stringify(this.regions?.seenFrom(beside) ?? this.#addresses);
    return new AppProcess(app, { ...settings, PGQUORUM_NODES: nodes, ...env }, this.#logFile(app, beside));
  }

  #logFile(app: string, beside: string): string {
    return join(this.#servers.folder, `${app}-${beside}.log`);
  }

  #logOf(app: string, beside: string): string {
    const file = this.#logFile(app, beside);
    return existsSync(file) ? readFileSync(file, 'utf8') : '';
  }
}
