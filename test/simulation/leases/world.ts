/**
 * One history of a cluster with leases, in one process and on a virtual clock. The Raft core, the state machines,
 * sessions, stores, readers, renewals and fencing are the production code. Postgres, the network and the loop around
 * the Raft core are models. laws.ts says what is checked.
 *
 * Each history chooses a few kinds of faults and injects only those. So each kind occurs often, and faults overlap.
 */
import { noMembers } from '#core/raft/core/membership.ts';
import type { Envelope } from '#core/raft/core/recovery.ts';
import { blank, Disk } from '#core/raft/core/simulation/disk.testing.ts';
import { newNode } from '#core/topology/node-commands.ts';
import { snapshotOf } from '#core/topology/snapshot.ts';
import { nextNumber, noTopology } from '#core/topology/topology.ts';
import { withVoters } from '#core/topology/voters.ts';
import type { Fence } from '#core/topology/lease-names.ts';
import type { LeaseNetwork } from '#core/leases/port.ts';
import { noLeases } from '#core/topology/lease-state.ts';
import { Prng } from '../prng.ts';
import { Database, leaseNodes } from './database.ts';
import { faultMsMax, faults, type Fault } from './faults.ts';
import { Gateway } from './gateway.ts';
import { RenewingHolder, resources, SessionHolder, type Holder } from './holders.ts';
import { Laws } from './laws.ts';
import { Member } from './member.ts';
import type { Mistake } from './mistakes.ts';
import { memoryNetwork, Routes, type Connection } from './network.ts';
import { described, Operator } from './operator.ts';
import { Process, Time } from './time.ts';

const faultyMs = 20_000;
const backupEveryMs = 500;
const replicationFactor = 3;
/** Far longer than any timeout of leases. */
const patienceMs = 60_000;

export interface Setting extends Mistake {
  /** The kinds of faults to inject. By default they are chosen at random. */
  readonly faults?: readonly Fault[];
  /** How many voters and learners initialize the cluster. */
  readonly initialNodes?: readonly [voters: number, learners: number];
}

export class World {
  readonly time = new Time();
  readonly random: Prng;
  readonly mistake: Mistake;
  readonly routes: Routes;
  /** A Raft member stores a snapshot after this many log entries. */
  readonly snapshotEvery: number;
  readonly laws = new Laws(this);
  readonly processes = new Set<Process>();
  readonly connections = new Set<Connection>();
  readonly operator: Operator;
  readonly gateways: Gateway[];
  readonly holders: Holder[];
  /** How often each kind of event has happened. */
  readonly counts = new Map<string, number>();
  readonly log: string[] = [];
  isCalm = false;
  readonly #databases = new Map<string, Database>();
  readonly #destroyed = new Set<Database>();
  readonly #faults: readonly Fault[];
  #names = 0;

  constructor(seed: number, setting: Setting = {}) {
    this.random = new Prng(seed);
    this.mistake = setting;
    this.routes = new Routes(this.time, this.random);
    this.snapshotEvery = this.pick([20, Infinity]);
    const kinds = Object.keys(faults) as Fault[];
    this.#faults =
      setting.faults ?? Array.from({ length: this.random.between(2, 7) }, () => this.pick(kinds));
    this.#found(
      ...(setting.initialNodes ??
        this.pick([
          [3, 0],
          [3, 0],
          [4, 0],
          [5, 0],
          [5, 0],
          [3, 2],
        ] as const)),
    );
    this.operator = new Operator(this);
    this.gateways = [new Gateway(this), new Gateway(this)];
    this.holders = [SessionHolder, SessionHolder, SessionHolder, RenewingHolder, RenewingHolder].map((Kind) =>
      new Kind(this).work(),
    );
  }

  /** The nodes that the cluster has now. */
  get nodes(): Database[] {
    return leaseNodes(this.laws.decided.topology).map(({ name }) => this.named(name));
  }

  /** Whether a node has lost writes that it had stored. */
  get hasLoss(): boolean {
    return this.nodes.some(({ isRestored, disk }) => isRestored || !disk.isComplete);
  }

  /** Whether a node stays away for so long that others may resume without it. */
  get hasAbsence(): boolean {
    return this.operator.isRemovingLost || this.nodes.some(({ isAway }) => isAway);
  }

  /** Throws if a law is broken. */
  async play(): Promise<void> {
    this.#backUp();
    await this.time.run(2000);
    while (this.time.nowMs < faultyMs) {
      const fault = this.pick(this.#faults);
      this.note(fault, '');
      faults[fault](this);
      await this.time.run(this.random.below(1600));
    }
    this.isCalm = true;
    await this.time.run(faultMsMax);
    await this.#requireProgress();
  }

  pick<T>(choices: readonly T[]): T {
    return choices[this.random.below(choices.length)]!;
  }

  /** Counts an event. An event with a detail is also added to the log that is printed on failure. */
  note(event: string, detail?: string): void {
    this.counts.set(event, (this.counts.get(event) ?? 0) + 1);
    if (detail !== undefined) this.log.push(`${Math.round(this.time.nowMs)} ${event} ${detail}`);
  }

  named(name: string): Database {
    return this.#databases.get(name)!;
  }

  replicasOfAnyShard(): string[] {
    const names = this.nodes.map(({ name }) => name);
    const first = this.random.below(names.length);
    return [...names, ...names].slice(first, first + replicationFactor);
  }

  /** Creates a process whose clock is up to 4 % fast or slow. */
  newProcess(kind: string): Process {
    const process = new Process(
      `${kind} ${(this.#names += 1)}`,
      this.time,
      this.random.between(96, 104) / 100,
    );
    this.laws.inherit(process);
    this.processes.add(process);
    return process;
  }

  networkOf(process: Process): LeaseNetwork {
    const network = memoryNetwork(this, process);
    return this.mistake.network?.(network, this) ?? network;
  }

  /** Kills a process. Without `isReported`, the servers do not notice, as if the machine of the process had failed. */
  kill(process: Process, options: { readonly isReported: boolean }): void {
    process.isDead = true;
    this.processes.delete(process);
    for (const connection of this.connections)
      if (connection.process === process) connection.endClient(options);
  }

  /** Kills a holder or a gateway, and starts another one. */
  replace(process: Process): void {
    this.kill(process, { isReported: this.random.chance(70) });
    for (const [at, gateway] of this.gateways.entries())
      if (gateway.process === process) this.gateways[at] = new Gateway(this);
    for (const [at, holder] of this.holders.entries())
      if (holder.process === process)
        this.holders[at] = new (holder instanceof SessionHolder ? SessionHolder : RenewingHolder)(
          this,
        ).work();
  }

  troubleWith(node: string, forMs: number): void {
    for (const process of [null, ...this.processes]) this.laws.trouble(process, node, forMs);
  }

  /** Sets up the database of a node that is about to join. No process has a session lock on it yet. */
  expectNode(name: string): void {
    const database = this.#newDatabase(name, nextNumber(this.laws.decided.topology));
    this.troubleWith(name, faultMsMax);
    this.startMember(database);
  }

  destroy(database: Database): void {
    this.#destroyed.add(database);
    database.stop({ isReported: false });
  }

  startServer(database: Database): void {
    database.isUp = !this.#destroyed.has(database);
  }

  startMember(database: Database): void {
    if (database.isUp) database.member ??= new Member(this, database);
  }

  /** Sends Raft messages. A message is lost if its route is cut. */
  post(envelopes: readonly Envelope[]): void {
    const all = [...this.#databases.values()];
    for (const envelope of envelopes) {
      const [from, to] = [envelope.from, envelope.to].map((id) => all.find(({ number }) => number === id)!);
      if (this.routes.of(from!.name, to!.name).cutUntilMs <= this.time.nowMs)
        this.routes.send(from!.name, to!.name, () => to!.member?.receive(envelope));
    }
  }

  /** Runs a statement on a node, over a separate connection. A server that is down never answers. */
  ask<T>(process: Process, node: string, work: (answer: (value: T) => void) => void): Promise<T> {
    return new Promise((resolve) => {
      const answer = (value: T) =>
        this.routes.send(node, process.name, () => process.run(() => resolve(value)));
      this.routes.send(process.name, node, () => this.named(node).isUp && work(answer));
    });
  }

  /** Returns whether a fenced transaction has committed. */
  transact(process: Process, node: string, fence: Fence, onCommit?: () => void): Promise<boolean> {
    return this.ask(process, node, (answer) =>
      this.named(node).transact(fence, this.random.below(this.pick([5, 50, 1000])), (isCommitted) => {
        if (isCommitted) onCommit?.();
        answer(isCommitted);
      }),
    );
  }

  #newDatabase(name: string, number: number): Database {
    const database = new Database(this, name, number);
    this.mistake.database?.(database);
    this.#databases.set(name, database);
    return database;
  }

  #found(voterCount: number, learnerCount: number): void {
    const numbers = Array.from({ length: voterCount + learnerCount }, (_, at) => at + 1);
    const nodes = numbers.map((number) =>
      newNode(described(`n${number}`, number <= voterCount ? 'voter' : 'learner'), { number, spare: null }),
    );
    const topology = withVoters(
      { ...noTopology, index: 1, nodes: new Map(nodes.map((node) => [`${node.member}`, node])) },
      numbers.slice(0, voterCount),
    );
    const membership = {
      ...noMembers,
      voters: numbers.slice(0, voterCount),
      learners: numbers.slice(voterCount),
    };
    const snapshot = { index: 1, term: 1, membership, data: snapshotOf(topology) };
    for (const { name, member } of nodes) {
      const database = this.#newDatabase(name, member);
      database.disk = new Disk({ ...blank, snapshot, base: snapshot });
      database.storeTopology(topology);
    }
    this.laws.applied(1, { topology, leases: noLeases });
    for (const database of this.nodes) this.startMember(database);
  }

  #backUp(): void {
    for (const database of this.nodes) database.backUp();
    this.time.after(backupEveryMs, () => this.#backUp());
  }

  async #requireProgress(): Promise<void> {
    const require = async (what: string, isDone: () => boolean): Promise<void> => {
      this.laws.require('progress', await this.time.run(patienceMs, isDone), `not in time: ${what}`);
      await this.time.run(0);
    };
    const leases = () => this.laws.decided.leases.leases;
    await require('all calls return', () =>
      ![...this.holders, this.operator].some((caller) => caller.isWorking));
    await require('leases that nobody wants end', () => leases().size === 0);
    // Retry, because a client may lose its lease while the gateways are still detecting their dead connections.
    const client = new RenewingHolder(this);
    let isKept = false;
    client.process.start(async () => {
      while (!isKept) isKept = await client.use(resources[0]!, { waitMs: 1000, forMs: 3000 });
    });
    await require('a client keeps a lease for longer than its TTL', () => isKept);
    for (const holder of [new SessionHolder(this), new SessionHolder(this)]) {
      const { process } = holder;
      for (const resource of resources)
        process.start(() => holder.use(resource, { waitMs: Infinity, forMs: Infinity }));
      await require('a waiter gets the leases', () =>
        resources.every((resource) => leases().get(resource)?.holder === process.name));
      this.kill(process, { isReported: this.random.chance(50) });
    }
    await require('the leases of a dead process end on all nodes', () =>
      leases().size === 0 && this.nodes.every((node) => node.isCurrent && node.leases.leases.size === 0));
  }
}
