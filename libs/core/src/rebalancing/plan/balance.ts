/**
 * Computes the steps of a rebalance, which the planner (planner.ts) then follows. It first replaces the replicas of
 * failed nodes, and spreads replicas that share a zone without need. Then it moves shards from nodes that have more
 * than their share to nodes that have less. A shard stays within its replica set, or moves to another set as a whole.
 * The sets are balanced in the same way as nodes are. Pure.
 *
 * Invariants: no step spreads a shard over fewer zones, unless it replaces a failed node. No replica moves twice. The
 * steps move at most 1.2 times what is needed.
 */
import { nodeParts, sum } from '../../model/placement/parts.ts';
import { lenderOf, type ReplicaSet } from '../../model/placement/sets.ts';
import { replaced, shardText } from '../../model/shards/entry.ts';
import {
  amountText,
  rounded,
  type Holdings,
  type Measure,
  type PlanNode,
  type PlanStep,
  type RebalancePlan,
} from './plan.ts';

export interface PlanShard {
  readonly collection: string;
  readonly shard: number;
  /** Names of nodes of the plan, the primary first. */
  readonly replicas: readonly string[];
  readonly rows: number;
  readonly bytes: number;
  readonly writesPerSecond: number;
  readonly readsPerSecond: number;
  /**
   * True if another job moves this shard. The shard counts for the load of its nodes, but the plan has no step for it.
   */
  readonly isMoving?: boolean;
  /** The replica sets of its collection. Default: all nodes are one set. */
  readonly sets?: readonly ReplicaSet[];
}

export interface PlanInput {
  readonly by: Measure;
  readonly nodes: readonly PlanNode[];
  readonly shards: readonly PlanShard[];
  /** Plans only for failed nodes and for zones. */
  readonly repairsOnly?: boolean;
}

interface Placed extends PlanShard {
  replicas: readonly string[];
  /** The `from` and `to` nodes of the steps planned for this shard. No further step for the shard uses these nodes. */
  readonly used: Set<string>;
  /**
   * The nodes that may hold the shard, in three lists by preference: its own replica set, the set that lends nodes if
   * its own set has too few, and all sets.
   */
  readonly circles: Circles;
}

type Circles = readonly [own: readonly string[], lenders: readonly string[], all: readonly string[]];

/** The index of the first list in `circles` that has the node: 0 for the shard's own set, 3 for a node in no set. */
const distance = ({ circles }: Placed, name: string): number =>
  [...circles, [name]].findIndex((circle) => circle.includes(name));

type Pair = Pick<PlanStep, 'kind' | 'from' | 'to'>;

const movedMax = 1.2;
/** A node may differ from its share by this fraction. Sizes and rates are estimates, and change all the time. */
const tolerance: Readonly<Record<Measure, number>> = { count: 0, bytes: 0.05, load: 0.1 };
/** Differences below this come from rounding. */
const tiny = 1e-6;

/**
 * What a shard costs each replica, in the measure `by`. Every replica applies the writes. The primary also coordinates
 * the writes and answers the reads, which `ofPrimary` adds.
 */
const ofReplica = (shard: PlanShard, by: Measure): number =>
  by === 'count' ? 1 : by === 'bytes' ? shard.bytes : shard.writesPerSecond;
const ofPrimary = (shard: PlanShard, by: Measure): number =>
  by === 'load' ? shard.writesPerSecond + shard.readsPerSecond : 0;
const amountOn = (shard: PlanShard, name: string, by: Measure): number =>
  ofReplica(shard, by) + (shard.replicas[0] === name ? ofPrimary(shard, by) : 0);
const heldBy = <S extends PlanShard>(shards: readonly S[], name: string): S[] =>
  shards.filter(({ replicas }) => replicas.includes(name));

export const planRebalance = (input: PlanInput): RebalancePlan => new Balancer(input).plan();

class Balancer {
  readonly #input: PlanInput;
  readonly #nodes: ReadonlyMap<string, PlanNode>;
  readonly #up: readonly string[];
  readonly #shards: readonly Placed[];
  readonly #shares: ReadonlyMap<string, number>;
  /** Node -> how much more than its share it has after the steps so far. */
  readonly #over = new Map<string, number>();
  readonly #steps: PlanStep[] = [];
  #moved = 0;

  constructor(input: PlanInput) {
    const { nodes, shards, by } = input;
    this.#input = input;
    this.#nodes = new Map(nodes.map((node) => [node.name, node]));
    this.#up = nodes.filter(({ state }) => state === 'up').map(({ name }) => name);
    const circles = circlesOf(input);
    this.#shards = shards.map((shard) => ({ ...shard, used: new Set(), circles: circles.get(shard)! }));
    this.#shares = sharesOf(input, this.#shards);
    for (const [name, share] of this.#shares)
      this.#over.set(name, sum(heldBy(shards, name), (shard) => amountOn(shard, name, by)) - share);
  }

  plan(): RebalancePlan {
    const { by, nodes, shards, repairsOnly = false } = this.#input;
    const lacking = repairsOnly ? 0 : sum(this.#up, (name) => Math.max(0, -this.#over.get(name)!));
    // The large shards go first, so that the small ones can fill the gaps.
    const free = this.#shards
      .filter(({ isMoving }) => isMoving !== true)
      .toSorted((a, b) => ofReplica(b, by) - ofReplica(a, by));
    for (const shard of free) this.#replaceFailed(shard);
    const whole = free.filter(({ replicas }) => replicas.every((name) => this.#up.includes(name)));
    for (const shard of whole) this.#spreadOverZones(shard);
    if (!repairsOnly) for (const shard of whole.toSorted(byRoute)) this.#gather(shard);
    const needed = Math.max(lacking, this.#moved);
    if (!repairsOnly && by === 'load') this.#balance('prefer', whole, Infinity);
    if (!repairsOnly) this.#balance('move', whole, movedMax * needed);
    return {
      by,
      summary: this.#summary(),
      needed: rounded(needed),
      moved: rounded(this.#moved),
      steps: this.#steps,
      nodes: nodes.map((node) => ({
        ...node,
        share: rounded(this.#shares.get(node.name)!),
        before: holdingsOf(shards, node.name),
        after: holdingsOf(this.#shards, node.name),
      })),
      notes: this.#notes(),
    };
  }

  #replaceFailed(shard: Placed): void {
    for (const from of shard.replicas.filter((name) => this.#nodes.get(name)!.state === 'failed')) {
      // Replaces nothing if fewer than half of the replicas are up: all live replicas may then lack a write that was
      // acknowledged at QUORUM.
      if (shard.replicas.filter((name) => this.#up.includes(name)).length * 2 < shard.replicas.length) return;
      const others = shard.replicas.filter((name) => name !== from);
      const to = this.#bestTaker(shard, others);
      if (to === undefined) return;
      this.#add(shard, { kind: 'move', from, to }, 'failure', `${from} has been down for long`);
    }
  }

  #spreadOverZones(shard: Placed): void {
    for (;;) {
      const { replicas, used } = shard;
      const to = this.#bestTaker(shard, replicas);
      const [from] = replicas
        .filter((name) => !used.has(name))
        .toSorted(
          (a, b) =>
            this.#inZone(replicas, b) - this.#inZone(replicas, a) || this.#over.get(b)! - this.#over.get(a)!,
        );
      if (from === undefined || to === undefined) return;
      const many = this.#inZone(replicas, from);
      const few = this.#inZone(replicas, to);
      if (many - few < 2) return;
      const reason = `zone ${this.#zoneOf(from)} has ${many} of its replicas, and zone ${this.#zoneOf(to)} has ${few}`;
      this.#add(shard, { kind: 'move', from, to }, 'zones', reason);
    }
  }

  /** Moves the replicas of a shard into its replica set, unless that would spread them less evenly over the zones. */
  #gather(shard: Placed): void {
    for (const from of shard.replicas.toReversed()) {
      if (shard.used.has(from)) continue;
      const to = this.#bestTaker(
        shard,
        shard.replicas.filter((name) => name !== from),
      );
      if (to === undefined || distance(shard, to) >= distance(shard, from)) continue;
      const pair = { kind: 'move', from, to } as const;
      if (this.#keepsZones(shard, pair))
        this.#add(shard, pair, 'sets', `its replica set is ${shard.circles[0].join(', ')}`);
    }
  }

  /**
   * Chooses the node for a new replica. The criteria, in order: its zone has the fewest of `replicas`, it has the
   * lowest `distance` from the shard's replica set, and it is furthest below its share.
   */
  #bestTaker(shard: Placed, replicas: readonly string[]): string | undefined {
    return this.#up
      .filter((name) => !shard.replicas.includes(name) && !shard.used.has(name) && distance(shard, name) < 3)
      .toSorted(
        (a, b) =>
          this.#inZone(replicas, a) - this.#inZone(replicas, b) ||
          distance(shard, a) - distance(shard, b) ||
          this.#over.get(a)! - this.#over.get(b)!,
      )[0];
  }

  /**
   * Adds steps until the nodes are even. Each step is between the two nodes whose surplus differs most, among the pairs
   * for which a fitting shard exists.
   */
  #balance(kind: PlanStep['kind'], shards: readonly Placed[], budget: number): void {
    const { by } = this.#input;
    const pairs = new Set(this.#up.flatMap((from) => this.#up.map((to): Pair => ({ kind, from, to }))));
    const held = new Map(this.#up.map((name) => [name, heldBy(shards, name)]));
    const gap = ({ from, to }: Pair): number => this.#over.get(from)! - this.#over.get(to)!;
    // Shards with almost no load are not worth a step.
    const least =
      by === 'load' ? (tolerance.load * sum(shards, (shard) => ofPrimary(shard, by))) / shards.length : 0;
    for (;;) {
      const [pair] = [...pairs]
        .filter((candidate) => this.#isUneven(candidate))
        .toSorted((a, b) => gap(b) - gap(a));
      if (pair === undefined) return;
      const { from, to } = pair;
      const shard = this.#bestShard(pair, held, { least, most: budget - this.#moved });
      if (shard === undefined) {
        pairs.delete(pair);
        continue;
      }
      this.#add(shard, pair, 'balance', `${this.#describeLoad(from)}; ${this.#describeLoad(to)}`);
      if (kind === 'move') held.get(to)!.push(...held.get(from)!.splice(held.get(from)!.indexOf(shard), 1));
    }
  }

  #isUneven({ from, to }: Pair): boolean {
    const isOff = (name: string): boolean =>
      Math.abs(this.#over.get(name)!) > tolerance[this.#input.by] * this.#shares.get(name)!;
    return this.#over.get(from)! > tiny && this.#over.get(to)! < -tiny && (isOff(from) || isOff(to));
  }

  /**
   * The shard that best evens out the two nodes. Ties go to the collection that is most uneven between them, and then
   * to the smaller shard.
   */
  #bestShard(
    pair: Pair,
    held: ReadonlyMap<string, readonly Placed[]>,
    { least, most }: { readonly least: number; readonly most: number },
  ): Placed | undefined {
    const { kind, from, to } = pair;
    const excess = this.#over.get(from)!;
    const lack = -this.#over.get(to)!;
    const slack = kind === 'prefer' ? Infinity : this.#input.by === 'count' ? 1 : movedMax;
    const limit = Math.min(most + tiny, slack * Math.max(excess, lack) + tiny, excess + lack - tiny);
    const lead = new Map<string, number>();
    for (const name of [from, to])
      for (const { collection } of held.get(name)!)
        lead.set(
          collection,
          (lead.get(collection) ?? 0) + (name === from ? 1 : -1) / this.#nodes.get(name)!.weight,
        );
    const misfit = (shard: Placed): number => Math.abs(this.#amount(shard, pair) - Math.min(excess, lack));
    const compare = (a: Placed, b: Placed): number =>
      misfit(a) - misfit(b) || lead.get(b.collection)! - lead.get(a.collection)! || a.bytes - b.bytes;
    let best: Placed | undefined;
    for (const shard of held.get(from)!) {
      const amount = this.#amount(shard, pair);
      if (amount <= least || amount > limit || (best !== undefined && compare(shard, best) >= 0)) continue;
      if (this.#isAllowed(shard, pair)) best = shard;
    }
    return best;
  }

  #isAllowed(shard: Placed, pair: Pair): boolean {
    const { replicas, used } = shard;
    const { kind, from, to } = pair;
    if (kind === 'prefer') return used.size === 0 && replicas[0] === from && replicas.includes(to);
    if (used.has(from) || used.has(to) || replicas.includes(to)) return false;
    return distance(shard, to) <= distance(shard, from) && this.#keepsZones(shard, pair);
  }

  #keepsZones({ replicas }: Placed, { from, to }: Pair): boolean {
    return (
      this.#zoneOf(from) === this.#zoneOf(to) || this.#inZone(replicas, to) < this.#inZone(replicas, from)
    );
  }

  #amount(shard: Placed, { kind, from }: Pair): number {
    return kind === 'prefer' ? ofPrimary(shard, this.#input.by) : amountOn(shard, from, this.#input.by);
  }

  #add(placed: Placed, pair: Pair, cause: PlanStep['cause'], reason: string): void {
    const { collection, shard, replicas } = placed;
    const { kind, from, to } = pair;
    const amount = this.#amount(placed, pair);
    const { rows, bytes } = kind === 'move' ? placed : { rows: 0, bytes: 0 };
    this.#steps.push({ ...pair, collection, shard, replicas, rows, bytes, cause, reason });
    this.#over.set(from, this.#over.get(from)! - amount).set(to, this.#over.get(to)! + amount);
    placed.replicas = replicasAfter(replicas, pair);
    placed.used.add(from).add(to);
    if (kind === 'move') this.#moved += amount;
  }

  #zoneOf(name: string): string {
    return this.#nodes.get(name)!.zone;
  }

  /** How many of the replicas are in the zone of this node. */
  #inZone(replicas: readonly string[], name: string): number {
    return replicas.filter((replica) => this.#zoneOf(replica) === this.#zoneOf(name)).length;
  }

  #describeLoad(name: string): string {
    const { by } = this.#input;
    const share = this.#shares.get(name)!;
    return `${name} has ${amountText(share + this.#over.get(name)!, by)}, and its share is ${amountText(share, by)}`;
  }

  #summary(): string {
    if (this.#steps.length === 0) return 'nothing to do';
    const moves = this.#steps.filter(({ kind }) => kind === 'move');
    const bytes = amountText(
      sum(moves, (step) => step.bytes),
      'bytes',
    );
    const preferred = this.#steps.length - moves.length;
    return [
      ...(moves.length === 0 ? [] : [`move ${amountText(moves.length, 'count')} (${bytes})`]),
      ...(preferred === 0 ? [] : [`change the primary of ${amountText(preferred, 'count')}`]),
    ].join(', and ');
  }

  #notes(): string[] {
    const { by, nodes, repairsOnly } = this.#input;
    const moving = this.#shards.filter(({ isMoving }) => isMoving === true).length;
    const ofNodes = nodes.flatMap(({ name, state }) => {
      const kept = amountText(heldBy(this.#shards, name).length, 'count');
      if (state === 'away') return [`${name} is away: it keeps ${kept}, and gets none`];
      if (state === 'failed')
        return heldBy(this.#shards, name).length === 0
          ? []
          : [
              `${name} is down, but keeps ${kept}: fewer than half of the replicas are up, or no other node is free`,
            ];
      const allowed = by === 'count' ? 1 - tiny : tolerance[by] * this.#shares.get(name)! + tiny;
      return repairsOnly === true || Math.abs(this.#over.get(name)!) <= allowed
        ? []
        : [`afterwards ${this.#describeLoad(name)}: no further shard fits`];
    });
    return moving === 0 ? ofNodes : [...ofNodes, `other jobs are moving ${amountText(moving, 'count')}`];
  }
}

export const replicasAfter = (replicas: readonly string[], { kind, from, to }: Pair): string[] =>
  kind === 'move' ? replaced(replicas, from, to) : [to, ...replicas.filter((name) => name !== to)];

/**
 * Sorts shards by their target set and their present replicas, so that one pair of replica sets is handled at a time.
 * Moves between two sets need edges between all their nodes.
 */
function byRoute(a: Placed, b: Placed): number {
  const routeOf = ({ circles, replicas }: Placed): string =>
    `${circles[0].join()} ${replicas.toSorted().join()}`;
  return routeOf(a).localeCompare(routeOf(b), 'en');
}

/**
 * Chooses the replica set of each shard: the set that has most of its replicas, unless the shard must move to balance
 * the sets.
 */
function circlesOf({ nodes, shards, by, repairsOnly = false }: PlanInput): Map<PlanShard, Circles> {
  const names = nodes.map(({ name }) => name);
  const whole = [{ name: '', nodes: names, weight: 1 }];
  const found = new Map<PlanShard, Circles>();
  for (const [sets, same] of Map.groupBy(shards, (shard) => (shard.sets?.length ? shard.sets : whole))) {
    const all = sets.flatMap((set) => set.nodes);
    const circles = new Map(
      sets.map((set) => [set.name, [set.nodes, lenderOf(sets, set).nodes, all] as const]),
    );
    const fit = ({ nodes: own }: ReplicaSet, { replicas }: PlanShard): number =>
      replicas.filter((name) => own.includes(name)).length / Math.min(own.length, replicas.length);
    const inSets = same.map(({ sets: _, ...shard }) => ({
      ...shard,
      replicas: [sets.reduce((a, b) => (fit(b, shard) > fit(a, shard) ? b : a)).name],
    }));
    const isUp = (name: string): boolean => nodes.some((node) => node.name === name && node.state === 'up');
    const asNodes = sets.map(({ name, weight, nodes: own }): PlanNode => ({
      name,
      weight,
      zone: '',
      state: own.every(isUp) ? 'up' : 'away',
    }));
    const steps =
      repairsOnly || sets.length === 1 ? [] : planRebalance({ by, nodes: asNodes, shards: inSets }).steps;
    const moved = new Map(steps.map((step) => [shardText(step), step.to]));
    for (const [at, shard] of same.entries())
      found.set(shard, circles.get(moved.get(shardText(shard)) ?? inSets[at]!.replicas[0]!)!);
  }
  return found;
}

function sharesOf({ nodes, by }: PlanInput, shards: readonly Placed[]): Map<string, number> {
  const shares = new Map(nodes.map(({ name }) => [name, 0]));
  /**
   * Adds to the shares of the nodes. If a list in `circles` has too few nodes, the remaining replicas go to the next
   * list.
   */
  const give = (circles: Circles, amount: number, replicas: number): void => {
    let left = replicas;
    for (const [at, circle] of circles.entries()) {
      const isNearer = (name: string): boolean =>
        circles.slice(0, at).some((nearer) => nearer.includes(name));
      const takers = nodes.filter(
        ({ name, state }) => state !== 'failed' && circle.includes(name) && !isNearer(name),
      );
      if (left <= 0) return;
      for (const [name, part] of nodeParts(takers, left)) shares.set(name, shares.get(name)! + part * amount);
      left -= takers.length;
    }
  };
  for (const [circles, inSet] of Map.groupBy(shards, (shard) => shard.circles)) {
    for (const [replicas, same] of Map.groupBy(inSet, (shard) => shard.replicas.length))
      give(
        circles,
        sum(same, (shard) => ofReplica(shard, by)),
        replicas,
      );
    give(
      circles,
      sum(inSet, (shard) => ofPrimary(shard, by)),
      1,
    );
  }
  return shares;
}

function holdingsOf(shards: readonly PlanShard[], name: string): Holdings {
  const held = heldBy(shards, name);
  return {
    shards: held.length,
    primaryOf: held.filter(({ replicas }) => replicas[0] === name).length,
    bytes: sum(held, ({ bytes }) => bytes),
    load: rounded(sum(held, (shard) => amountOn(shard, name, 'load'))),
  };
}
