/**
 * Knows how old the rows of each replica may be, so that reads at ONE can avoid a stale replica, or say how stale it
 * is. `Nodes` feeds it with the probes of a gateway, and the router asks it. Pure: the caller passes the times.
 *
 * Each probe of a node gives a **barrier**: a position in its WAL, and the time at which the probe was sent. A peer
 * that has applied the log up to that position has all writes that the node committed before that time. The times are
 * those of the gateway's monotonic clock. Wall clocks matter only for a peer that has reached no barrier of this
 * gateway yet. docs/internals/decisions.md#stale-reads has the reasons.
 */
import { isAbout, type Applied, type Followed } from './catching-up.ts';

/** The promised bound: a replica is fresh if it has all writes that are older than this. */
export const freshMs = 10_000;
/** The greatest age that is reported. It also stands for an age that is unknown. */
export const staleMaxMs = 2 ** 31 - 1;

/** A replica is avoided if it lags this many times more than another one. Replicas that lag alike keep their order. */
const worseFactor = 1.5;
/** The number of recent barriers that are kept for each origin. An older one is kept only while a peer stands at it. */
const recentBarriers = 60;

/** Changes of an origin that a node lacks, although it has read the origin's log beyond them. */
export interface Withheld {
  readonly origin: number;
  /** Null for all collections. */
  readonly collection: string | null;
  /** The place just before the oldest of these changes. Null if they are still to be copied, and so have no place. */
  readonly before: Applied | null;
}

/** The part of a probe's answer that shows which writes the node has made, and which it has. */
export interface Progress extends Pick<Followed, 'number' | 'nowMs' | 'applied'> {
  /** All writes of the node are before this position in its WAL. */
  readonly written: number;
  readonly withheld: readonly Withheld[];
}

/** The replicas of one shard. */
export interface ShardReplicas {
  readonly collection: string;
  readonly replicas: readonly string[];
}

/** The gateway tells `Freshness` through this which nodes are up, and which exchange changes. */
export interface NodeView {
  isUp(name: string): boolean;
  /** The node number under which `origin` sends its writes to `target`. Undefined if it sends none. */
  senderNumber(origin: string, target: string): number | undefined;
}

interface Barrier {
  readonly position: number;
  readonly atMs: number;
}

interface Known extends Progress {
  readonly askedAtMs: number;
  readonly withheld: readonly (Withheld & { readonly before: Applied })[];
  /** The first probe of the node: when it was sent, and what the clock of the node showed. */
  readonly first: { readonly atMs: number; readonly nowMs: number };
  /** Both the positions and the times rise. */
  readonly barriers: readonly Barrier[];
}

const nothing: Applied = { position: 0, ms: null };
const unknown: Applied = { position: -1, ms: 0 };

/** How far a node has the changes of an origin in one collection, or with null in all of them. */
function appliedIn({ applied, withheld }: Known, origin: number, collection: string | null): Applied {
  let least = applied[origin] ?? nothing;
  for (const { origin: from, collection: of, before } of withheld) {
    const concerns = from === origin && (of === null || collection === null || of === collection);
    if (concerns && before.position < least.position) least = before;
  }
  return least;
}

/** The field of an answer, from the ages of its parts. A fresh part has the age 0. */
export function staleField(...agesMs: readonly (number | undefined)[]): { readonly staleMs?: number } {
  const staleMs = Math.max(0, ...agesMs.map((ageMs) => ageMs ?? 0));
  return staleMs === 0 ? {} : { staleMs };
}

export class Freshness {
  readonly #view: NodeView;
  readonly #nodes = new Map<string, Known>();
  /** All nodes have all writes from before this time. Undefined until it is needed after a probe. */
  #completeAtMs: number | undefined;
  /** The nodes that may send writes, including those that have never answered. */
  #origins: readonly string[] = [];

  constructor(view: NodeView) {
    this.#view = view;
  }

  /** Records the answer to a probe. `nodes` has the names of all current nodes. */
  answered(name: string, answer: Progress, askedAtMs: number, nodes: readonly string[]): void {
    this.#origins = nodes;
    this.#completeAtMs = undefined;
    for (const gone of this.#nodes.keys()) if (!nodes.includes(gone)) this.#nodes.delete(gone);
    const last = this.#nodes.get(name);
    if (last !== undefined && askedAtMs < last.askedAtMs) return;
    const { number, nowMs, applied, written } = answer;
    // Changes that are still to be copied were missed after the last probe that showed none.
    const withheld = answer.withheld.map(({ origin, collection, before }) => ({
      origin,
      collection,
      before: before ?? (last === undefined ? unknown : appliedIn(last, origin, collection)),
    }));
    // A node with a new number has a new log.
    const same = last?.number === number ? last : undefined;
    const earlier = this.#stillNeeded(number, same?.barriers ?? []).filter(
      ({ position }) => position < written,
    );
    const barriers = [...earlier, { position: written, atMs: askedAtMs }];
    const first = same?.first ?? { atMs: askedAtMs, nowMs };
    this.#nodes.set(name, { number, nowMs, applied, written, withheld, askedAtMs, first, barriers });
  }

  #stillNeeded(origin: number, barriers: readonly Barrier[]): readonly Barrier[] {
    const places = [...this.#nodes.values()].flatMap(({ applied, withheld }) => [
      applied[origin] ?? nothing,
      ...withheld.flatMap((changes) => (changes.origin === origin ? changes.before : [])),
    ]);
    const stoodAt = new Set(places.map((place) => lastReached(barriers, place)));
    return barriers.filter((barrier, at) => at >= barriers.length - recentBarriers || stoodAt.has(barrier));
  }

  /** Whether no replica is stale. This is the usual case, and a request then needs no other call. */
  isAllFresh(nowMs: number): boolean {
    this.#completeAtMs ??= Math.min(
      ...[...this.#nodes].flatMap(([name, node]) =>
        this.#origins.map((origin) => {
          const number = origin === name ? undefined : this.#view.senderNumber(origin, name);
          return number === undefined
            ? Infinity
            : this.#completeAt(node, origin, appliedIn(node, number, null));
        }),
      ),
    );
    return nowMs - this.#completeAtMs <= freshMs;
  }

  /**
   * Returns 0 if the replica is fresh. Otherwise it has all writes that are older than the result. Call this before the
   * read begins.
   *
   * A gateway that reaches no majority of the replicas may be the one that is cut off. It must then assume that the
   * other replicas go on writing.
   */
  staleMs(name: string, shard: ShardReplicas, nowMs: number): number {
    const hasMajority =
      2 * shard.replicas.filter((other) => this.#view.isUp(other)).length > shard.replicas.length;
    const lagMs = Math.max(0, ...this.#lags(name, shard, { nowMs, lostNodesWrite: !hasMajority }));
    return Math.min(staleMaxMs, Math.ceil(lagMs));
  }

  /**
   * Returns those of the replicas `names` that are about as fresh as the best of them. The lags behind all origins are
   * added up. So a replica that lacks the changes of all its peers is worse than those that only lack its changes.
   */
  freshest(names: readonly string[], shard: ShardReplicas, nowMs: number): string[] {
    const totals = names.map((name) =>
      this.#lags(name, shard, { nowMs, lostNodesWrite: false }).reduce((sum, lagMs) => sum + lagMs, 0),
    );
    const limitMs = worseFactor * Math.min(...totals);
    return names.filter((_, at) => totals[at]! <= limitMs);
  }

  /** How far the replica lags behind each origin, without the lags within the bound. */
  #lags(
    name: string,
    shard: ShardReplicas,
    { nowMs, lostNodesWrite }: { readonly nowMs: number; readonly lostNodesWrite: boolean },
  ): number[] {
    const node = this.#nodes.get(name);
    if (node === undefined) return [];
    return shard.replicas.flatMap((origin) => {
      const number = origin === name ? undefined : this.#view.senderNumber(origin, name);
      if (number === undefined) return [];
      const has = appliedIn(node, number, shard.collection);
      const lagMs = nowMs - this.#completeAt(node, origin, has);
      const isExcused =
        !lostNodesWrite && !this.#view.isUp(origin) && !this.#hasOtherMore(shard, number, has);
      return lagMs <= freshMs || isExcused ? [] : lagMs;
    });
  }

  /** Whether a replica that answers has clearly more changes of this origin. */
  #hasOtherMore({ collection, replicas }: ShardReplicas, origin: number, has: Applied): boolean {
    return replicas.some((name) => {
      const other = this.#view.isUp(name) ? this.#nodes.get(name) : undefined;
      const theirs = other === undefined ? nothing : appliedIn(other, origin, collection);
      return theirs.position > has.position && !isAbout(has, theirs);
    });
  }

  /** The node has all writes that the origin committed before the returned time. */
  #completeAt(node: Known, origin: string, has: Applied): number {
    const sender = this.#nodes.get(origin);
    const reached = lastReached(sender?.barriers ?? [], has);
    if (reached !== undefined) return reached.atMs;
    // The node has lagged since before the first probe, and only commit times can show since when. If the origin has
    // never answered, the clock of the node stands in for the origin's.
    const { atMs, nowMs } = sender?.first ?? { atMs: node.askedAtMs, nowMs: node.nowMs };
    return has.ms === null ? (sender ?? node).first.atMs : atMs - Math.abs(nowMs - has.ms);
  }
}

const lastReached = (barriers: readonly Barrier[], has: Applied): Barrier | undefined =>
  barriers.findLast(({ position }) => position <= has.position);
