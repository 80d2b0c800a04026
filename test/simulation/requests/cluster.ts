/**
 * Nodes in memory, their change logs, and gateways that run the production code for writes, reads and transactions. All
 * their messages go through a simulated network, which can lose them. Time comes from platform/runtime.ts.
 */
import type { LeaseReader } from '#core/leases/reader.ts';
import { Breaker } from '#core/nodes/breaker.ts';
import { Freshness } from '#core/nodes/freshness.ts';
import { inOrderOf, type RoutedNode, type RoutedNodes } from '#core/nodes/routed-node.ts';
import { newReplicas } from '#core/topology/replica-sets.ts';
import { ShardPlacement } from '#core/topology/shard-placement.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { LevelReader } from '#core/quorum/reads/level-reader.ts';
import { Reader } from '#core/quorum/reads/reader.ts';
import { Router } from '#core/quorum/routing/router.ts';
import { Fencing } from '#core/quorum/writes/fencing.ts';
import { QuorumReplicator } from '#core/quorum/writes/quorum-replicator.ts';
import { WriteExecutor } from '#core/quorum/writes/write-executor.ts';
import type { WriteChange } from '#core/model/changes/change.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { hasRetryCode, PgquorumError } from '#core/platform/errors/error.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { clearTimer, monotonicMs, setTimer, sleep, random } from '#core/platform/runtime.ts';
import { deadlineIn, remainingMs, timeOver, isOver, type Deadline } from '#core/postgres/deadline.ts';
import { MemoryStore } from '#core/quorum/replica/memory-store.testing.ts';
import { MemoryReplica, type Link } from '#core/quorum/replica/memory.testing.ts';
import type { Replicas } from '#core/quorum/replica/port.ts';
import { newestOf, type NodeTopology } from '#core/topology/topology.ts';
import type { DecisionReplicas, TransactionEvent } from '#core/two-phase/port.ts';
import { runRecovery } from '#core/two-phase/recovery.ts';
import { TransactionManager } from '#features/transactions/protocol/transactions.ts';
import type { MemoryNode } from '#features/transactions/protocol/memory-node.testing.ts';
import { memoryDecisions, memoryTransactions } from '#features/transactions/protocol/memory.testing.ts';
import type { TransactionReplicas } from '#features/transactions/protocol/port.ts';
import type { TransactionSettings } from '#features/transactions/protocol/transaction.ts';
import { testDefinition } from '#testing/definition.ts';
import { failureTimeoutMs, MemoryControl } from './control.ts';
import { counts } from '#core/model/consistency.ts';

const logger = createLogger({ app: 'simulation', level: 'silent' });
const lostConnection = Object.assign(new Error('the connection was lost'), { code: 'ECONNRESET' });

const placementSettings = { placement: 'rendezvous' } as const;
const settings: TransactionSettings = {
  consistencyLevel: 'quorum',
  failureTimeoutMs,
  openTransactionsMax: 100,
  transactionLockTimeoutMs: 2000,
  wholeTransactionBytesMax: 1 << 20,
};

export class MemoryCluster {
  /** The model of the control plane. Its background loop starts only when `run` is called. */
  readonly control: MemoryControl;
  readonly stores: readonly MemoryStore[];
  readonly zoneOf: (name: string) => string;
  readonly collections = new Map<string, CollectionRow>();
  /** The links that drop all messages, as `<from> <to>`. Each end is a node or a gateway. */
  readonly cut = new Set<string>();
  /** The edges whose replication is stalled, as `<origin> <target>`. */
  readonly stalled = new Set<string>();
  readonly down = new Set<string>();
  /** The share of the answers that are replaced by a lost connection. */
  lossRate = 0;
  latencyMs = 1;
  isClosed = false;
  readonly #placement: ShardPlacement;

  /** A learner comes after the `count` full nodes. By default, each node is in a zone of its own. */
  constructor(count: number, { hasLearner = false, zoneOf = (name: string): string => name } = {}) {
    this.zoneOf = zoneOf;
    const names = Array.from({ length: count }, (_, at) => `n${at + 1}`);
    this.stores = Array.from(
      { length: count + Number(hasLearner) },
      (_, at) => new MemoryStore(at + 1, names, `n${at + 1}`),
    );
    this.control = new MemoryControl(this.stores, this, zoneOf);
    this.#placement = new ShardPlacement(
      this.stores.map(({ name, number, isLearner }) => ({
        name,
        number,
        isLearner,
        address: { zone: zoneOf(name), weight: 1 },
      })),
      placementSettings,
    );
  }

  create(name: string, overrides: Partial<CollectionDefinition> = {}): CollectionRow {
    const definition = { ...testDefinition, shards: 4, ...overrides };
    const { shards, replicationFactor } = definition;
    const map = newReplicas(this.control.topology, { name, definition }, placementSettings).map(
      (replicas, shard) => ({
        collection: name,
        shard: shard as ShardNumber,
        epoch: 1,
        next: null,
        replicas,
      }),
    );
    const table = {
      collection: name,
      schema: 'public',
      table: name,
      key: [{ name: 'id', type: 'text' }],
      shards,
    };
    const collection = {
      name,
      table,
      definition,
      createdAt: new Date(0),
      epoch: 0,
      ...(replicationFactor === undefined ? {} : { map }),
    };
    this.collections.set(name, collection);
    this.control.create(collection);
    return collection;
  }

  /** The nodes that hold a shard. */
  assignedTo({ collection, shard }: Pick<WriteChange, 'collection' | 'shard'>): MemoryStore[] {
    const replicas = this.collections.get(collection)!.map?.[shard]!.replicas;
    return this.stores.filter(({ name }) => replicas?.includes(name) ?? true);
  }

  connects(name: string, other: string): boolean {
    const { cut, down } = this;
    return (
      !down.has(name) && !down.has(other) && !cut.has(`${name} ${other}`) && !cut.has(`${other} ${name}`)
    );
  }

  /** Calls `arrive` after the time that a message takes, unless the message is lost. */
  send(from: string, to: string, arrive: () => void): void {
    const deliver = () => this.isClosed || this.cut.has(`${from} ${to}`) || arrive();
    setTimer(deliver, this.latencyMs * (0.5 + random()));
  }

  /**
   * Applies pending log entries on each edge that is not blocked. `share` is the probability that an edge applies its
   * next entry. Returns whether all logs are fully applied.
   */
  replicate(share = 1): boolean {
    let isDone = true;
    for (const origin of this.stores)
      for (const target of this.stores.filter((store) => store !== origin)) {
        const edge = `${origin.name} ${target.name}`;
        const isOpen =
          origin.isConfirmed &&
          !this.cut.has(edge) &&
          !this.stalled.has(edge) &&
          !this.down.has(origin.name) &&
          !this.down.has(target.name);
        const holds = (change: WriteChange): boolean => this.assignedTo(change).includes(target);
        while (isOpen && random() < share && target.applyNext(origin, holds));
        isDone &&= (target.tables.applied.get(origin.number) ?? 0) === origin.log.length;
      }
    return isDone;
  }

  /** Starts the control plane, and the recovery loops of three replicators. A loop restarts after a failure. */
  serveTransactions(onEvent?: (event: TransactionEvent) => void): void {
    const recover = async (name: string): Promise<never> => {
      const options = { replicas: this.gateway(name).decisions, isFirst: () => name === 'n1', onEvent };
      for (; ; await sleep(1000))
        await runRecovery(options, { everyMs: 1000, signal: new AbortController().signal }).catch(
          (cause: unknown) => {
            if (!hasRetryCode(cause) && (cause as { code?: string }).code !== 'ECONNRESET') throw cause;
          },
        );
    };
    void this.control.run();
    for (const name of ['n1', 'n2', 'n3']) void recover(name);
  }

  /** Creates a gateway. `zone` is the name of the node in whose zone it runs. */
  gateway(name: string, zone?: string): Gateway {
    return new Gateway(this, this.#placement, name, zone);
  }
}

const probeUpMs = 1000;
const probeDownMs = 200;
const probeTimeoutMs = 2000;
const inDoubtMs = 3000;

/** A node as one gateway sees it. It behaves like `Node`, with the same breaker. */
class SeenNode implements RoutedNode, Link {
  readonly name: string;
  readonly number: number;
  readonly address: RoutedNode['address'];
  readonly server: MemoryNode;
  readonly replica: MemoryReplica;
  readonly isAside = false;
  readonly isJoining = false;
  readonly isFar = false;
  readonly connectionsMax = 10;
  readonly connectionWaitMs = 5000;
  readonly commits = { isStalled: false, sent: () => () => undefined };
  readonly locks = {
    stopsWrites: () => false,
    stoppedWrites: () => false,
    errorFor: () => undefined,
    checkKnown: () => Promise.resolve(),
  };
  clock: { readonly roundTripMs: number; readonly offsetMs: number } | null = null;
  /** The topology that the node reported in the last probe. */
  topology: NodeTopology;
  readonly #cluster: MemoryCluster;
  readonly #gateway: string;
  readonly #store: MemoryStore;
  readonly #breaker = new Breaker();
  readonly #inflight = new Set<(cause: Error) => void>();
  #probe: { readonly beganMs: number; readonly ended: Promise<void> } | null = null;
  #timer: ReturnType<typeof setTimer> | undefined;
  #lostAtMs = -Infinity;

  constructor(cluster: MemoryCluster, gateway: string, server: MemoryNode) {
    const { store } = server;
    this.server = server;
    this.number = store.number;
    this.topology = server.log.topology;
    this.#cluster = cluster;
    this.#gateway = gateway;
    this.#store = store;
    this.name = store.name;
    this.address = {
      name: store.name,
      url: `memory://${store.name}`,
      zone: cluster.zoneOf(store.name),
      weight: 1,
    };
    this.replica = new MemoryReplica(this, store, this);
    void this.#ask();
  }

  get isUp(): boolean {
    return this.#breaker.state === 'closed';
  }

  get isLearner(): boolean {
    return this.#store.isLearner;
  }

  get takesWrites(): boolean {
    return this.isUp && !this.isLearner;
  }

  get isInDoubt(): boolean {
    return this.#breaker.state === 'open' ? monotonicMs() - this.#lostAtMs < inDoubtMs : !this.isUp;
  }

  get nowMs(): number | null {
    return this.clock && monotonicMs() + this.clock.offsetMs;
  }

  get silentMs(): number {
    return this.#probe === null ? 0 : monotonicMs() - this.#probe.beganMs;
  }

  isProbed(withinMs: number): Promise<boolean> {
    return Promise.race([this.#ask().then(() => true), sleep(withinMs).then(() => false)]);
  }

  allBusy(): PgquorumError {
    return new PgquorumError('overloaded', `all connections to node ${this.name} are busy`);
  }

  async call<T>(deadline: Deadline, work: () => T | Promise<T>, onSent?: () => void): Promise<T> {
    if (this.#breaker.rejectsRequests)
      throw new PgquorumError('node_unreachable', `node ${this.name} does not answer`);
    if (isOver(deadline)) throw timeOver(deadline);
    onSent?.();
    try {
      return await this.#exchange(deadline, work);
    } catch (cause) {
      if ((cause as { code?: string }).code === 'ECONNRESET') this.noticeLoss();
      throw cause;
    }
  }

  noticeLoss(): void {
    if (this.isUp) this.#lostAtMs = monotonicMs();
    this.#breaker.lost();
    void this.#ask();
  }

  #exchange<T>(deadline: Deadline, work: () => T | Promise<T>): Promise<T> {
    const cluster = this.#cluster;
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    const timer = setTimer(() => reject(timeOver(deadline)), remainingMs(deadline));
    this.#inflight.add(reject);
    const answer = (settle: () => void): void =>
      cluster.send(
        this.name,
        this.#gateway,
        cluster.down.has(this.name) || random() < cluster.lossRate ? () => reject(lostConnection) : settle,
      );
    cluster.send(this.#gateway, this.name, () => {
      if (cluster.down.has(this.name)) return answer(() => reject(lostConnection));
      new Promise<T>((done) => done(work())).then(
        (value) => answer(() => resolve(value)),
        (cause: unknown) => answer(() => reject(cause)),
      );
    });
    return promise.finally(() => {
      clearTimer(timer);
      this.#inflight.delete(reject);
    });
  }

  #ask(): Promise<void> {
    clearTimer(this.#timer);
    this.#probe ??= { beganMs: monotonicMs(), ended: this.#runProbe() };
    return this.#probe.ended;
  }

  async #runProbe(): Promise<void> {
    const beganMs = monotonicMs();
    try {
      const probe = () => ({ nowMs: this.#store.nowMs, topology: this.server.log.topology });
      const { nowMs, topology } = await this.#exchange(deadlineIn(probeTimeoutMs), probe);
      this.topology = topology;
      const tookMs = monotonicMs() - beganMs;
      this.clock = { roundTripMs: tookMs, offsetMs: nowMs - (beganMs + tookMs / 2) };
      this.#breaker.answered({ atMs: monotonicMs(), tookMs });
    } catch {
      if (this.isUp) this.#lostAtMs = monotonicMs();
      this.#breaker.failed(monotonicMs());
      for (const cut of this.#inflight)
        cut(new PgquorumError('node_unreachable', 'the node no longer answers'));
    }
    this.#probe = null;
    if (!this.#cluster.isClosed)
      this.#timer = setTimer(() => void this.#ask(), this.isUp ? probeUpMs : probeDownMs).unref();
  }
}

export class Gateway implements RoutedNodes<SeenNode> {
  readonly name: string;
  readonly all: readonly SeenNode[];
  readonly full: readonly SeenNode[];
  readonly counted: readonly SeenNode[];
  readonly hasZone: boolean;
  readonly replicas: Replicas<SeenNode> = { nodes: this, of: (node) => node.replica };
  readonly decisions: DecisionReplicas<SeenNode> = {
    nodes: this,
    of: (node) => memoryDecisions(node.server, node),
    openRedoer: () => ({
      redo: (node, writeSet, shares) => node.call(deadlineIn(5000), () => node.server.redo(writeSet, shares)),
      [Symbol.asyncDispose]: () => Promise.resolve(),
    }),
  };
  readonly transactions: TransactionReplicas<SeenNode>;
  readonly coordinator: TransactionManager;
  readonly haveTransactions = true;
  /** It gets no probes, so all replicas count as fresh. */
  readonly freshness = new Freshness({ isUp: () => true, senderNumber: () => undefined });
  readonly executor: WriteExecutor;
  readonly reader: Reader;
  readonly #zone: string | undefined;

  constructor(cluster: MemoryCluster, placement: ShardPlacement, name: string, zone: string | undefined) {
    this.name = name;
    this.#zone = zone;
    this.hasZone = zone !== undefined;
    this.all = cluster.control.nodes.map((server) => new SeenNode(cluster, name, server));
    this.full = this.counted = this.all.filter(counts);
    const directory = {
      get: (collection: string) => Promise.resolve(cluster.collections.get(collection)!),
      newerThan: (collection: CollectionRow) => sleep(25).then(() => collection),
      forget: () => undefined,
    };
    const router = new Router({ replicas: this.replicas, placement, directory });
    // The fencing is a stub, because no request here uses a lease. leases.test.ts simulates leases.
    const replicator = new QuorumReplicator({ router, logger, fencing: new Fencing({} as LeaseReader) });
    this.executor = new WriteExecutor({ router, replicator });
    this.reader = new Reader({ router, levels: new LevelReader({ router, replicator }) });
    const replicas = (this.transactions = {
      decisions: this.decisions,
      of: (node: SeenNode) => memoryTransactions(node.server, node),
      findOnMajority: () => Promise.reject(new Error('a node in memory has no filters')),
      requestLeases: (collection: CollectionRow) => cluster.control.requestLeases(name, collection),
      close: () => Promise.resolve(),
    });
    const leases = { read: () => cluster.control.readLeases(name) };
    this.coordinator = new TransactionManager({ settings, router, replicator, replicas, leases });
  }

  get topology(): NodeTopology {
    return newestOf(this.all.map(({ topology }) => topology));
  }

  anyOrder(): SeenNode[] {
    return this.inOrder(
      this.all.map(({ name }) => name),
      'nearest',
    );
  }

  fullOrder(): SeenNode[] {
    return this.anyOrder().filter(({ isLearner }) => !isLearner);
  }

  checkTables(): void {}

  byName(name: string): SeenNode | undefined {
    return this.all.find((node) => node.name === name);
  }

  nameOf(number: number): string {
    return `n${number}`;
  }

  inOrder(names: readonly string[], choice: 'primary' | 'nearest' = 'primary'): SeenNode[] {
    return inOrderOf(this, names, choice);
  }

  isNear({ name }: SeenNode): boolean {
    return name === this.#zone;
  }

  /** Always false: a node that returns is used before it has caught up, which is the harder case for the product. */
  isBehind(): boolean {
    return false;
  }

  lacks(): boolean {
    return false;
  }
}
