/** What users do to a simulated cluster, the faults that hit it, and what must hold afterwards. */
import { shardMaps } from '#core/topology/topology.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { cutover, lastingFence } from '#core/nodes/edges/cutover.ts';
import { edgesFor, openEdges } from '#core/nodes/edges/edges.ts';
import type { Command } from '#core/topology/decide.ts';
import { surplusEdges } from '#core/topology/edges.ts';
import { shardTakers } from '#core/topology/replica-sets.ts';
import { creation, joining, removal, testPlacement } from '#core/topology/topology.testing.ts';
import { until } from '#core/platform/loops.ts';
import { random, sleep, wallClockMs } from '#core/platform/runtime.ts';
import { changeEntry } from '#core/rebalancing/moves/change.ts';
import type { CopyPlace } from '#core/rebalancing/moves/copy-shard.ts';
import { isFormerReplica } from '#core/rebalancing/moves/former-replicas.ts';
import { switchShard } from '#core/rebalancing/moves/move.ts';
import { planRound, underReplicated, type Goal, type ShardChange } from '#core/rebalancing/plan/planner.ts';
import { leader, SetCluster } from './cluster.ts';
import type { Backup, SetNode, Write } from './node.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';

const anyOf = <T>(list: readonly T[]): T => list[Math.floor(random() * list.length)]!;
const patience = { everyMs: 500 };

export class History {
  readonly cluster: SetCluster;
  /** The writes that must not be lost, with their nodes. */
  readonly writes = new Map<number, Write & { readonly node: SetNode }>();
  readonly violations: string[] = [];
  isWriting = true;
  isFaulty = false;
  readonly #copies = new Map<string, CopyPlace>();
  #ids = 0;

  /** Each node takes a write every `writeEveryMs`, also while it is cut off. */
  constructor(nodes: number, writeEveryMs: number) {
    this.cluster = new SetCluster(nodes);
    this.cluster.repeat(writeEveryMs, () => {
      for (const node of this.cluster.members.filter(({ isUp, writable }) => isUp && writable.length > 0))
        if (this.isWriting)
          this.writes.set((this.#ids += 1), { ...node.write(anyOf(node.writable), this.#ids), node });
      return Promise.resolve();
    });
  }

  /** Retries the work until it succeeds, as the job runner does. */
  #insist(work: () => Promise<unknown>): Promise<unknown> {
    return until(() => this.cluster.tries(work), patience);
  }

  /** Decides each command exactly once, even if its proposer dies. */
  async #decide(...commands: Command[]): Promise<void> {
    const { cluster } = this;
    for (const command of commands) {
      const decided = (): number => cluster.counts.get(command.kind) ?? 0;
      const before = decided();
      await this.#insist(async () => decided() > before || cluster.portOf(leader).decide(command));
    }
  }

  async create(name: string, definition: Partial<CollectionDefinition>): Promise<void> {
    const { cluster } = this;
    const command = creation(cluster.topology, name, definition);
    // Wait only briefly for the edges, so that some of them open after the first writes.
    await this.#insist(() =>
      openEdges(cluster.portOf(leader), edgesFor(cluster.topology, command), { withinMs: 600 }),
    );
    await this.#decide(command);
  }

  async grow(count: number): Promise<void> {
    const names: string[] = [];
    for (let at = 0; at < count; at++) {
      const node = this.cluster.startNode();
      const [add, activate] = joining(node.name, `z${(node.number - 1) % 3}`, 'joining');
      await this.#decide(add!);
      await until(() => node.topology.index > 0 && node.isComplete, patience);
      await this.#decide(activate!);
      names.push(node.name);
    }
    await this.#decide({ kind: 'place-nodes', names, from: 'joining', to: null });
    await this.#reach({ kind: 'join', nodes: names });
  }

  async shrink(names: readonly string[]): Promise<void> {
    const { cluster } = this;
    await this.#decide({ kind: 'place-nodes', names, from: null, to: 'leaving' });
    const successors = shardTakers(cluster.topology).map(({ name }) => name);
    await this.#reach({ kind: 'leave', nodes: names, successors });
    for (const node of names.map((name) => cluster.nodes.get(name)!)) {
      await until(
        () => !isFormerReplica(cluster.topology, node.name) && node.leftovers.length === 0,
        patience,
      );
      const logs = cluster.members.map((member) => cluster.replicaOf(member, cluster.callFrom(leader)));
      await this.#insist(() =>
        cutover({
          origins: logs.filter(({ name }) => name === node.name),
          targets: logs,
          collections: [...cluster.topology.collections.keys()],
          drainMs: 5000,
          fence: lastingFence(() => cluster.callFrom(leader)(node.name, () => (node.isClosed = true))),
          commit: () => this.#decide(...removal(node.name, false)),
        }),
      );
    }
  }

  async changeFactor(name: string, replicationFactor: number): Promise<void> {
    const { cluster } = this;
    await until(() => cluster.members.every((node) => cluster.isReached(node.name)), patience);
    const { revision, live } = cluster.topology.collections.get(name)!;
    const all = cluster.members.map((node) => node.name);
    const replicas =
      live!.map.length > 0 ? {} : { replicas: Array.from({ length: live!.definition.shards }, () => all) };
    const definition = { ...live!.definition, replicationFactor };
    await this.#decide({ kind: 'change-collection', name, revision, definition, ...replicas });
    await this.#reach({ kind: 'factor', collection: name });
  }

  async move(move: ShardChange): Promise<void> {
    await this.#insist(() => this.#move(move));
  }

  /** Moves shards until the goal is reached, as the mover does. A move that fails continues from its checkpoint. */
  #reach(goal: Goal): Promise<unknown> {
    const { cluster } = this;
    const isReached = async (): Promise<boolean> => {
      const shards = cluster.portOf(leader);
      await shards.reconcile();
      const reachable = cluster.members.flatMap(({ name }) => (cluster.isReached(name) ? name : []));
      const facts = { topology: cluster.topology, reachable, placement: testPlacement, nowMs: wallClockMs() };
      const { updates, moves } = planRound(goal, facts);
      for (const { entry: from, replicas } of updates)
        await cluster.tries(() => changeEntry(shards, { from, to: { replicas, next: null } }));
      if (updates.length === 0)
        await Promise.all(moves.slice(0, 4).map((move) => cluster.tries(() => this.#move(move))));
      return updates.length + moves.length === 0;
    };
    return until(isReached, patience);
  }

  async #move(move: ShardChange): Promise<void> {
    const { cluster } = this;
    const key = JSON.stringify(move);
    const { copier, signal } = cluster;
    await switchShard({
      shards: cluster.portOf(leader),
      copier,
      signal,
      move,
      copied: this.#copies.get(key) ?? null,
      onPhase: (_, place) => {
        if (place !== null) this.#copies.set(key, place);
        const dies = random() < cluster.deathRate;
        return dies ? Promise.reject(new PgquorumError('timeout', 'the mover has died')) : Promise.resolve();
      },
    });
    this.#copies.delete(key);
  }

  /** Starts injecting random faults. Two sequences run at once, so that faults overlap. */
  beginFaults(): void {
    const { cluster } = this;
    this.isFaulty = true;
    cluster.deathRate = 0.05;
    const during = async (set: Set<string>, what: string): Promise<void> => {
      set.add(what);
      await sleep(30_000 * random());
      set.delete(what);
    };
    const faults = {
      crash: async (node: SetNode) => {
        node.isUp = false;
        await sleep(15_000 * random());
        node.isUp = true;
      },
      'cut off': (node: SetNode) => during(cluster.cutOff, node.name),
      stall: (node: SetNode) =>
        during(cluster.stalled, `${anyOf([...node.tables.sources.keys()])} ${node.name}`),
      'lost slot': ({ tables }: SetNode) => {
        for (const source of tables.sources.values())
          if (source.state === 'valid' && random() < 0.5) source.state = 'lost';
        return Promise.resolve();
      },
    };
    for (let series = 0; series < 2; series++)
      cluster.repeat(4000, async () => {
        const [name, fault] = anyOf(Object.entries(faults));
        if (!this.isFaulty) return;
        cluster.count(name);
        await fault(anyOf(cluster.members));
      });
  }

  /** Restores the node from a backup. It accepts writes under its old shard map until it hears from the leader. */
  async restore(node: SetNode, backup: Backup): Promise<void> {
    // The restore may lose writes of this node that have not reached all replicas. Do not expect them any more.
    for (const write of this.writes.values())
      if (
        write.node === node &&
        !backup.tables.log.some(({ id }) => id === write.id) &&
        this.#lacking(write).length > 0
      )
        this.writes.delete(write.id);
    Object.assign(node, backup);
    const ofPeers = this.cluster.members.flatMap(({ tables }) => tables.sources.get(node.name) ?? []);
    for (const source of [...node.tables.sources.values(), ...ofPeers]) source.state = 'lost';
    for (const place of node.writable)
      this.writes.set((this.#ids += 1), { ...node.write(place, this.#ids), node });
    await sleep(10_000);
  }

  #lacking(write: Write): string[] {
    const { topology, members } = this.cluster;
    const entry = shardMaps(topology).get(write.collection)?.[write.shard];
    const holders = members.filter(({ name }) =>
      [...(entry?.replicas ?? [name]), ...(entry?.next ?? [])].includes(name),
    );
    return holders.filter((node) => !node.rowsOf(write).has(write.id)).map(({ name }) => name);
  }

  /** Resolves when no shard moves, no row is left over, and no edge is open without need. */
  async settle(): Promise<void> {
    const { cluster } = this;
    const isSettled = async (): Promise<boolean> => {
      await this.#reach({ kind: 'repair' });
      const { topology, members } = cluster;
      const isDone = (node: SetNode): boolean =>
        cluster.isReached(node.name) &&
        node.topology === topology &&
        node.isComplete &&
        node.leftovers.length === 0 &&
        !isFormerReplica(topology, node.name);
      return (
        members.every(isDone) &&
        underReplicated(topology).length === 0 &&
        surplusEdges(topology, Infinity).length === 0
      );
    };
    await until(isSettled, patience);
  }

  /** Ends the faults and the writes. Returns the first violations. */
  async finish(): Promise<string[]> {
    const { cluster, violations } = this;
    this.isFaulty = false;
    this.isWriting = false;
    cluster.deathRate = 0;
    await sleep(35_000);
    await this.settle();
    for (const write of this.writes.values())
      for (const name of this.#lacking(write))
        violations.push(
          `${name} lacks write ${write.id} of ${write.node.name} to shard ${write.shard} of ${write.collection}`,
        );
    return [...cluster.failures.map((cause) => String((cause as Error).stack)), ...violations].slice(0, 5);
  }
}
