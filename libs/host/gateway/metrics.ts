/** The gateway's metrics. Values from the databases are read when somebody asks for the metrics. */
import type { SecondRead } from '#core/nodes/index.ts';
import type { Nodes } from '#core/nodes/index.pg.ts';
import { peersOf } from '#core/topology/index.ts';
import {
  HealthMetrics,
  replicaStatuses,
  type Edge,
  type NodeFacts,
  type NodeReport,
} from '#core/health/index.ts';
import type { ClusterStatus, StatusBoard } from '#core/health/index.pg.ts';
import {
  Counter,
  createRegistry,
  Gauge,
  Histogram,
  latencyBuckets,
  type Registry,
} from '#core/platform/observability/metrics.ts';
import { rowByRowMetric } from '#core/platform/observability/row-by-row.ts';

export class GatewayMetrics {
  readonly registry: Registry;
  readonly #requests: Histogram<'route' | 'method' | 'status'>;
  readonly #calls: Histogram<'method' | 'code'>;
  readonly #writes: Counter<'collection' | 'outcome'>;
  readonly #secondReads: Counter<'node' | 'outcome'>;
  readonly #staleAnswers: Counter<'collection'>;
  readonly #leaseCalls: Counter<'call' | 'outcome'>;

  constructor(cluster: string) {
    this.registry = createRegistry({ app: 'gateway', cluster });
    const registers = [this.registry];
    this.#requests = new Histogram({
      name: 'pgquorum_http_request_seconds',
      help: 'HTTP requests by route, method and status.',
      labelNames: ['route', 'method', 'status'],
      buckets: latencyBuckets,
      registers,
    });
    this.#calls = new Histogram({
      name: 'pgquorum_grpc_request_seconds',
      help: 'gRPC calls by method and code.',
      labelNames: ['method', 'code'],
      buckets: latencyBuckets,
      registers,
    });
    this.#writes = new Counter({
      name: 'pgquorum_writes_total',
      help: 'Written and refused items, by collection and outcome: ok or an error code.',
      labelNames: ['collection', 'outcome'],
      registers,
    });
    this.#secondReads = new Counter({
      name: 'pgquorum_second_reads_total',
      help:
        'Searches that were also sent to other replicas because a node was slow, by that node. won: the other ' +
        'replicas answered first.',
      labelNames: ['node', 'outcome'],
      registers,
    });
    this.#staleAnswers = new Counter({
      name: 'pgquorum_stale_answers_total',
      help: 'Searches, lists, counts and rows by id with staleMs, because no fresh replica answered.',
      labelNames: ['collection'],
      registers,
    });
    this.registry.registerMetric(new Counter({ ...rowByRowMetric, registers: [] }));
    this.#leaseCalls = new Counter({
      name: 'pgquorum_lease_calls_total',
      help: 'Calls that acquire, renew, release or transfer a lease, by outcome: ok or an error code.',
      labelNames: ['call', 'outcome'],
      registers,
    });
  }

  countLeaseCall(call: string, outcome: string): void {
    this.#leaseCalls.inc({ call, outcome });
  }

  countSecondRead({ late, outcome }: SecondRead): void {
    this.#secondReads.inc({ node: late, outcome });
  }

  countIfStale(collection: string, staleMs: number | undefined): void {
    if (staleMs !== undefined) this.#staleAnswers.inc({ collection });
  }

  countWrite(collection: string, outcome: string, items = 1): void {
    this.#writes.inc({ collection, outcome }, items);
  }

  observeRequest(labels: { route: string; method: string; status: number }, seconds: number): void {
    this.#requests.observe(labels, seconds);
  }

  observeCall(labels: { method: string; code: string }, seconds: number): void {
    this.#calls.observe(labels, seconds);
  }

  watch(nodes: Nodes, board: StatusBoard): void {
    const state = new StatusMetrics(this.registry);
    const health = new HealthMetrics(this.registry, board.checks);
    const pool = new Gauge({
      name: 'pgquorum_pool_connections',
      help: 'Connections by node and state, without those for probes, and requests that wait for one.',
      labelNames: ['node', 'state'],
      registers: [this.registry],
    });
    const breaker = new Gauge({
      name: 'pgquorum_node_breaker',
      help: '1 for the state of the circuit breaker of a node: closed, suspect, stalled, open or half-open.',
      labelNames: ['node', 'state'],
      registers: [this.registry],
    });
    const learner = new Gauge({
      name: 'pgquorum_learner',
      help: '1 for a learner, which only serves reads. 0 for a full node.',
      labelNames: ['node'],
      registers: [this.registry],
    });
    const peers = new Gauge({
      name: 'pgquorum_peers',
      help: 'The nodes with which a node exchanges changes. Each costs it a slot and connections.',
      labelNames: ['node'],
      registers: [this.registry],
    });
    this.#refresh = async (): Promise<void> => {
      const [status, examined] = await Promise.all([board.read(), board.examine()]);
      state.show(status);
      health.show(examined, nodes.clusterVersion);
      pool.reset();
      breaker.reset();
      peers.reset();
      learner.reset();
      for (const { name, isLearner } of nodes.all) learner.set({ node: name }, Number(isLearner));
      for (const { name } of nodes.all) peers.set({ node: name }, peersOf(nodes.topology, name).length);
      for (const node of nodes.all) breaker.set({ node: node.name, state: node.breaker }, 1);
      for (const { name, pool: connections, connections: all, waitingCount } of nodes.all) {
        pool.set({ node: name, state: 'idle' }, connections.idleCount);
        pool.set({ node: name, state: 'busy' }, connections.totalCount - connections.idleCount);
        pool.set({ node: name, state: 'other' }, all.others);
        const room = connections.options.max - connections.totalCount;
        pool.set({ node: name, state: 'unopened' }, Math.max(0, room));
        pool.set({ node: name, state: 'waiting' }, waitingCount);
      }
    };
  }

  watchQueue(queue: { readonly running: number; readonly waiting: number }): void {
    const requests = new Gauge({
      name: 'pgquorum_requests',
      help: 'HTTP and gRPC requests that are in progress or in the queue, by state.',
      labelNames: ['state'],
      registers: [this.registry],
      collect: () => {
        requests.set({ state: 'running' }, queue.running);
        requests.set({ state: 'waiting' }, queue.waiting);
      },
    });
  }

  watchLeases(leases: { readonly held: number }): void {
    const held = new Gauge({
      name: 'pgquorum_client_leases',
      help: 'Leases that this gateway keeps alive for its clients.',
      registers: [this.registry],
      collect: (): void => held.set(leases.held),
    });
  }

  #refresh: () => Promise<void> = () => Promise.resolve();

  async text(): Promise<string> {
    await this.#refresh();
    return this.registry.metrics();
  }
}

type EdgeGauge = readonly [Gauge<'from' | 'to'>, (edge: Edge) => number | null];

/** Metrics about the state of the cluster, as the databases report it. */
class StatusMetrics {
  readonly #registry: Registry;
  readonly #edges: readonly EdgeGauge[];
  readonly #nodes: readonly (readonly [
    Gauge<'node'>,
    (report: NodeReport & { readonly facts: NodeFacts }) => number | null,
  ])[];
  readonly #replicas: Gauge<'replica' | 'status'>;
  readonly #up: Gauge<'node' | 'zone'>;
  readonly #kept: Gauge<'node' | 'slot'>;

  constructor(registry: Registry) {
    this.#registry = registry;
    this.#edges = this.#edgeGauges();
    const ofNode = (name: string, help: string) => this.#gauge(name, help, ['node']);
    this.#nodes = [
      [
        ofNode('pgquorum_conflicts_open', 'Open conflict records, by the node that reports them.'),
        ({ facts }) => facts.openConflicts,
      ],
      [
        ofNode('pgquorum_dead_letters', 'Dead letters: changes that a node cannot apply.'),
        ({ facts }) => facts.deadLetters,
      ],
      [
        ofNode(
          'pgquorum_unique_clashes',
          'Rows that a node lacks because another row has their unique value.',
        ),
        ({ facts }) => facts.clashes ?? 0,
      ],
      [
        ofNode('pgquorum_orphaned_rows', 'Rows of a node whose parent is gone, at the last check.'),
        ({ facts }) => facts.orphans ?? 0,
      ],
      [
        ofNode(
          'pgquorum_transactions_in_doubt',
          'Transactions with two phases that a node has not finished.',
        ),
        ({ facts }) => facts.inDoubt?.count ?? 0,
      ],
      [
        ofNode('pgquorum_transaction_in_doubt_seconds', 'The age of the oldest one. 0 if there is none.'),
        ({ facts }) => (facts.inDoubt?.oldest[0]?.ageMs ?? 0) / 1000,
      ],
      [
        ofNode(
          'pgquorum_clock_offset_ms',
          'Difference between the clock of a node and the median of all nodes. Positive if the clock is ahead.',
        ),
        ({ clockOffsetMs }) => clockOffsetMs,
      ],
    ];
    this.#replicas = this.#gauge('pgquorum_replica_status', '1 for the current status of the replica.', [
      'replica',
      'status',
    ]);
    this.#up = this.#gauge('pgquorum_node_up', '1 when the node can be reached.', ['node', 'zone']);
    this.#kept = this.#gauge('pgquorum_wal_kept_bytes', 'WAL that a node keeps for a slot.', [
      'node',
      'slot',
    ]);
  }

  #edgeGauges(): readonly EdgeGauge[] {
    const ofEdge = (name: string, help: string) => this.#gauge(name, help, ['from', 'to']);
    return [
      [
        ofEdge(
          'pgquorum_replication_lag_seconds',
          'How long the oldest change has waited, by edge. 0 if none waits.',
        ),
        ({ ms }) => (ms === null ? null : ms / 1000),
      ],
      [
        ofEdge('pgquorum_replication_lag_bytes', 'WAL of the origin that the edge has not confirmed.'),
        ({ bytes }) => bytes,
      ],
      [
        ofEdge(
          'pgquorum_replication_lag_changes',
          'Changes of the origin that may be missing, by edge, including parked changes.',
        ),
        ({ changes }) => changes,
      ],
      [
        ofEdge(
          'pgquorum_parked_changes',
          'Changes that are parked for a paused collection, a locked row or another row, by edge.',
        ),
        ({ parked }) => parked,
      ],
    ];
  }

  show({ reports, edges, readAtMs }: ClusterStatus): void {
    for (const [gauge, valueOf] of this.#edges) {
      gauge.reset();
      for (const edge of edges) {
        const value = valueOf(edge);
        if (value !== null) gauge.set({ from: edge.from, to: edge.to }, value);
      }
    }
    for (const [gauge, valueOf] of this.#nodes) {
      gauge.reset();
      for (const report of reports) {
        const { facts } = report;
        const value = facts === null ? null : valueOf({ ...report, facts });
        if (value !== null) gauge.set({ node: report.name }, value);
      }
    }
    this.#up.reset();
    for (const { name, zone, facts } of reports) this.#up.set({ node: name, zone }, facts === null ? 0 : 1);
    // Report retained WAL per replication slot. The metrics per edge are not enough: they are missing while the target
    // is down, which is when WAL piles up.
    this.#kept.reset();
    for (const { name: node, facts } of reports)
      for (const { name: slot, kept } of facts?.slots ?? [])
        if (kept !== null) this.#kept.set({ node, slot }, kept);
    this.#replicas.reset();
    for (const { id, status } of replicaStatuses(reports, edges, readAtMs))
      this.#replicas.set({ replica: id, status }, 1);
  }

  #gauge<T extends string>(name: string, help: string, labelNames: T[]): Gauge<T> {
    return new Gauge({ name, help, labelNames, registers: [this.#registry] });
  }
}
