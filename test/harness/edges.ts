/**
 * Edges that a test runs itself, in place of a replicator. So the test decides what reaches which node, and when. They
 * read the WAL, whatever change log the cluster has.
 *
 *     await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
 *     await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
 *     cluster.edges.start(0, 1);
 *     await cluster.edges.caughtUp();
 */
import { setTimeout as delay } from 'node:timers/promises';
import { runEdge, type EdgeOptions } from '#core/replication/apply/lanes/edge.pg.ts';
import type { ApplyCounts } from '#core/replication/apply/target/outcomes.ts';
import { drainParked } from '#core/replication/unparking/parked-drain.pg.ts';
import type { ParkedDrainOptions } from '#core/replication/unparking/drift-recovery.pg.ts';
import type { EdgeStart } from '#core/changelog/progress.pg.ts';
import { WalChangeLog, type WalOptions } from '#core/changelog/wal/log.pg.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { runUnlimitedCopier } from '#testing/copier.pg.ts';
import { listeningLogger, type LogLine } from '#testing/logger.ts';
import { eventually, type WaitOptions } from '#testing/wait.ts';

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

/** The edges use only these members of `Cluster`. */
interface Nodes {
  readonly name: string;
  readonly numbered: readonly ClusterNode[];
  query<R extends object>(place: number, sql: string, values?: unknown[]): Promise<R[]>;
}

export class Edges {
  readonly #cluster: Nodes;
  readonly #edges: TestEdge[] = [];
  /** Tasks that retry parked changes, by target node. */
  readonly #drains = new Map<number, RestartingTask>();
  readonly #copiers: RestartingTask[] = [];

  constructor(cluster: Nodes) {
    this.#cluster = cluster;
  }

  get running(): readonly TestEdge[] {
    return this.#edges;
  }

  /** Starts an edge, and the loop that retries the parked changes of its target. */
  start(origin: number, target: number, overrides: EdgeOverrides = {}): TestEdge {
    const { name, numbered } = this.#cluster;
    const edge = new TestEdge(name, numbered[origin]!, numbered[target]!, overrides);
    this.#edges.push(edge);
    if (!this.#drains.has(target)) this.#drains.set(target, this.#drain(numbered[target]!, overrides));
    return edge;
  }

  #drain(target: ClusterNode, { otherWithinMs = 60_000 }: EdgeOverrides): RestartingTask {
    const { name: cluster, numbered: nodes } = this.#cluster;
    const { logger } = listeningLogger();
    const options = { cluster, log: 'wal', target, nodes, logger, otherWithinMs, roundMs: 50 } as const;
    return new RestartingTask((signal) => drainParked(options, signal), []);
  }

  /** Copies what the edge between these nodes has missed, until the edges are stopped. */
  startCopier(origin: number, target: number): void {
    const { name: cluster, numbered: nodes } = this.#cluster;
    const ends = { cluster, origin: nodes[origin]!, target: nodes[target]! };
    this.#copiers.push(new RestartingTask((signal) => runUnlimitedCopier(ends, signal), []));
  }

  /** Starts an edge between each pair of nodes, in both directions. */
  startAll(overrides: EdgeOverrides = {}): void {
    for (const origin of this.#cluster.numbered.keys())
      for (const target of this.#cluster.numbered.keys())
        if (origin !== target) this.start(origin, target, overrides);
  }

  async stop(): Promise<void> {
    const drains = [...this.#drains.values()];
    this.#drains.clear();
    await Promise.all(
      [...this.#edges.splice(0), ...this.#copiers.splice(0), ...drains].map((task) => task.stop()),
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
        `nothing is parked on ${this.#cluster.numbered[target]!.name}`,
        async () => (await this.#cluster.query(target, 'select from pgquorum.parked limit 1')).length === 0,
      );
  }

  async #caughtUp(edge: TestEdge, options: WaitOptions): Promise<void> {
    const origin = this.#cluster.numbered.indexOf(edge.origin);
    const target = this.#cluster.numbered.indexOf(edge.target);
    const [end] = await this.#cluster.query<{ at: string }>(
      origin,
      `select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as at`,
    );
    await this.#cluster.query(origin, 'update pgquorum.heartbeat set at = clock_timestamp()');
    const reached = async (): Promise<boolean> => {
      const [row] = await this.#cluster.query<{ reached: boolean }>(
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
}
