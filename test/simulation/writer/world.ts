/**
 * A cluster with a writer, in memory and in steps of time. The product's code decides: the Raft state machine, the
 * states of the writer, the steps of a failover, and the life of a cut. This file models the rest: the Raft log, the
 * change logs, the triggers of the SQL port, and the waits for a majority. Any message may be lost or come late.
 */
import { noLeases } from '#core/topology/lease-state.ts';
import { nextMachineState, type MachineState, type Proposal } from '#core/topology/machine-state.ts';
import { afterCommands, topologyIn, zonesOf } from '#core/topology/topology.testing.ts';
import { writerLease } from '#core/tables/writers.ts';
import {
  noWriter,
  setWriter,
  writerSettingOf,
  type Cut,
  type FailoverMode,
  type PositionReport,
} from '#core/writer/rules/terms.ts';
import { Prng } from '../prng.ts';
import { Replicator, ttlMs } from './replicator.ts';

const tickMs = 100;

/** The parts of the mechanism that a test may leave out, to see that a law then breaks. */
export type Mistake =
  'no fence' | 'no floor' | 'no ceiling' | 'reports count at once' | 'stale proposals count';

export interface Setting {
  readonly nodes: number;
  readonly failover: FailoverMode;
  readonly mistake?: Mistake;
}

export interface Commit {
  readonly origin: Node;
  readonly position: number;
  readonly epoch: number;
  readonly generation: number;
  readonly stampMs: number;
  /** The commits that its node had. */
  readonly seen: ReadonlySet<Commit>;
  readonly confirmers: Set<Node>;
}

export class Node {
  readonly name: string;
  readonly log: Commit[] = [];
  /** How far it has read the log of each other node. */
  readonly read = new Map<Node, number>();
  readonly commits = new Set<Commit>();
  /** How much of the Raft log it has. */
  applied = 0;
  fence = 0;
  port = { epoch: 0, generation: 0, untilMs: 0, ceilingMs: 0, floorMs: 0, wantedMs: 0 };
  clockOffsetMs = 0;
  isUp = true;
  isCutOff = false;
  /** Its edges are slow. */
  lags = false;
  /** It hears of decisions late, and one other node may be out of its reach. */
  isLate = false;
  lost: Node | undefined;
  replicator: Replicator | undefined;

  constructor(name: string) {
    this.name = name;
  }
}

export class World {
  readonly setting: Setting;
  readonly random: Prng;
  readonly nodes: readonly Node[];
  readonly commits: Commit[] = [];
  /** All cuts that the cluster has ever decided, as they were first. */
  readonly cuts = new Map<string, Cut>();
  readonly events: string[] = [];
  readonly lines: string[] = [];
  nowMs = 0;
  /** The state after each entry of the Raft log. */
  readonly #raft: MachineState[];
  #timers: { readonly atMs: number; readonly work: () => void }[] = [];
  readonly #replicators = new Set<Replicator>();
  #isCalm = false;

  constructor(seed: number, setting: Setting) {
    this.setting = setting;
    this.random = new Prng(seed);
    const bare = topologyIn(zonesOf(setting.nodes, setting.nodes));
    const topology = afterCommands(bare, [setWriter(bare, { ...noWriter, failover: setting.failover })]);
    this.#raft = [{ topology, leases: { ...noLeases, index: topology.index } }];
    this.nodes = [...topology.nodes.values()].map(({ name }) => new Node(name));
  }

  get decided(): MachineState {
    return this.#raft.at(-1)!;
  }

  get writer(): Node | undefined {
    const epoch = this.decided.leases.leases.get(writerLease)?.epoch;
    return this.nodes.find(({ port, isUp }) => isUp && port.epoch === epoch);
  }

  note(event: string, detail = ''): void {
    this.events.push(event);
    this.lines.push(`${this.nowMs} ${event} ${detail}`);
  }

  stateOn(node: Node): MachineState {
    return this.#raft[node.applied]!;
  }

  reaches(from: Node, to: Node): boolean {
    return to.isUp && (from === to || (!from.isCutOff && !to.isCutOff && from.lost !== to));
  }

  hasMajority(node: Node): boolean {
    const members = this.nodes.filter((other) => this.reaches(node, other) && other.replicator !== undefined);
    return node.isUp && members.length * 2 > this.nodes.length;
  }

  /** Most messages arrive in the next step. */
  send(work: () => void, { mayBeLost = true } = {}): void {
    if (!this.#isCalm && mayBeLost && this.random.chance(5)) return;
    const delayMs = !this.#isCalm && this.random.chance(10) ? this.random.below(3000) : 0;
    this.#timers.push({ atMs: this.nowMs + delayMs, work });
  }

  decide(proposal: Proposal): void {
    const isUnfenced = this.setting.mistake === 'stale proposals count' && 'command' in proposal;
    const { topology, leases } = this.decided;
    const counted = isUnfenced
      ? { id: proposal.id, by: proposal.by, at: proposal.at, command: proposal.command }
      : proposal;
    const next = nextMachineState(this.decided, counted, Math.max(topology.index, leases.index) + 1);
    this.#raft.push(next);
    const { cuts, last } = writerSettingOf(next.topology);
    for (const cut of cuts)
      if (!this.cuts.has(`${cut.node} ${cut.epoch}`)) this.cuts.set(`${cut.node} ${cut.epoch}`, cut);
    if (
      last?.epoch !== writerSettingOf(topology).last?.epoch &&
      last?.epoch !== leases.leases.get(writerLease)?.epoch
    )
      throw new Error(`the opening of ${last?.node} is decided after its lease has ended`);
  }

  get at(): string {
    return new Date(this.nowMs).toISOString();
  }

  /** Models readPositions of writer/failover/positions.pg.ts. */
  reportOf(node: Node, fence: number | undefined): PositionReport {
    if (fence !== undefined && this.setting.mistake !== 'no fence') node.fence = Math.max(node.fence, fence);
    const originOf = (origin: Node) => {
      const position = origin === node ? node.log.length : (node.read.get(origin) ?? 0);
      return [
        origin.name,
        { position, confirmedAtMost: null, hasMissed: false, synced: 0, setAside: null },
      ] as const;
    };
    return {
      name: node.name,
      leaseIndex:
        this.setting.mistake === 'reports count at once' ? Infinity : this.stateOn(node).leases.index,
      isWhole: true,
      wentBack: false,
      schemaNumber: 0,
      fence: fence === undefined ? null : 'clear',
      hasFeed: false,
      removes: [],
      origins: Object.fromEntries(this.nodes.map(originOf)),
    };
  }

  isAcknowledged({ confirmers }: Commit): boolean {
    return confirmers.size * 2 > this.nodes.length;
  }

  /** Ends all faults, and the loss of messages. */
  calm(): void {
    this.#isCalm = true;
    for (const node of this.nodes) this.heal(node);
  }

  heal(node: Node): void {
    Object.assign(node, { isUp: true, isCutOff: false, lags: false, isLate: false, lost: undefined });
    this.startReplicator(node);
  }

  startReplicator(node: Node): void {
    if (node.replicator !== undefined) return;
    node.port.epoch = 0;
    this.#replicators.add((node.replicator = new Replicator(this, node, String(this.random.next()))));
  }

  run(forMs: number, isOver = (): boolean => false): void {
    for (const endMs = this.nowMs + forMs; this.nowMs < endMs && !isOver(); this.nowMs += tickMs) {
      const due = this.#timers.filter(({ atMs }) => atMs <= this.nowMs);
      this.#timers = this.#timers.filter(({ atMs }) => atMs > this.nowMs);
      for (const { work } of due) work();
      this.#endSessions();
      for (const node of this.nodes.filter(({ isUp }) => isUp)) {
        if (node.replicator !== undefined) this.#replicate(node);
        node.replicator?.poll();
        this.#write(node);
      }
      this.#confirm();
    }
  }

  /** The lease of a dead process is free at once. That of a silent one ends after its holder has given it up. */
  #endSessions(): void {
    if (!this.nodes.some((node) => this.hasMajority(node))) return;
    for (const replicator of this.#replicators) {
      const { node, session, heardMs } = replicator;
      const isDead = node.replicator !== replicator;
      if (!(isDead && !node.isCutOff) && this.nowMs <= heardMs + ttlMs) continue;
      const state = this.decided.leases.sessions.get(session);
      if (state !== undefined) this.decide({ kind: 'end-sessions', at: this.at, sessions: [state] });
      if (isDead) this.#replicators.delete(replicator);
    }
  }

  #replicate(node: Node): void {
    const isSlow = node.lags && this.random.chance(95);
    if (
      this.hasMajority(node) &&
      !((isSlow || node.isLate) && this.random.chance(95)) &&
      this.random.chance(70)
    )
      node.applied = this.#raft.length - 1;
    for (const origin of this.nodes) {
      if (origin === node || isSlow || !this.reaches(node, origin) || this.random.chance(50)) continue;
      const from = node.read.get(origin) ?? 0;
      const to = this.random.between(from, origin.log.length);
      for (const commit of origin.log.slice(from, to)) node.commits.add(commit);
      node.read.set(origin, to);
    }
  }

  /** Models pgquorum.report_write, pgquorum.writer_hlc and the check at the commit. */
  #write(node: Node): void {
    const { port, fence, log } = node;
    const { mistake } = this.setting;
    if (port.epoch === 0 || port.untilMs < this.nowMs || fence > port.epoch || this.random.chance(70)) return;
    const stampMs = Math.max(this.nowMs + node.clockOffsetMs, mistake === 'no floor' ? 0 : port.floorMs);
    if (stampMs >= port.ceilingMs) port.wantedMs = Math.max(port.wantedMs, stampMs, 1);
    if (stampMs >= port.ceilingMs && (mistake !== 'no ceiling' || port.ceilingMs === 0)) return;
    const { epoch, generation } = port;
    const commit = {
      origin: node,
      position: log.length,
      epoch,
      generation,
      stampMs,
      seen: new Set(node.commits),
      confirmers: new Set([node]),
    };
    for (const list of [log, this.commits]) list.push(commit);
    node.commits.add(commit);
  }

  /** Models ReplicaWaits: a node confirms a commit only while it knows no later writer generation. */
  #confirm(): void {
    for (const commit of this.commits.filter((one) => !this.isAcknowledged(one)))
      for (const node of this.nodes) {
        const { index, leases } = this.stateOn(node).leases;
        const agrees =
          index < commit.generation || leases.get(writerLease)?.generation?.epoch === commit.generation;
        if (agrees && node.isUp && (node.read.get(commit.origin) ?? 0) > commit.position)
          commit.confirmers.add(node);
      }
  }
}
