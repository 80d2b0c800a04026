/**
 * A model of the control plane, for transactions. It stands for Raft, for the leader's failure detector, and for the
 * loop that opens and hands over transaction leases (writer/lease/). consensus.test.ts and leases.test.ts
 * simulate the real code of the first two.
 *
 * There is one Raft log. A node can use it only while it reaches a majority, so a node that is cut off keeps outdated
 * leases and decisions. The product's own state machine decides about transactions.
 */
import { withEdges } from '#core/topology/edges.ts';
import { noLeases, type Lease } from '#core/topology/lease-state.ts';
import {
  livenessNamed,
  noTopology,
  withEntry,
  type Topology,
  type TopologyNode,
} from '#core/topology/topology.ts';
import { TransactionDecisions, type TransactionCommand } from '#core/topology/transaction-state.ts';
import { sharesOf } from '#core/two-phase/part-progress.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { groupText, neededGroupsSetting, shardLease, transactionGroup } from '#core/tables/writers.ts';
import { MemoryNode, type LogState } from '#features/transactions/protocol/memory-node.testing.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, random, setTimer, sleep } from '#core/platform/runtime.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import type { MemoryStore } from '#core/quorum/replica/memory-store.testing.ts';
import { holderOrder, leaseGroups } from '#core/writer/rules/desired.ts';

export interface Network {
  readonly latencyMs: number;
  readonly isClosed: boolean;
  /** Whether both ends are up, and messages pass in both directions. */
  connects(one: string, other: string): boolean;
}

export const failureTimeoutMs = 1000;
const tickMs = 50;
const handOverMs = 2000;

export class MemoryControl {
  readonly nodes: readonly MemoryNode[];
  /** How often a lease was taken over, and handed over. */
  readonly counts = { takeover: 0, 'hand-over': 0 };
  #log: LogState;
  readonly #network: Network;
  readonly #decisions = new TransactionDecisions();
  readonly #heardMs = new Map<string, number>();
  #generations = 0;

  constructor(stores: readonly MemoryStore[], network: Network, zoneOf: (name: string) => string) {
    const nodes = new Map(
      stores.map(({ name, number, isLearner }) => {
        const node = {
          member: number,
          number,
          name,
          zone: zoneOf(name),
          weight: 1,
          role: isLearner ? 'learner' : 'voter',
          votes: !isLearner,
          joining: null,
          change: null,
          removed: false,
        };
        return [String(number), node as TopologyNode];
      }),
    );
    this.#network = network;
    this.#log = {
      index: 0,
      topology: { ...noTopology, nodes },
      leases: new Map(),
      decisionIndex: 0,
      decisions: [],
    };
    this.nodes = stores.map(
      (store) => new MemoryNode(store, this.#log, (command) => this.#propose(store.name, command)),
    );
  }

  get topology(): Topology {
    return this.#log.topology;
  }

  /** Creates a collection on all nodes at once. */
  create({ name, epoch, table, definition, map = [] }: CollectionRow): void {
    const decided = { name, epoch, revision: 1, live: { table, definition, map } };
    const collections = withEntry(this.topology.collections, name, decided);
    this.#decide(withEdges({ ...this.topology, collections }, this.#log.index + 1));
    for (const node of this.nodes) node.follow(this.#log);
  }

  async requestLeases(from: string, collection: CollectionRow): Promise<void> {
    await this.#askMajority(from);
    const { settings } = this.#log.topology;
    const before = (settings.get(neededGroupsSetting)?.value ?? []) as string[];
    const text = groupText(transactionGroup(collection));
    if (before.includes(text)) return;
    const known = new Set(this.#resources().keys());
    this.#decide({
      settings: withEntry(settings, neededGroupsSetting, { value: [...before, text], revision: 1, by: from }),
    });
    for (const [resource, order] of this.#resources())
      if (!known.has(resource)) void this.#keepLease(resource, order);
  }

  /** Models `LeaseReader`: reads the leases from a majority. */
  async readLeases(from: string): Promise<ReadonlyMap<string, Lease>> {
    const { leases } = await this.#askMajority(from);
    await sleep(this.#network.latencyMs);
    return leases;
  }

  /** Applies the log on the nodes, and detects nodes that have failed or returned. */
  async run(): Promise<void> {
    for (const { store } of this.nodes) this.#heardMs.set(store.name, monotonicMs());
    for (; !this.#network.isClosed; await sleep(tickMs))
      for (const node of this.nodes) {
        const { name, number } = node.store;
        if (this.#hasMajority(name)) {
          this.#heardMs.set(name, monotonicMs());
          if (node.log !== this.#log && random() < 0.5) node.follow(this.#log);
        }
        const state = monotonicMs() - this.#heardMs.get(name)! > failureTimeoutMs ? 'down' : 'up';
        if (
          (state === 'up') === this.#isUp(name) ||
          !this.nodes.some(({ store }) => this.#hasMajority(store.name))
        )
          continue;
        this.#decide({
          liveness: withEntry(this.#log.topology.liveness, String(number), { state, since: '', failures: 0 }),
        });
      }
  }

  #hasMajority(name: string): boolean {
    const voters = this.nodes.filter(({ store }) => !store.isLearner);
    return voters.filter(({ store }) => this.#network.connects(name, store.name)).length * 2 > voters.length;
  }

  #isUp(name: string): boolean {
    return (livenessNamed(this.#log.topology, name)?.state ?? 'up') === 'up';
  }

  async #askMajority(from: string): Promise<LogState> {
    await sleep(this.#network.latencyMs);
    if (!this.#hasMajority(from)) throw new PgquorumError('replicas_unavailable', 'no majority answers');
    return this.#log;
  }

  #decide(change: Partial<Topology>): void {
    const index = this.#log.index + 1;
    this.#log = { ...this.#log, index, topology: { ...this.#log.topology, ...change, index } };
  }

  #propose(from: string, command: TransactionCommand): void {
    const append = (): void => {
      if (!this.#hasMajority(from)) return;
      const { topology, leases } = this.#log;
      const index = this.#log.index + 1;
      this.#decisions.apply(command, index, { topology, leases: { ...noLeases, leases } });
      this.#log = { ...this.#log, index, decisionIndex: index, decisions: this.#decisions.stored.decisions };
    };
    setTimer(append, 4 * random() * this.#network.latencyMs);
  }

  /** Maps each needed lease to the nodes that may hold it, the preferred node first. */
  #resources(): Map<string, readonly MemoryNode[]> {
    const { topology } = this.#log;
    return new Map(
      leaseGroups(topology).flatMap((group) =>
        Array.from({ length: group.shards }, (_, shard) => {
          const names = holderOrder(topology, group, { replicasOf: () => [] })(shard);
          return [
            shardLease(group, shard),
            this.nodes.filter(({ store }) => names.includes(store.name)),
          ] as const;
        }),
      ),
    );
  }

  async #keepLease(resource: string, order: readonly MemoryNode[]): Promise<void> {
    const isReady = ({ store }: MemoryNode): boolean =>
      store.isConfirmed && this.#isUp(store.name) && this.#hasMajority(store.name);
    for (; !this.#network.isClosed; await sleep(4 * tickMs)) {
      const lease = this.#log.leases.get(resource);
      const holder = order.find(({ store }) => store.name === lease?.holder);
      const best = order.find(isReady);
      if (best === undefined) continue;
      if (holder === undefined || !this.#isUp(holder.store.name)) this.#grant(resource, best, null);
      else if (!isReady(holder)) continue;
      else if (holder.opened.get(resource) !== lease!.epoch) await this.#open(holder, lease!);
      else if (best !== holder) await this.#handOver(holder, lease!, best);
    }
  }

  #grant(resource: string, { store }: MemoryNode, kept: Lease['generation']): void {
    const { leases } = this.#log;
    const epoch = this.#log.index + 1;
    if (leases.has(resource)) this.counts[kept === null ? 'takeover' : 'hand-over'] += 1;
    const generation = kept ?? { epoch, number: (this.#generations += 1) };
    const lease = {
      resource,
      epoch,
      generation,
      holder: store.name,
      session: '',
      ticket: 0,
      ttlMs: 0,
      since: '',
      waiting: [],
    };
    this.#log = { ...this.#log, index: epoch, leases: withEntry(leases, resource, lease) };
  }

  /** Models `openShards` of writer/failover/handover.pg.ts. */
  async #open(node: MemoryNode, { resource, epoch }: Lease): Promise<void> {
    node.follow(this.#log);
    try {
      for (const part of node.lackingParts) {
        const writeSet = node.writeSetOf(part);
        const shares = sharesOf(node.log.topology, part).get(node.store.name);
        if (writeSet !== null && shares !== undefined) await node.redo(writeSet, shares);
      }
      if (node.store.isConfirmed) node.opened.set(resource, epoch);
    } catch (cause) {
      if (!hasCondition(cause, 'lock_not_available', 'admin_shutdown')) throw cause;
    }
  }

  /** Models `handOver` of writer/failover/handover.pg.ts. */
  async #handOver(holder: MemoryNode, { resource, generation }: Lease, target: MemoryNode): Promise<void> {
    const patience = { everyMs: tickMs, withinMs: handOverMs };
    holder.closedGates.add(resource);
    const isDrained = await until(
      () => ![...holder.transactions].some(({ gates }) => gates.has(resource)),
      patience,
    );
    if (isDrained) holder.opened.delete(resource);
    holder.closedGates.delete(resource);
    const { number, name, log } = holder.store;
    const end = log.length;
    const hasAll = (): boolean => (target.store.tables.applied.get(number) ?? 0) >= end;
    if (isDrained && (await until(hasAll, patience)) && this.#hasMajority(name))
      this.#grant(resource, target, generation);
    else await sleep(handOverMs);
  }
}
