/** The gateway's metrics. Values from the databases are read when somebody asks for the metrics. */
import {
  Counter,
  createRegistry,
  Gauge,
  Histogram,
  latencyBuckets,
  type Registry,
} from '#core/platform/observability/metrics.ts';
import { HealthMetrics } from '#core/health/problems/metrics.ts';
import type { SecondRead } from '#core/cluster/nodes/first-answer.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import type { StatusBoard } from '#core/health/status.pg.ts';
import { StatusMetrics } from './status-metrics.ts';

export class GatewayMetrics {
  readonly registry: Registry;
  readonly #requests: Histogram<'route' | 'method' | 'status'>;
  readonly #calls: Histogram<'method' | 'code'>;
  readonly #writes: Counter<'collection' | 'outcome'>;
  readonly #secondReads: Counter<'node' | 'outcome'>;
  readonly #leaseCalls: Counter<'call' | 'outcome'>;
  #written = 0;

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

  /** The number of items that this process has written since its start. */
  get written(): number {
    return this.#written;
  }

  countWrite(collection: string, outcome: string): void {
    if (outcome === 'ok') this.#written += 1;
    this.#writes.inc({ collection, outcome });
  }

  observeRequest(labels: { route: string; method: string; status: number }, seconds: number): void {
    this.#requests.observe(labels, seconds);
  }

  observeCall(labels: { method: string; code: string }, seconds: number): void {
    this.#calls.observe(labels, seconds);
  }

  watch(nodes: Nodes, board: StatusBoard): void {
    const state = new StatusMetrics(this.registry);
    const health = new HealthMetrics(this.registry);
    const pool = new Gauge({
      name: 'pgquorum_pool_connections',
      help: 'Connections by node and state, without those for probes, and requests that wait for one.',
      labelNames: ['node', 'state'],
      registers: [this.registry],
    });
    const breaker = new Gauge({
      name: 'pgquorum_node_breaker',
      help: '1 for the state of the circuit breaker of a node: closed, suspect, open or half-open.',
      labelNames: ['node', 'state'],
      registers: [this.registry],
    });
    this.#refresh = async (): Promise<void> => {
      const [status, examined] = await Promise.all([board.read(), board.health()]);
      state.show(status);
      health.show(examined);
      pool.reset();
      breaker.reset();
      for (const node of nodes.all) breaker.set({ node: node.name, state: node.breaker }, 1);
      for (const { name, pool: connections, connections: all } of nodes.all) {
        pool.set({ node: name, state: 'idle' }, connections.idleCount);
        pool.set({ node: name, state: 'busy' }, connections.totalCount - connections.idleCount);
        pool.set({ node: name, state: 'other' }, all.others);
        const room = connections.options.max - connections.totalCount;
        pool.set({ node: name, state: 'unopened' }, Math.max(0, room));
        pool.set({ node: name, state: 'waiting' }, connections.waitingCount);
      }
    };
  }

  watchRoom(room: { readonly running: number; readonly waiting: number }): void {
    const requests = new Gauge({
      name: 'pgquorum_requests',
      help: 'HTTP and gRPC requests that are in progress or in the queue, by state.',
      labelNames: ['state'],
      registers: [this.registry],
      collect: () => {
        requests.set({ state: 'running' }, room.running);
        requests.set({ state: 'waiting' }, room.waiting);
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
