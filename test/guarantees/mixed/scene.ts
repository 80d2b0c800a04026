/**
 * Four nodes, a replicator for each, and two gateways, all as real processes. Each process connects to each node
 * through a separate proxy. The cluster is created on three of the nodes, and the fourth joins later.
 */
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import type { KafkaBroker } from '#testing/broker.kafka.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { freePorts } from '#embedded/ports.ts';
import { AppProcess } from '../../harness/processes.ts';
import { FaultProxy } from '#embedded/fault-proxy.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

export const dimension = 64;
export const mixedCollections = {
  rows: 'docs',
  attached: 'legacy',
  alone: 'alone',
  counted: 'tallies',
} as const;

const definition: CollectionDefinition = {
  dimension,
  metric: 'cosine',
  vectorType: 'vector',
  shards: 16,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'none' },
};

export interface App {
  process: AppProcess;
  /** The proxies by name of the node. */
  readonly lines: ReadonlyMap<string, FaultProxy>;
}

export class Scene implements AsyncDisposable {
  readonly cluster = `mixed-${Math.random().toString(36).slice(2, 8)}`;
  readonly servers: readonly TestServer[];
  readonly broker: KafkaBroker | null;
  replicators: App[] = [];
  gateways: App[] = [];
  /** Whether a member is leaving or returning. */
  isChanging = false;
  readonly #folder: string;
  readonly #lines: FaultProxy[] = [];
  #gatewayPorts: number[] = [];
  #members = 3;

  constructor(servers: Servers, broker: KafkaBroker | null) {
    this.servers = servers.nodes;
    this.#folder = servers.folder;
    this.broker = broker;
  }

  /** The current members of the cluster. */
  get members(): readonly TestServer[] {
    return this.servers.slice(0, this.#members);
  }

  gatewayUrl(at: number): string {
    return `http://127.0.0.1:${this.#gatewayPorts[at]}`;
  }

  async start(): Promise<void> {
    this.#gatewayPorts = await freePorts(2);
    const nodes: NodeAddress[] = this.members.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    await foundCluster({ nodes, cluster: this.cluster, log: this.broker === null ? 'wal' : 'kafka' });
    const { rows, alone, counted, attached } = mixedCollections;
    for (const name of [rows, alone]) await createCollection({ nodes, name, definition });
    const fields = { views: 'g-counter', stock: 'pn-counter', tags: 'or-set' } as const;
    await createCollection({
      nodes,
      name: counted,
      definition: { ...definition, conflicts: { strategy: 'crdt', crdt: fields } },
    });
    // The application's table is on all nodes, but its rows are only on one.
    for (const server of this.servers)
      await query(
        server,
        `create table public.${attached} (id text primary key, embedding vector(${dimension}), metadata jsonb,
          note text default 'from the application')`,
      );
    await query(
      this.servers[0]!,
      `insert into public.${attached} (id, metadata) select 'key' || i, '{"w": "before"}'
        from generate_series(0, 150) i`,
    );
    await this.#startApps();
  }

  /** Stops all processes in order, and starts them again with the fourth node in their lists. */
  async join(): Promise<void> {
    await Promise.all([...this.replicators, ...this.gateways].map((app) => app.process.kill('SIGTERM')));
    this.#members = 4;
    await this.#startApps();
  }

  /** Whether every member that is up has a replicator that updates its heartbeat. */
  async isServed(): Promise<boolean> {
    const beats = await Promise.all(
      this.members.map((server) =>
        query<{ fresh: boolean }>(
          server,
          `select h.at > clock_timestamp() - interval '3 seconds' as fresh from pgquorum.heartbeat h
            join pgquorum.node n on n.number = h.number`,
        ).catch(() => []),
      ),
    );
    return beats.every((rows) => rows[0]?.fresh === true);
  }

  /** The fourth node is a plain database now. */
  hasLeft(): void {
    this.#members = 3;
  }

  comesBack(): void {
    this.#members = 4;
  }

  /** The state of the fourth node, and how much it has copied from the others. Null if it is not a node or is down. */
  async joining(): Promise<{ number: number; joining: boolean; copied: string } | null> {
    const rows = await query<{ number: number; joining: boolean; copied: string }>(
      this.servers[3]!,
      `select n.number, n.joining_since is not null as joining,
        (select string_agg(concat_ws(' ', r.origin, r.phase, r.collection, r.shard, r.copied), ', '
        order by r.origin) from pgquorum.resync r) as copied from pgquorum.node n`,
    ).catch(() => []);
    return rows[0] ?? null;
  }

  /** What may hold up the fourth node: the problems that it has stored, and the last warnings of its replicator. */
  async trouble(): Promise<string[]> {
    const fourth = this.servers[3]!;
    const stored = await query<{ line: string }>(
      fourth,
      `select 'identity: ' || identity_problem as line from pgquorum.node where identity_problem is not null
       union all select format('edge from %s: %s', origin, problem) from pgquorum.source where problem is not null
       union all select format('pause of %s from %s: %s', collection, origin, reason) from pgquorum.pause
       union all select format('collection %s: %s', collection, problem) from pgquorum.reconciled
         where problem is not null`,
    ).catch((error: unknown) => [{ line: String(error) }]);
    const warnings = lastWarnings(this.#logOf('replicator', fourth.name));
    return [...stored.map(({ line }) => line), ...warnings].map((line) => line.slice(0, 200));
  }

  /** Maps node names to numbers, as read from a node that is up. */
  async numbers(): Promise<ReadonlyMap<string, number>> {
    const rows = await eventually('the nodes are known', async () => {
      const found = await query<{ name: string; number: number }>(
        this.servers[0]!,
        'select name, number from pgquorum.member where not spare and not retired',
      );
      return found.length >= this.#members && found;
    });
    return new Map(rows.map(({ name, number }) => [name, number]));
  }

  heal(): void {
    for (const line of this.#lines) {
      if (line.toServer.swallow) line.reset();
      line.heal();
    }
  }

  async stop(): Promise<(number | null)[]> {
    return Promise.all([...this.gateways, ...this.replicators].map((app) => app.process.kill('SIGTERM')));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.gateways, ...this.replicators].map((app) => app.process.kill('SIGKILL')));
    await Promise.all(this.#lines.map((line) => line[Symbol.asyncDispose]()));
  }

  async #startApps(): Promise<void> {
    this.replicators = [];
    this.gateways = [];
    for (const { name } of this.members)
      this.replicators.push(await this.#app('replicator', name, { PGQUORUM_REPLICATOR_NODES: name }));
    for (const [at, port] of this.#gatewayPorts.entries())
      this.gateways.push(
        await this.#app('gateway', String(at), {
          PGQUORUM_HTTP_PORT: String(port),
          PGQUORUM_GRPC_PORT: '0',
        }),
      );
    for (const app of [...this.replicators, ...this.gateways]) app.process.start();
  }

  async #app(kind: 'replicator' | 'gateway', name: string, env: Record<string, string>): Promise<App> {
    const lines = new Map<string, FaultProxy>();
    const nodes = [];
    for (const { name: node, url, zone } of this.members) {
      const line = await FaultProxy.beforeUrl(url);
      this.#lines.push(line);
      lines.set(node, line);
      nodes.push({ name: node, url: line.through(url), zone });
    }
    const settings = {
      PGQUORUM_NODES: JSON.stringify(nodes),
      PGQUORUM_CLUSTER: this.cluster,
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
      ...(this.broker === null ? {} : { PGQUORUM_KAFKA_BROKERS: this.broker.brokers.join(',') }),
      ...env,
    };
    const log = this.#logOf(kind, name);
    // A process ends if a node is killed while it starts, so it is restarted, as a supervisor does.
    return { process: new AppProcess(kind, settings, log, { restarts: true }), lines };
  }

  #logOf(kind: 'replicator' | 'gateway', name: string): string {
    return join(this.#folder, `${kind}-${name}.log`);
  }
}

/** A loop logs a lasting error only once. So lost connections, which the faults cause all the time, are left out. */
function lastWarnings(file: string): string[] {
  const lines = existsSync(file) ? readFileSync(file, 'utf8').split('\n') : [];
  return lines
    .filter((line) => /^\{"level":[456]0,.*\}$/.test(line))
    .map((line) => JSON.parse(line) as { msg: string; loop?: string; err?: { message: string } })
    .map(({ msg, loop, err }) => (err === undefined ? msg : `${loop ?? msg}: ${err.message}`))
    .filter((line) => !/connection|ECONN|node_unreachable/i.test(line))
    .slice(-6);
}
