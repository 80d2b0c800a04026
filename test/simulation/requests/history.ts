/** One history: clients use the gateways of a cluster in memory while faults come and go, and then the checks run. */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { covers } from '#core/model/clocks/clock.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { hlcMs } from '#core/model/clocks/hlc.ts';
import type { Demand, Need } from '#core/model/consistency.ts';
import { shardOf, shardsFrom } from '#core/model/placement/partitioning.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import type { Token } from '#core/quorum/replica/token.ts';
import type { KeyItem } from '#core/quorum/replica/writes.ts';
import type { Configuration, FaultName } from '../../harness/draw.ts';
import { Prng } from '../prng.ts';
import { onVirtualClock } from './clock.ts';
import { MemoryCluster, type Gateway } from './cluster.ts';

export interface Report {
  /** `<guarantee>: <what happened>` */
  readonly violations: readonly string[];
  /** How often each thing has happened. */
  readonly counts: Readonly<Record<string, number>>;
  /** The faults, the tries of requests, the reads, and the writes in the logs, in the order of time. */
  readonly trace: readonly string[];
}

export interface Workload {
  /** Runs before the first fault. */
  prepare(): Promise<unknown>;
  client(number: number): Promise<void>;
  /** Runs when the faults are over, and adds what it finds to `violations` of the history. */
  check(): Promise<void>;
}

export type WorkloadClass = new (history: History) => Workload;

const clients = 8;

type Fault =
  'partition' | 'stalled log' | 'crash' | 'lost answers' | 'lost link' | 'clock ahead' | 'clock back';

/** The drawn faults that nodes in memory can play. They cannot be restored, migrated or resized. */
const playedAs: Partial<Record<FaultName, Fault>> = {
  'clock ahead': 'clock ahead',
  'clock back': 'clock back',
  'gateway loses a link': 'lost link',
  'all regions cut off': 'partition',
  'region cut off': 'partition',
  'two nodes lost one way': 'partition',
  'server stopped': 'crash',
  'server killed': 'crash',
  'replicator killed': 'stalled log',
  'replicator frozen': 'stalled log',
  'links afflicted': 'lost answers',
  'connections reset': 'lost answers',
  'sessions ended': 'lost answers',
};
const usualFaults: readonly Fault[] = ['partition', 'stalled log', 'crash', 'lost answers'];

/** n1 and n2 share a zone, and so do n3 and n4. So a majority may be in one zone. */
const zoneOfPair = (name: string): string => `z${Math.ceil(Number(name.slice(1)) / 2)}`;

/** Without a drawn configuration, the history has the usual faults, and clocks that are wrong but do not step. */
export function playHistory(workload: WorkloadClass, seed: number, drawn?: Configuration): Promise<Report> {
  const prng = new Prng(seed);
  return onVirtualClock(prng, 3_600_000, () => new History(prng, drawn).play(workload));
}

export class History {
  readonly drawn: Configuration | undefined;
  readonly prng: Prng;
  readonly cluster: MemoryCluster;
  readonly gateways: readonly Gateway[];
  readonly violations: string[] = [];
  readonly #trace: string[] = [];
  readonly #counts: Record<string, number> = {};
  readonly #traced = new Map<object, number>();
  #isCalm = false;
  #names = 0;

  constructor(prng: Prng, drawn: Configuration | undefined) {
    this.drawn = drawn;
    this.prng = prng;
    const hasLearner = drawn?.conditions.includes('learner');
    const zoneOf = this.#hasDemands ? zoneOfPair : undefined;
    const cluster = (this.cluster = new MemoryCluster(prng.chance(75) ? 3 : 5, { hasLearner, zoneOf }));
    cluster.latencyMs = this.oneOf([1, 5, 40]);
    if (drawn) cluster.latencyMs = drawn.conditions.includes('distance') ? 40 : 2;
    else if (prng.chance(70)) for (const store of cluster.stores) store.skewMs = prng.between(0, 8000) - 4000;
    const hasZones = prng.chance(70);
    const zones = ['n1', 'n2', hasLearner ? cluster.stores.at(-1)!.name : 'n3'];
    this.gateways = zones.map((zone, at) => cluster.gateway(`g${at + 1}`, hasZones ? zone : undefined));
  }

  async play(kind: WorkloadClass): Promise<Report> {
    const workload = new kind(this);
    void this.#replicate();
    await workload.prepare();
    const faults = this.#disturb();
    await Promise.all(Array.from({ length: clients }, (_, client) => workload.client(client)));
    this.#isCalm = true;
    await faults;
    await until(() => this.cluster.replicate(), { everyMs: 100 });
    await workload.check();
    for (const { name, isLearner, log } of this.cluster.stores)
      if (isLearner && log.length > 0) this.violations.push(`learners: ${name} has taken a write`);
    return { violations: this.violations, counts: this.#counts, trace: this.#trace };
  }

  get #hasDemands(): boolean {
    return this.drawn?.conditions.includes('demands') === true;
  }

  /** Draws copies and zones that each shard of the collections can give. None without the condition `demands`. */
  drawDemand(...collections: readonly CollectionRow[]): Demand {
    if (!this.#hasDemands) return {};
    const { prng } = this;
    const sets = collections.flatMap(({ name, table }) =>
      shardsFrom(table, 0).map((shard) => this.#replicasOf({ collection: name, shard })),
    );
    return {
      copies: 1 + prng.below(Math.min(...sets.map(({ length }) => length))),
      zones: 1 + prng.below(Math.min(...sets.map((stores) => this.#zonesOf(stores)))),
    };
  }

  #replicasOf(shard: Parameters<MemoryCluster['assignedTo']>[0]) {
    return this.cluster.assignedTo(shard).filter(({ isLearner }) => !isLearner);
  }

  #zonesOf(stores: readonly { readonly name: string }[]): number {
    return new Set(stores.map(({ name }) => this.cluster.zoneOf(name))).size;
  }

  oneOf<T>(choices: readonly T[]): T {
    return choices[this.prng.below(choices.length)]!;
  }

  newName(): string {
    return `w${(this.#names += 1)}`;
  }

  say(text: string): void {
    const { stores, cut, stalled, down } = this.cluster;
    for (const store of stores)
      for (const entry of store.log.slice(this.#traced.get(store) ?? 0))
        for (const { key, version, row } of 'kind' in entry ? [] : entry)
          this.#trace.push(
            `  ${store.name} has written ${key[0]}: ${dotText(version.dot)} at ${hlcMs(version.hlc) % 1e6}, ` +
              `${JSON.stringify(version.clock)} ${row?.values[0]!.toString() ?? 'deleted'} by ${version.request}`,
          );
    for (const store of stores) this.#traced.set(store, store.log.length);
    const faults =
      text === 'faults'
        ? `: cut ${[...cut].join()}; stalled ${[...stalled].join()}; down ${[...down].join()}`
        : '';
    this.#trace.push(`${monotonicMs() % 1e6} ${text}${faults}`);
  }

  note(what: string): void {
    this.#counts[what] = (this.#counts[what] ?? 0) + 1;
  }

  async #replicate(): Promise<never> {
    const share = this.oneOf([0.02, 0.3, 0.9]);
    for (;;) await sleep(this.cluster.replicate(share) ? 50 : 15 + this.cluster.latencyMs);
  }

  /** Injects random faults until the clients have finished. Two sequences run at once, so that faults overlap. */
  async #disturb(): Promise<void> {
    const names = this.drawn?.faults.flatMap((name) => playedAs[name] ?? []) ?? usualFaults;
    if (names.length === 0) return;
    // One kind of fault that never pauses could keep a write at ALL from ending.
    const [rounds, longestMs] = this.drawn ? [2, 12_000] : [Infinity, 5000];
    const series = async (): Promise<void> => {
      for (let round = 0; !this.#isCalm && round < rounds; round++) {
        const name = this.oneOf(names);
        this.note(name);
        const end = this.#faults[name]();
        this.say('faults');
        await sleep(this.prng.between(100, longestMs));
        await end();
        this.say('faults');
        await sleep(this.prng.below(800));
      }
    };
    await Promise.all([series(), series()]);
  }

  /** Each function begins a fault, and returns the function that ends it. */
  readonly #faults: Readonly<Record<Fault, () => () => unknown>> = {
    partition: () => {
      const names = [...this.cluster.stores, ...this.gateways].map(({ name }) => name);
      const side = names.filter(() => this.prng.chance(35));
      const pairs = side.flatMap((a) => names.filter((b) => !side.includes(b)).map((b) => [a, b]));
      const isOneWay = this.prng.chance(30);
      return adding(
        this.cluster.cut,
        pairs.flatMap(([a, b]) => (isOneWay ? [`${a} ${b}`] : [`${a} ${b}`, `${b} ${a}`])),
      );
    },
    'stalled log': () => {
      const names = this.cluster.stores.map(({ name }) => name);
      return adding(
        this.cluster.stalled,
        names.flatMap((a) => names.map((b) => `${a} ${b}`)).filter(() => this.prng.chance(75)),
      );
    },
    crash: () => {
      const node = this.oneOf(this.cluster.control.nodes);
      const { store } = node;
      const end = adding(this.cluster.down, [store.name]);
      node.crash();
      return async () => {
        end();
        await sleep(this.prng.below(500));
        store.isConfirmed = true;
      };
    },
    'lost answers': () => {
      this.cluster.lossRate = 0.15;
      return () => (this.cluster.lossRate = 0);
    },
    'lost link': () => {
      const gateway = this.oneOf(this.gateways).name;
      const node = this.oneOf(this.cluster.stores).name;
      return adding(this.cluster.cut, [`${gateway} ${node}`, `${node} ${gateway}`]);
    },
    'clock ahead': () => this.#stepClock(this.prng.below(10_000)),
    'clock back': () => this.#stepClock(-this.prng.below(10_000)),
  };

  #stepClock(byMs: number): () => unknown {
    const store = this.oneOf(this.cluster.stores);
    store.skewMs += byMs;
    return () => (store.skewMs -= byMs);
  }

  /** Checks that the writes of the token are on enough disks. Call this when they have just been acknowledged. */
  checkDurable(collection: CollectionRow, { level, copies = 1, zones = 1 }: Need, { writes }: Token): void {
    for (const { id, dot } of writes) {
      const holders = this.#replicasOf({ collection: collection.name, ...itemOf(collection, id) });
      const having = holders.filter((store) => covers(store.key(collection.name, id, 'disk').seen, dot));
      const forLevel = { one: 1, quorum: (holders.length + 1) / 2, all: holders.length }[level];
      const found = `${dotText(dot)} of ${id} is on ${having.length} disks in ${this.#zonesOf(having)} zones`;
      if (having.length < forLevel)
        this.violations.push(`durable: ${found}, but is acknowledged at ${level}`);
      if (having.length < copies || this.#zonesOf(having) < zones)
        this.violations.push(`copies and zones: ${found}, but has asked for ${copies} in ${zones}`);
    }
  }

  checkConverged(collection: CollectionRow, key: string): void {
    const states = this.cluster
      .assignedTo({ collection: collection.name, ...itemOf(collection, key) })
      .map((store) => {
        const { winner, losers } = store.key(collection.name, key);
        return [winner, ...losers]
          .map((write) => write && `${dotText(write.version.dot)} ${write.row}`)
          .join();
      });
    if (new Set(states).size > 1) this.violations.push(`convergent: ${key} is ${states.join(' and ')}`);
  }
}

export const itemOf = ({ table }: CollectionRow, id: string): KeyItem => ({ id, shard: shardOf(id, table) });

/** Adds those values that the set lacks. Returns the function that removes them again. */
function adding(set: Set<string>, values: readonly string[]): () => void {
  const added = values.filter((value) => !set.has(value));
  for (const value of added) set.add(value);
  return () => added.forEach((value) => set.delete(value));
}
