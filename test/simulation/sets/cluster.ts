/**
 * Nodes in memory behind the ports of edges and moves, and the loops of their replicators. There is one log of
 * decisions, with the product's state machine. A node that is down or cut off learns nothing from it.
 */
import { closeEdges } from '#core/nodes/edges/edges.ts';
import { entryOf } from '#core/topology/collection-commands.ts';
import type { Command } from '#core/topology/decide.ts';
import { guardiansOf, surplusEdges } from '#core/topology/edges.ts';
import { afterCommands, topologyIn, zonesOf } from '#core/topology/topology.testing.ts';
import { downNodes, presentNodes, shardMaps, type Topology } from '#core/topology/topology.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { random, sleep, wallClockMs } from '#core/platform/runtime.ts';
import { changeEntry } from '#core/rebalancing/moves/change.ts';
import { reconcileFormer } from '#core/rebalancing/moves/former-replicas.ts';
import type { ShardCluster, ShardCopier, ShardReplica } from '#core/rebalancing/moves/port.ts';
import { SetNode, type Call } from './node.ts';

/** The name under which the leader and the jobs run. They are on no node here, so no node does the leader's work. */
export const leader = 'leader';
const tickMs = 500;
const keysPerStep = 5;

export class SetCluster {
  topology: Topology;
  readonly nodes = new Map<string, SetNode>();
  readonly cutOff = new Set<string>();
  /** The edges whose replication is stalled, as `<origin> <target>`. */
  readonly stalled = new Set<string>();
  /** The share of the decisions whose proposer dies before it has sent the decision to any node. */
  deathRate = 0;
  peersMax = Infinity;
  /** How often each kind of command was decided, and each error has occurred. */
  readonly counts = new Map<string, number>();
  /** Errors that no fault explains. */
  readonly failures: unknown[] = [];
  readonly signal = new AbortController().signal;

  constructor(count: number) {
    this.topology = topologyIn(zonesOf(count, 3));
    for (let at = 0; at < count; at++) this.startNode();
    this.repeat(1000, () => this.#lead());
  }

  get members(): SetNode[] {
    return presentNodes(this.topology).map(({ name }) => this.nodes.get(name)!);
  }

  count(what: string): void {
    this.counts.set(what, (this.counts.get(what) ?? 0) + 1);
  }

  isReached(name: string): boolean {
    return name === leader || (this.nodes.get(name)!.isUp && !this.cutOff.has(name));
  }

  startNode(): SetNode {
    const node = new SetNode(this.nodes.size + 1);
    const whileMember = (work: () => Promise<unknown>) => async () =>
      node.isUp && presentNodes(this.topology).some(({ name }) => name === node.name) && (await work());
    this.nodes.set(node.name, node);
    this.repeat(
      tickMs,
      whileMember(() => this.#replicate(node)),
    );
    this.repeat(
      2 * tickMs,
      whileMember(() => this.#keepUp(node)),
    );
    return node;
  }

  /** Runs `work`, and returns false if it fails. An error that is not a PgquorumError is recorded in `failures`. */
  async tries(work: () => Promise<unknown>): Promise<boolean> {
    try {
      await work();
      return true;
    } catch (cause) {
      if (isPgquorumError(cause)) this.count(cause.code);
      else this.failures.push(cause);
      return false;
    }
  }

  repeat(everyMs: number, work: () => Promise<unknown>): void {
    void (async () => {
      for (;;) await sleep(everyMs * (0.5 + random())).then(() => this.tries(work));
    })();
  }

  callFrom(from: string): Call {
    return async (name, work) => {
      await sleep(1 + 20 * random() ** 4);
      const node = this.nodes.get(name)!;
      if (from === name ? !node.isUp : !this.isReached(from) || !this.isReached(name))
        throw new PgquorumError('node_unreachable', `node ${name}`);
      if (from !== name) for (const end of [node, this.nodes.get(from)]) if (end) end.messages += 1;
      return work(node);
    };
  }

  /** The cluster as a process on the node `from` sees it. */
  portOf(from: string): ShardCluster {
    const call = this.callFrom(from);
    const needMajority = async (): Promise<void> => {
      await sleep(5);
      if (!this.isReached(from)) throw new PgquorumError('replicas_unavailable', 'no majority answers');
    };
    const reconcile = async (): Promise<void> => {
      const { topology } = this;
      await Promise.allSettled(
        this.members.map(({ name }) => this.callFrom(leader)(name, (node) => node.adopt(topology))),
      );
    };
    return {
      nodes: this.members,
      topology: () => needMajority().then(() => this.topology),
      decide: async (command) => {
        await needMajority();
        const decided = this.#decide(command);
        if (random() < this.deathRate) throw new PgquorumError('timeout', 'the proposer has died');
        await reconcile();
        return decided;
      },
      reconcile,
      reach: async (names) => {
        const asked = [...new Set(names)].filter((name) =>
          this.members.some((member) => member.name === name),
        );
        const found = await Promise.allSettled(
          asked.map((name) => call(name, (node) => this.replicaOf(node, call))),
        );
        const live = found.flatMap((outcome) => (outcome.status === 'fulfilled' ? outcome.value : []));
        return { live, [Symbol.asyncDispose]: () => Promise.resolve() };
      },
      withTravel: (_, ms) => ms,
      settleTransactions: () => Promise.resolve(),
      withoutTransactions: (_, work) => work(() => Promise.resolve()),
    };
  }

  replicaOf({ name, number }: SetNode, call: Call): ShardReplica {
    const on = <T>(work: (node: SetNode) => T): Promise<T> => call(name, work);
    return {
      name,
      number,
      barrier: () => on((node) => node.barrier()),
      lacking: (barriers) => on((node) => barriers.filter((barrier) => !node.hasApplied(barrier))),
      expedite: () => on(() => undefined),
      flush: () => on(() => undefined),
      lastUnapplied: ({ collections, away = [] }) =>
        on(({ tables }) =>
          [...tables.sources].some(
            ([origin, { missed }]) =>
              !away.includes(this.nodes.get(origin)!.number) &&
              collections.some((collection) => missed.has(collection)),
          )
            ? Infinity
            : 0,
        ),
      openSources: () =>
        on(
          ({ tables }) =>
            new Map(
              [...tables.sources].flatMap(([origin, source]) =>
                source.state === 'new' ? [] : [[origin, source.readKind]],
              ),
            ),
        ),
      lacksSlotsFor: (peers) =>
        on(({ tables }) => (tables.sources.size + peers > this.peersMax ? 'it has no slot' : null)),
      stateOf: (place) => on((node) => node.stateOf(place)),
      stateUnlocked: (place) => on((node) => node.stateOf(place)),
      leftovers: () => on((node) => node.leftovers),
      recordMissed: ({ collection, origin }) =>
        on(({ tables }) => {
          this.count('missed while down');
          tables.sources.get(`n${origin}`)?.missed.add(collection);
        }),
      hasTransactions: () => on(() => false),
    };
  }

  get copier(): ShardCopier {
    const call = this.callFrom(leader);
    const merge = async (place: Parameters<ShardCopier['copy']>[0], target: string, ids: readonly number[]) =>
      await call(target, (node) =>
        ids.filter((id) => node.rowsOf(place).size < node.rowsOf(place).add(id).size),
      );
    return {
      async *copy(place, { source, target, after }) {
        for (let last = Number(after?.[0] ?? 0); ;) {
          const all = await call(source, (node) => [...node.rowsOf(place)].toSorted((a, b) => a - b));
          const ids = all.filter((id) => id > last).slice(0, keysPerStep);
          await merge(place, target, ids);
          if (ids.length < keysPerStep) return yield { keys: ids.length, after: 'end' };
          yield { keys: ids.length, after: [String((last = ids.at(-1)!))] };
        }
      },
      // The comparison repairs nothing. A repair would hide writes that the edges and the copy have missed.
      compare: async (_, { sources, target }) => {
        const answers = await Promise.allSettled(
          [target, ...sources].map((name) => call(name, () => undefined)),
        );
        const count = answers.filter(({ status }) => status === 'fulfilled').length;
        return { compared: answers[0]!.status === 'fulfilled' ? count - 1 : 0, isEqual: true };
      },
    };
  }

  #decide(command: Command): Topology {
    this.topology = afterCommands(this.topology, [command], wallClockMs());
    this.count(command.kind);
    return this.topology;
  }

  /**
   * One round of the replicator of a node: it gets the topology from the leader, pings the node's guardians, and runs
   * the node's edges.
   */
  async #replicate(node: SetNode): Promise<void> {
    const call = this.callFrom(node.name);
    await this.tries(() =>
      this.callFrom(leader)(node.name, () => random() < 0.5 && node.adopt(this.topology)),
    );
    const origins = [...node.tables.sources.keys()].filter(
      (origin) => !this.stalled.has(`${origin} ${node.name}`),
    );
    await Promise.all([
      ...guardiansOf(node.topology, node.name).map((name) => this.tries(() => call(name, () => undefined))),
      ...origins.map((origin) => this.tries(() => node.follow(origin, call))),
    ]);
  }

  /** Models one round of the replicator's loop `shards`. */
  async #keepUp(node: SetNode): Promise<void> {
    const call = this.callFrom(node.name);
    const port = this.portOf(node.name);
    const { topology, name } = node;
    for (const place of node.leftovers) await this.tries(() => node.clean(entryOf(topology, place), call));
    for (const from of [...shardMaps(topology).values()].flat()) {
      if (!from.replicas.includes(name) || node.stateOf(from)!.role !== 'joining') continue;
      const replicas = from.replicas.filter((replica) => replica !== name);
      await this.tries(() => changeEntry(port, { from, to: { replicas, next: null } }));
    }
    await reconcileFormer(port, { own: this.replicaOf(node, call), topology, signal: this.signal });
  }

  async #lead(): Promise<void> {
    const down = downNodes(this.topology);
    for (const { name } of this.members)
      if (this.isReached(name) === down.includes(name) && random() < 0.3)
        this.#decide({ kind: 'note-liveness', name, state: this.isReached(name) ? 'up' : 'down' });
    const surplus = surplusEdges(this.topology, wallClockMs());
    if (surplus.length > 0) await closeEdges(this.portOf(leader), surplus, this.signal);
  }
}
