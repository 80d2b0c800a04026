/** One process of a replicator. It models the effects of writer/lease/cluster-writer.pg.ts and failover.pg.ts. */
import type { Lease, LeaseStep } from '#core/topology/lease-state.ts';
import { writerLease } from '#core/tables/writers.ts';
import { floorOf, reviewed, reviewerOf } from '#core/writer/rules/cuts.ts';
import { isHandedOver } from '#core/writer/rules/desired.ts';
import {
  formerWriters,
  headwayOf,
  nextStep,
  patienceMs,
  rankOf,
  withoutFailover,
  type Patience,
} from '#core/writer/failover/failover.ts';
import { positionsIn } from '#core/writer/failover/positions.pg.ts';
import {
  hasBid,
  isHolding,
  nextCeiling,
  nextState,
  proposalOf,
  standby,
  waitingOf,
} from '#core/writer/failover/states.ts';
import type { Bid, Outcome, Sight } from '#core/writer/failover/states.ts';
import { setWriter, writerSettingOf, type PositionReport } from '#core/writer/rules/terms.ts';
import type { Node, World } from './world.ts';

export const ttlMs = 3000;

/** What the task of one state has learned so far. */
class Task {
  readonly first = new Map<string, PositionReport>();
  readonly latest = new Map<string, PositionReport | null>();
  readonly merged = new Map<string, PositionReport>();
  readonly beganMs: number;
  headway: { text: string; sinceMs: number };
  fence: number | undefined;
  hasTransferred = false;
  outcome: Outcome | undefined;

  constructor(nowMs: number) {
    this.beganMs = nowMs;
    this.headway = { text: '', sinceMs: nowMs };
  }
}

export class Replicator {
  readonly node: Node;
  readonly session: string;
  /** When it last reached a majority. */
  heardMs: number;
  readonly #world: World;
  readonly #startedMs: number;
  #state = standby;
  #task: Task;
  #bid: Bid = { kind: 'none' };
  #ticket = 0;
  #steps = 0;
  #sentAtMs = { proposal: -Infinity, ceiling: -Infinity };
  /** The steps of its lease session, of which one is on its way at a time. */
  readonly #queue: LeaseStep[] = [];

  constructor(world: World, node: Node, session: string) {
    this.#world = world;
    this.node = node;
    this.session = session;
    this.heardMs = this.#startedMs = world.nowMs;
    this.#task = new Task(world.nowMs);
  }

  poll(): void {
    const world = this.#world;
    const sight = this.#sight();
    const state = nextState(this.#state, sight);
    if (state.kind !== this.#state.kind) world.note(state.kind, `${this.node.name} ${sight.lease?.epoch}`);
    if (state !== this.#state) this.#task = new Task(world.nowMs);
    this.#state = state;
    if (state.kind === 'bidding' && this.#bid.kind === 'none') {
      this.#bid = { kind: 'asked' };
      this.#step({ kind: 'claim', holder: this.node.name, ticket: (this.#ticket += 1), waits: true, ttlMs });
    } else if (!hasBid(state)) this.#giveUp();
    if (isHolding(state)) this.#hold(sight, sight.lease!);
    else this.node.port.epoch = 0;
    const proposal = proposalOf(state, sight) ?? this.#review(sight);
    if (proposal === null || world.nowMs < this.#sentAtMs.proposal + 500 || !world.hasMajority(this.node))
      return;
    this.#sentAtMs.proposal = world.nowMs;
    world.send(() =>
      world.decide({ id: String(world.random.next()), by: this.node.name, at: world.at, ...proposal }),
    );
  }

  #sight(): Sight {
    const world = this.#world;
    const { node } = this;
    if (world.nowMs > this.heardMs + ttlMs) this.#giveUp();
    if (world.hasMajority(node)) {
      this.heardMs = world.nowMs;
      const newest = world.decided.leases.leases.get(writerLease);
      const isOwn = newest?.session === this.session && newest.ticket === this.#ticket;
      if (this.#bid.kind === 'asked' && isOwn && world.random.chance(50))
        this.#bid = { kind: 'granted', epoch: newest.epoch, atMs: world.nowMs, isHeld: true };
      if (this.#bid.kind === 'granted' && !isOwn && world.random.chance(50)) this.#giveUp();
    }
    const { topology, leases } = world.stateOn(node);
    return {
      node: node.name,
      topology,
      lease: leases.leases.get(writerLease),
      isAble: true,
      position: node.log.length,
      up: world.nodes.flatMap((other) => (world.reaches(node, other) ? other.name : [])),
      bid: this.#bid,
      outcome: this.#task.outcome,
      areFollowersOpening: false,
      nowMs: world.nowMs,
      startedMs: this.#startedMs,
      ttlMs,
    };
  }

  #giveUp(): void {
    if (this.#bid.kind !== 'none') this.#step({ kind: 'drop', ticket: this.#ticket });
    this.#bid = { kind: 'none' };
  }

  #step(
    step: LeaseStep extends infer Step ? (Step extends LeaseStep ? Omit<Step, 'resource'> : never) : never,
  ): void {
    const world = this.#world;
    const deliver = (): void => {
      if (this.node.replicator !== this) return;
      if (world.hasMajority(this.node)) {
        const steps = this.#queue.splice(0, 1);
        world.decide({
          kind: 'lease-steps',
          at: world.at,
          session: this.session,
          number: (this.#steps += 1),
          steps,
        });
      }
      if (this.#queue.length > 0) world.send(deliver, { mayBeLost: false });
    };
    if (this.#queue.push({ ...step, resource: writerLease }) === 1) world.send(deliver, { mayBeLost: false });
  }

  #hold(sight: Sight, lease: Lease): void {
    const world = this.#world;
    const { node } = this;
    const { port } = node;
    const state = this.#state;
    port.untilMs = this.heardMs + ttlMs;
    port.ceilingMs = lease.ceiling?.ms ?? 0;
    port.floorMs = floorOf(writerSettingOf(sight.topology));
    const ceilingMs =
      port.epoch === 0 ? null : nextCeiling(lease, world.nowMs + node.clockOffsetMs, port.wantedMs);
    if (ceilingMs !== null && world.nowMs > this.#sentAtMs.ceiling + 500) {
      this.#sentAtMs.ceiling = world.nowMs;
      this.#step({ kind: 'raise', epoch: lease.epoch, ceilingMs });
    }
    if (state.kind === 'catching up') this.#task.outcome ??= this.#catchUp(sight, lease);
    if (state.kind === 'passing' || state.kind === 'handing over')
      this.#task.outcome ??= this.#transfer(state, lease);
    if (state.kind !== 'open' || port.epoch === lease.epoch) return;
    Object.assign(port, { epoch: lease.epoch, generation: lease.generation!.epoch, wantedMs: 0 });
    const lacking = world.commits.find(
      (commit) => world.isAcknowledged(commit) && commit.epoch < lease.epoch && !node.commits.has(commit),
    );
    if (lacking !== undefined)
      throw new Error(`${node.name} opens without an acknowledged commit of ${lacking.origin.name}`);
  }

  #catchUp(sight: Sight, lease: Lease): Outcome | undefined {
    const world = this.#world;
    const task = this.#task;
    const own = world.reportOf(this.node, task.fence);
    if (isHandedOver(lease)) return { kind: 'open', takeover: withoutFailover(lease, positionsIn(own)) };
    if (!task.first.has(own.name)) task.first.set(own.name, own);
    const fence = formerWriters(sight.topology, lease).length > 0 ? lease.epoch : undefined;
    for (const peer of world.nodes)
      if (peer !== this.node && task.fence === undefined)
        world.send(() => this.#ask(peer, task, lease, fence));
    const { first, latest, merged } = task;
    const known = { ...sight, first, latest, merged, lease, own, waiting: waitingOf(sight) };
    const text = headwayOf(known);
    if (text !== task.headway.text) task.headway = { text, sinceMs: world.nowMs };
    const isOverSince = (sinceMs: number) => (patience: Patience) =>
      world.nowMs > sinceMs + patienceMs[patience];
    const step = nextStep({
      ...known,
      hasWaited: isOverSince(task.beganMs),
      isStalled: isOverSince(task.headway.sinceMs),
    });
    if (step.kind === 'open' || step.kind === 'pass') return step;
    if (step.kind === 'fence') task.fence = lease.epoch;
    if (step.kind === 'wait' && step.awaited !== undefined) world.events.push('waits for the last writer');
    for (const report of step.kind === 'merge' ? step.sources : []) {
      const source = world.nodes.find(({ name }) => name === report.name)!;
      if (!world.reaches(this.node, source)) continue;
      world.note('merge', `${this.node.name} from ${source.name}`);
      for (const commit of source.commits) this.node.commits.add(commit);
      task.merged.set(source.name, report);
    }
    return undefined;
  }

  /** A question may arrive long after its sender has lost the lease. */
  #ask(peer: Node, task: Task, lease: Lease, fence: number | undefined): void {
    const world = this.#world;
    // A dead server refuses the connection, and a node that is cut off stays silent.
    if (this.node.isCutOff || peer.isCutOff || this.node.lost === peer) return;
    const report = peer.isUp ? world.reportOf(peer, fence) : null;
    world.send(() => {
      if (task.fence !== undefined) return;
      const before = task.first.get(peer.name);
      task.latest.set(peer.name, report);
      if (
        report !== null &&
        (before === undefined || rankOf(report, lease.epoch) > rankOf(before, lease.epoch))
      )
        task.first.set(peer.name, report);
    });
  }

  #transfer(
    { kind, to }: { readonly kind: string; readonly to: string },
    { epoch }: Lease,
  ): Outcome | undefined {
    const world = this.#world;
    const { node } = this;
    const target = world.nodes.find(({ name }) => name === to)!;
    if (kind === 'handing over') {
      node.port.epoch = 0;
      if (!world.reaches(node, target) || (target.read.get(node) ?? 0) < node.log.length)
        return world.nowMs < this.#task.beganMs + 2000
          ? undefined
          : { kind: 'not transferred', hasClosed: true };
      for (const commit of node.commits) target.commits.add(commit);
    }
    this.#step({ kind: 'transfer', epoch, to, ...(kind === 'passing' && { isOrderly: false }) });
    return { kind: 'transferred' };
  }

  /** An operator dismisses all late commits at once. */
  #review({ topology, lease }: Sight) {
    const setting = writerSettingOf(topology);
    if (setting.last?.epoch !== lease?.epoch) return null;
    const cuts = setting.cuts.map((cut) => {
      const fence = cut.state === 'awaited' && cut.node === this.node.name ? cut.epoch : undefined;
      const isDue = reviewerOf(cut, setting) === this.node.name;
      return reviewed(cut, topology, isDue ? this.#world.reportOf(this.node, fence) : undefined);
    });
    const isSame = cuts.every((cut, at) => cut === setting.cuts[at]);
    return isSame ? null : { command: setWriter(topology, { ...setting, cuts }) };
  }
}
