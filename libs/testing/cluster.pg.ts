/**
 * Creates a cluster for tests: nodes with identities, slots and collections, edges that the test runs itself, and
 * methods that compare the full state of the nodes.
 *
 *     await using cluster = await initTestCluster({ count: 2, collections: ['docs'] });
 *     cluster.replicate();
 *     await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
 *     await cluster.caughtUp();
 */
import pg from 'pg';
import { setTimeout as delay } from 'node:timers/promises';
import { runEdge, type EdgeOptions } from '#core/replication/apply/lanes/edge.pg.ts';
import type { ApplyCounts } from '#core/replication/apply/target/outcomes.ts';
import { drainParked } from '#core/replication/unparking/parked-drain.pg.ts';
import type { ParkedDrainOptions } from '#core/replication/unparking/drift-recovery.pg.ts';
import type { EdgeStart } from '#core/changelog/progress.pg.ts';
import { WalChangeLog, type WalOptions } from '#core/changelog/wal/log.pg.ts';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import { createLogger, type Logger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { runUnlimitedCopier } from './copier.pg.ts';
import { freshNodes, type FreshNodesOptions } from './fresh-nodes.pg.ts';
import type { TestNode } from './servers.pg.ts';
import { eventually, type WaitOptions } from './wait.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

export const testDefinition: CollectionDefinition = {
  dimension: 3,
  metric: 'cosine',
  vectorType: 'vector',
  shards: 8,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'none' },
};

export interface LogLine {
  readonly level: number;
  readonly msg: string;
  readonly [field: string]: unknown;
}

/** Returns a logger, and the lines that it has written. */
export function listeningLogger(): { logger: Logger; lines: LogLine[] } {
  const lines: LogLine[] = [];
  return {
    logger: createLogger({
      app: 'test',
      level: 'debug',
      write: (line) => void lines.push(JSON.parse(line) as LogLine),
    }),
    lines,
  };
}

export type EdgeOverrides = Partial<
  Pick<
    EdgeOptions,
    | 'target'
    | 'lanes'
    | 'batchSize'
    | 'wholeBytesMax'
    | 'statementMsMax'
    | 'baseWaitMs'
    | 'syncIntervalMs'
    | 'idleProgressMs'
    | 'openReader'
    | 'log'
    | 'onSetAside'
    | 'onQueued'
  >
> &
  Partial<Pick<WalOptions, 'transactionBytesMax' | 'deltas'>> &
  Partial<Pick<ParkedDrainOptions, 'otherWithinMs'>>;

/** Runs a task and starts it again when it fails, as a replicator does. */
class RestartingTask {
  readonly #abort = new AbortController();
  readonly #done: Promise<void>;

  constructor(run: (signal: AbortSignal) => Promise<void>, failures: unknown[]) {
    this.#done = this.#keep(run, failures);
  }

  async #keep(run: (signal: AbortSignal) => Promise<void>, failures: unknown[]): Promise<void> {
    const { signal } = this.#abort;
    while (!signal.aborted) {
      try {
        await run(signal);
      } catch (cause) {
        if (signal.aborted) return;
        failures.push(cause);
        await delay(100, undefined, { signal }).catch(() => undefined); // an abort ends the loop by its condition
      }
    }
  }

  async stop(): Promise<void> {
    this.#abort.abort();
    await this.#done;
  }
}

/** An edge that is restarted when it fails. */
export class TestEdge {
  readonly origin: ClusterNode;
  readonly target: ClusterNode;
  readonly counts: ApplyCounts = { written: 0, skipped: 0, conflicts: 0, found: [], vanished: 0 };
  readonly failures: unknown[] = [];
  readonly lines: LogLine[];
  /** Keys for which the capture of the origin found a version but no row. */
  readonly rowless: string[] = [];
  readonly #task: RestartingTask;

  constructor(cluster: string, origin: ClusterNode, target: ClusterNode, overrides: EdgeOverrides) {
    this.origin = origin;
    this.target = target;
    const { logger, lines } = listeningLogger();
    this.lines = lines;
    const options: EdgeOptions = {
      cluster,
      origin,
      target,
      log: 'wal',
      openReader: (start) =>
        Promise.resolve(
          openWal(origin, start, {
            deltas: true,
            ...overrides,
            onRowless: (_collection, keys) => void this.rowless.push(...keys),
          }),
        ),
      lanes: 2,
      batchSize: 500,
      wholeBytesMax: 8 * 1024 * 1024,
      syncIntervalMs: 0,
      idleProgressMs: 20,
      logger,
      onApplied: (counts) => this.#add(counts),
      ...overrides,
    };
    this.#task = new RestartingTask((signal) => runEdge(options, signal), this.failures);
  }

  #add(counts: ApplyCounts): void {
    this.counts.written += counts.written;
    this.counts.skipped += counts.skipped;
    this.counts.conflicts += counts.conflicts;
    this.counts.vanished += counts.vanished;
  }

  async stop(): Promise<void> {
    await this.#task.stop();
  }
}

/** Opens the WAL of an origin in the same way as an edge. */
export function openWal(
  origin: ClusterNode,
  start: EdgeStart,
  options: Partial<WalOptions> = {},
): WalChangeLog {
  return new WalChangeLog({
    node: options.node ?? origin.address,
    origin: origin.number,
    slot: start.source.slot!,
    sole: options.sole ?? true,
    publication: start.source.publication,
    transactionBytesMax: options.transactionBytesMax ?? 64 * 1024 * 1024,
    deltas: options.deltas ?? false,
    ...(options.confirmed ? { confirmed: true } : {}),
    ...(options.onRowless ? { onRowless: options.onRowless } : {}),
    ...(options.limiter ? { limiter: options.limiter } : {}),
  });
}

export interface TestClusterOptions extends FreshNodesOptions {
  /** Names of collections with three dimensions to create. Use `create` for others. */
  readonly collections?: readonly string[];
  /**
   * The change log of the cluster. Default: `wal`. Edges that the test runs itself always read the WAL. Only
   * replicators use this setting.
   */
  readonly log?: 'wal' | 'kafka';
}

/** Creates a cluster with its own databases, on servers that it shares with other tests. */
export async function initTestCluster(options: TestClusterOptions = {}): Promise<TestCluster> {
  const fresh = await freshNodes({ count: 2, ...options });
  return initOn(fresh.nodes, {
    cluster: fresh.cluster,
    collections: options.collections ?? [],
    log: options.log ?? 'wal',
    release: async () => fresh[Symbol.asyncDispose](),
  });
}

export interface InitOnOptions {
  readonly cluster: string;
  readonly collections: readonly string[];
  readonly log?: 'wal' | 'kafka';
  readonly release?: () => Promise<void>;
}

/** Creates a cluster on nodes that the test has started. */
export async function initOn(nodes: readonly TestNode[], options: InitOnOptions): Promise<TestCluster> {
  const cluster = new TestCluster(nodes, options);
  try {
    await cluster.found(options.log);
    for (const name of options.collections) await cluster.create(name);
  } catch (cause) {
    await cluster[Symbol.asyncDispose]();
    throw cause;
  }
  return cluster;
}

export class TestCluster implements AsyncDisposable {
  readonly cluster: string;
  readonly servers: readonly TestNode[];
  nodes: readonly ClusterNode[] = [];
  #edges: TestEdge[] = [];
  /** Tasks that retry parked changes, by target node. */
  readonly #drains = new Map<number, RestartingTask>();
  readonly #copiers: RestartingTask[] = [];
  readonly #pools: pg.Pool[];
  readonly #clients: pg.Client[] = [];
  readonly #release: (() => Promise<void>) | undefined;

  constructor(servers: readonly TestNode[], options: InitOnOptions) {
    this.servers = servers;
    this.cluster = options.cluster;
    this.#release = options.release;
    this.#pools = servers.map((node) => {
      const pool = new pg.Pool({
        connectionString: node.url,
        max: 4,
        application_name: 'a user',
        options: '-c timezone=UTC -c bytea_output=hex -c pgquorum.scope=node',
      });
      pool.on('error', () => undefined); // a test may restart the server
      return pool;
    });
  }

  get edges(): readonly TestEdge[] {
    return this.#edges;
  }

  async found(log: 'wal' | 'kafka' = 'wal'): Promise<void> {
    const nodes = this.servers.map((node) => ({
      name: node.name,
      url: node.url,
      zone: node.zone,
      weight: 1,
    }));
    this.nodes = await initCluster({ nodes, cluster: this.cluster, log });
  }

  async create(name: string, definition: Partial<CollectionDefinition> = {}): Promise<void> {
    await createCollection({
      nodes: this.nodes.map((node) => node.address),
      name,
      definition: { ...testDefinition, ...definition },
    });
  }

  /** Runs one statement as a user on the node with this index, and returns its rows. */
  async query<R extends pg.QueryResultRow = Record<string, unknown>>(
    place: number,
    text: string,
    values: unknown[] = [],
  ): Promise<R[]> {
    return (await this.#pools[place]!.query<R>(text, values)).rows;
  }

  /** Drops a slot after its reader has ended. The server may need a moment to end the backend. */
  async dropSlot(place: number, slot: string): Promise<void> {
    await eventually(`slot ${slot} is not read any more`, async () => {
      const [found] = await this.query<{ active: boolean }>(
        place,
        'select active from pg_replication_slots where slot_name = $1',
        [slot],
      );
      return found?.active === false;
    });
    await this.query(place, 'select pg_drop_replication_slot($1)', [slot]);
  }

  async everywhere(text: string): Promise<void> {
    for (const place of this.servers.keys()) await this.query(place, text);
  }

  async asSuper<R extends pg.QueryResultRow = Record<string, unknown>>(
    place: number,
    text: string,
  ): Promise<R[]> {
    const client = await this.client(place, { url: this.servers[place]!.superUrl });
    const result = await client.query<R>(text);
    await client.end();
    return result.rows;
  }

  /** Opens a separate session. It is closed with the cluster. */
  async client(place: number, options: { url?: string; config?: pg.ClientConfig } = {}): Promise<pg.Client> {
    const client = new pg.Client({
      connectionString: options.url ?? this.servers[place]!.url,
      application_name: 'a user',
      ...(options.url === undefined && { options: '-c pgquorum.scope=node' }),
      ...options.config,
    });
    client.on('error', () => undefined); // the query that fails rejects
    await client.connect();
    this.#clients.push(client);
    return client;
  }

  edge(origin: number, target: number, overrides: EdgeOverrides = {}): TestEdge {
    const edge = new TestEdge(this.cluster, this.nodes[origin]!, this.nodes[target]!, overrides);
    this.#edges.push(edge);
    if (!this.#drains.has(target)) this.#drains.set(target, this.#drain(this.nodes[target]!, overrides));
    return edge;
  }

  #drain(target: ClusterNode, { otherWithinMs = 60_000 }: EdgeOverrides): RestartingTask {
    const { cluster, nodes } = this;
    const { logger } = listeningLogger();
    const options = { cluster, log: 'wal', target, nodes, logger, otherWithinMs, roundMs: 50 } as const;
    return new RestartingTask((signal) => drainParked(options, signal), []);
  }

  /** Copies what the edge between these nodes has missed, until the edges are stopped. */
  copier(origin: number, target: number): void {
    const { cluster, nodes } = this;
    const ends = { cluster, origin: nodes[origin]!, target: nodes[target]! };
    this.#copiers.push(new RestartingTask((signal) => runUnlimitedCopier(ends, signal), []));
  }

  /** Starts an edge between each pair of nodes, in both directions. */
  replicate(overrides: EdgeOverrides = {}): void {
    for (const origin of this.nodes.keys())
      for (const target of this.nodes.keys()) if (origin !== target) this.edge(origin, target, overrides);
  }

  async stopEdges(): Promise<void> {
    const drains = [...this.#drains.values()];
    this.#drains.clear();
    await Promise.all(
      [...this.#edges.splice(0), ...this.#copiers.splice(0), ...drains].map((one) => one.stop()),
    );
  }

  /** Waits until each running edge has applied or durably parked everything that is committed now. */
  async caughtUp(options: WaitOptions = {}): Promise<void> {
    await Promise.all(this.#edges.map((edge) => this.#caughtUp(edge, options)));
  }

  /**
   * Like `caughtUp`, but also waits until no change is parked. Deltas and operations are parked until their rows are
   * fetched.
   */
  async applied(): Promise<void> {
    await this.caughtUp();
    for (const target of this.#drains.keys())
      await eventually(
        `nothing is parked on ${this.nodes[target]!.name}`,
        async () => (await this.query(target, 'select from pgquorum.parked limit 1')).length === 0,
      );
  }

  async #caughtUp(edge: TestEdge, options: WaitOptions): Promise<void> {
    const origin = this.nodes.indexOf(edge.origin);
    const target = this.nodes.indexOf(edge.target);
    const [end] = await this.query<{ at: string }>(
      origin,
      `select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as at`,
    );
    await this.query(origin, 'update pgquorum.heartbeat set at = clock_timestamp()');
    const reached = async (): Promise<boolean> => {
      const [row] = await this.query<{ reached: boolean }>(
        target,
        `select position >= $2 as reached from pgquorum.progress where origin = $1 and log = 'wal'`,
        [edge.origin.number, end!.at],
      );
      return row?.reached === true;
    };
    await eventually(`${edge.origin.name} applied on ${edge.target.name}`, reached, options).catch(
      (cause: unknown) => {
        throw new Error(
          `${(cause as Error).message}; failures: ${edge.failures.map(String).join('; ')}; log: ${edge.lines
            .slice(-5)
            .map((line) => line.msg)
            .join('; ')}`,
          { cause },
        );
      },
    );
  }

  /**
   * Returns the rows, versions and open conflicts of a collection as lines of text. Leaves out what may differ between
   * nodes that agree.
   */
  async state(place: number, collection: string): Promise<string[]> {
    const lines = async (text: string): Promise<string[]> =>
      (await this.query<{ line: string }>(place, text)).map((row) => row.line);
    return [
      ...(await lines(`select 'row ' || t::text as line from public.${collection} t order by 1`)),
      ...(await lines(
        `select 'version ' || (to_jsonb(v) - 'applied' - 'unopposed' ||
          jsonb_build_object('seen', coalesce(v.seen, v.clock)))::text as line from pgquorum.version_${collection} v
          order by 1`,
      )),
      ...(await lines(
        `select 'conflict ' || jsonb_build_object('key', c.key, 'loser', c.loser_origin || '.' || c.loser_counter,
          'clock', c.loser_clock, 'deleted', c.loser_deleted, 'row', c.loser_row)::text as line
         from pgquorum.conflict c where c.collection = '${collection}' and c.state = 'open' order by 1`,
      )),
    ];
  }

  /** The state of each node, in the order of the nodes. */
  async states(collection: string): Promise<string[][]> {
    const states = [];
    for (const place of this.servers.keys()) states.push(await this.state(place, collection));
    return states;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stopEdges();
    await Promise.all(this.#clients.map((client) => client.end().catch(() => undefined))); // the server may be gone
    await Promise.all(this.#pools.map((pool) => pool.end()));
    await this.#release?.();
  }
}
