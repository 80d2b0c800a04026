/**
 * The logs of the simulated nodes and the edges between them. An edge applies transactions whole. If one needs a row,
 * the edge waits for its base or parks it, and later fetches whole states from the origin or from another replica.
 */
import type { Reread } from '#core/changelog/wal/join.ts';
import { isVisible, withRequest } from '#core/changelog/wal/reread.pg.ts';
import type { WriteChange } from '#core/model/changes/change.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { Waits } from '#core/replication/apply/parking/waits.ts';
import type { NeededRow } from '#core/replication/apply/target/outcomes.ts';
import type { Step } from './history.ts';
import { keyOf, type Fault, type Sent } from './message.ts';
import type { SimNode } from './node.ts';
import { shownChange } from './shown.ts';
import type { World } from './world.ts';

/**
 * A change in a log. `sent` is null if capture has to re-read the state of the key. `wanted` says what to re-read, and
 * is null for a conflict record.
 */
export interface Logged {
  readonly sent: Sent | null;
  readonly wanted: Reread | null;
}

interface Transaction {
  /** The index of the transaction in the log of the origin. */
  readonly at: number;
  readonly sent: readonly Sent[];
}

export interface Edge {
  readonly from: SimNode;
  readonly to: SimNode;
  /** The number of transactions in the log that were applied or parked. Survives a crash of the reader. */
  stored: number;
  /** The number of transactions that were read from the log. */
  taken: number;
  underWay: Transaction[];
  parked: Transaction[];
  readonly deadLetters: Transaction[];
}

/** Whether the transaction must wait behind one of the parked transactions. The production code decides this. */
function isBehind(transaction: Transaction, parked: readonly Transaction[]): boolean {
  if (parked.length === 0) return false;
  const ordered = ({ sent }: Transaction, order: number) => ({
    order,
    changes: sent.map(({ change }) => change),
  });
  const waits = new Waits();
  for (const [order, earlier] of parked.entries()) waits.hold(ordered(earlier, order));
  return waits.passing([ordered(transaction, parked.length)]).length === 0;
}

export class Network {
  readonly edges: readonly Edge[];
  /** Nodes that are cut off for a time. */
  readonly away = new Set<SimNode>();
  /** The node that is lost permanently. */
  lost: SimNode | null = null;
  readonly #world: World;
  readonly #faults: ReadonlySet<Fault>;
  /** For each node, its transactions with the counter that it had after each. */
  readonly #logs: readonly { readonly changes: readonly Logged[]; readonly counter: number }[][];

  constructor(world: World, faults: ReadonlySet<Fault>) {
    const { nodes } = world;
    this.#world = world;
    this.#faults = faults;
    this.#logs = nodes.map(() => []);
    this.edges = nodes.flatMap((from) =>
      nodes
        .filter((to) => to !== from)
        .map((to) => ({ from, to, stored: 0, taken: 0, underWay: [], parked: [], deadLetters: [] })),
    );
  }

  edge(from: SimNode, to: SimNode): Edge | undefined {
    return this.edges.find((edge) => edge.from === from && edge.to === to);
  }

  isReachable(node: SimNode): boolean {
    return node !== this.lost && !this.away.has(node);
  }

  isUp({ from, to }: Edge): boolean {
    return this.isReachable(from) && this.isReachable(to);
  }

  append(node: SimNode, changes: readonly Logged[]): void {
    this.#logs[node.number - 1]!.push({ changes, counter: node.counter });
  }

  /** The counter of the origin up to which the target has applied everything. Parked changes are not applied. */
  appliedCounter(edge: Edge, purpose: 'purging' | 'quorum'): number {
    const open = this.#faults.has(`parked-counts-for-${purpose}`)
      ? []
      : [...edge.parked, ...edge.deadLetters];
    const applied = Math.min(edge.stored, ...open.map(({ at }) => at));
    return this.#logs[edge.from.number - 1]![applied - 1]?.counter ?? 0;
  }

  /**
   * Reads up to `count` transactions from the log. The bits of `reread` choose changes whose state is re-read from the
   * table, although the WAL has all that is needed.
   */
  capture(edge: Edge, count: number, reread: number): void {
    const log = this.#logs[edge.from.number - 1]!;
    for (let left = count; left > 0 && edge.taken < log.length; left -= 1) {
      const sent = log[edge.taken]!.changes.flatMap(({ sent: captured, wanted }, at) => {
        if (captured !== null && (wanted === null || ((reread >> at) & 1) === 0)) return captured;
        // The key has no version if an old part of the log is read again after a purge.
        return edge.from.versions.has(wanted!.key[0]!) ? this.#read(edge.from, wanted!) : [];
      });
      edge.underWay.push({ at: edge.taken, sent });
      edge.taken += 1;
    }
  }

  /** Reads the current whole state in place of a change. */
  #read(holder: SimNode, wanted: Reread): Sent {
    const key = wanted.key[0]!;
    const id = dotText(wanted.version.dot);
    const model = this.#world.model(holder, key);
    const state = holder.whole(key);
    if (model.live.size > 1) this.#world.counts.wholeWithLosers += 1;
    this.#world.trace.push(`read of ${key} at ${holder.number} for ${id}: ${[...model.live].join(' ')}`);
    return {
      change: this.#faults.has('request-lost-by-reread') ? state : withRequest(state, wanted),
      model: { ...model, heard: new Set([...model.live, id]), closed: new Set() },
    };
  }

  /**
   * Applies transactions as one batch, or one by one if that is not possible. With `waits`, delivery stops at a
   * transaction whose base version may still arrive.
   */
  deliver(edge: Edge, count: number, waits: boolean): void {
    const batch = edge.underWay.slice(0, count);
    if (batch.length === 0) return;
    const isFree = batch.length > 1 && !batch.some((transaction) => isBehind(transaction, edge.parked));
    const all = batch.flatMap(({ sent }) => sent);
    const isApplied = isFree && this.#world.apply(edge, all).length === 0;
    for (const transaction of batch) {
      if (!isApplied && !this.#applyOrPark(edge, transaction, waits)) return;
      edge.underWay.shift();
      edge.stored = Math.max(edge.stored, transaction.at + 1);
    }
  }

  /** Returns false if the transaction waits for a base. */
  #applyOrPark(edge: Edge, transaction: Transaction, waits: boolean): boolean {
    const { counts, trace } = this.#world;
    const shown = (): string =>
      `${edge.from.number} -> ${edge.to.number}: ` +
      transaction.sent.map(({ change }) => `${keyOf(change)} ${shownChange(change)}`).join(', ');
    if (!isBehind(transaction, edge.parked)) {
      const needed = this.#world.apply(edge, transaction.sent);
      if (needed.length === 0) return true;
      if (waits && needed.every(({ baseUnseen }) => baseUnseen)) {
        counts.waited += 1;
        trace.push(`${shown()} waits`);
        return false;
      }
    }
    counts.parked += 1;
    trace.push(`${shown()} is parked`);
    edge.parked.push(transaction);
    return true;
  }

  /** Tries the parked transactions again. `first` is asked for rows before the other nodes. */
  unpark(edge: Edge, first: SimNode): void {
    if (!this.isReachable(edge.to)) return;
    const left: Transaction[] = [];
    for (const transaction of edge.parked)
      if (isBehind(transaction, left) || !this.#finish(edge, transaction, first)) left.push(transaction);
    edge.parked = left;
  }

  /** Returns false if the transaction has to stay parked, because a node that may have a row does not answer. */
  #finish(edge: Edge, { at, sent }: Transaction, first: SimNode): boolean {
    const dead: Sent[] = [];
    for (let changes = sent; ;) {
      const needed: readonly NeededRow[] = this.#world.apply(edge, changes);
      if (needed.length === 0) break;
      const fetched = new Map(needed.map(({ change }) => [change, this.#fetch(edge, change, first)]));
      if (this.away.size > 0 && [...fetched.values()].includes(null)) return false;
      changes = changes.flatMap((sentChange) => {
        const state = sentChange.change.kind === 'write' ? fetched.get(sentChange.change) : undefined;
        if (state === null) dead.push(sentChange);
        return state === undefined ? sentChange : (state ?? []);
      });
    }
    if (dead.length === 0) return true;
    this.#world.counts.deadLetters += 1;
    this.#world.trace.push(
      `dead letter at ${edge.to.number}: ${dead.map(({ change }) => shownChange(change)).join()}`,
    );
    edge.deadLetters.push({ at, sent: dead });
    return true;
  }

  #fetch({ from, to }: Edge, change: WriteChange, first: SimNode): Sent | null {
    const key = keyOf(change);
    const asked = this.#faults.has('fetch-only-from-origin') ? [from] : [first, from, ...this.#world.nodes];
    const holder = asked.find(
      (node) =>
        node !== to &&
        this.isReachable(node) &&
        node.versions.has(key) &&
        (isVisible(node.whole(key), change) || this.#faults.has('fetch-from-replica-that-is-behind')),
    );
    if (holder === undefined) return null;
    this.#world.counts[holder === from ? 'fetchedFromOrigin' : 'fetchedFromReplica'] += 1;
    return this.#read(holder, change);
  }

  crash(edge: Edge, step: Step & { kind: 'crash' }): void {
    const [first] = edge.underWay;
    const sent = [...(first?.sent ?? [])];
    if (step.reversed) sent.reverse();
    for (const sentChange of sent.slice(0, step.part))
      this.#applyOrPark(edge, { at: first!.at, sent: [sentChange] }, false);
    edge.underWay = [];
    edge.taken = Math.max(0, edge.stored - step.back);
    this.#world.trace.push(
      `crash of the reader ${edge.from.number} -> ${edge.to.number}, ` +
        `goes on ${edge.stored - edge.taken} transactions back`,
    );
  }

  /**
   * Delivers changes until nothing is left to send between connected nodes. Several passes are needed, because a node
   * may publish something when it applies a change.
   */
  exchange({ unparks }: { readonly unparks: boolean }): void {
    for (let busy = true; busy;) {
      busy = false;
      for (const edge of this.edges) {
        if (this.isUp(edge)) this.capture(edge, Number.MAX_SAFE_INTEGER, 0);
        for (; this.isUp(edge) && edge.underWay.length > 0; busy = true) this.deliver(edge, 3, false);
        const parked = edge.parked.length;
        if (unparks && parked > 0) this.unpark(edge, edge.from);
        busy ||= edge.parked.length < parked;
      }
    }
  }
}
