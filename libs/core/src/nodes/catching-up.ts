/**
 * Finds the nodes that still lack writes which other nodes accepted while they were away. A node that comes back
 * answers at once, but it does not have those writes until it has applied the change logs of the other nodes up to its
 * return. A read there returns old data, and a write there is merged into an old row. So such nodes are asked last.
 * Pure.
 *
 * A node has caught up when it has applied everything that was committed before its return, from every peer that
 * sends its changes. This is decided by positions in the WAL of the origins, not by times: a clock that was ahead and
 * was then corrected has stamped earlier commits with later times. If an origin is down, a node can get no more of its
 * changes than the other nodes have.
 */

/** The part of a probe's answer that shows how far the node has caught up. Times are in ms. */
export interface Followed {
  readonly number: number;
  readonly nowMs: number;
  /** The current LSN of the node's own WAL. `before` is its LSN `graceMs` ago. */
  readonly position: number;
  readonly before: number;
  /** The start time of its server. */
  readonly started: string;
  /**
   * True if no resync is running or needed, no new collection is being copied, and the peers have confirmed since the
   * last start of its server that the node still has the same database.
   */
  readonly whole: boolean;
  /** True if the node's replicator has written a heartbeat lately. Only then does the node count as sending changes. */
  readonly beats: boolean;
  /** Node number of an origin -> how far this node has applied the changes of that origin. */
  readonly applied: Readonly<Record<string, Applied>>;
}

export interface Applied {
  /** Position in the WAL of the origin. */
  readonly position: number;
  /** Time of the last commit before this position, by the clock of the origin. Null if nothing was applied yet. */
  readonly ms: number | null;
}

/**
 * A process that has just started does not know which nodes were away. It assumes that a node was not away if that node
 * lags by less than this.
 */
export const graceMs = 5000;

interface Known {
  readonly last: Followed;
  /**
   * Name of an origin -> the LSN of that origin up to which the node must apply to have caught up. Null until the
   * origin has reported its position.
   */
  readonly needs: Map<string, number | null>;
  /** When the node came back, by its own clock. */
  readonly backMs: number;
}

/**
 * The longest time that a returned node counts as behind for lacking changes of an origin that is down or sends
 * nothing. Anti-entropy copies those changes later.
 */
const awayMaxMs = 600_000;

const nothing: Applied = { position: -Infinity, ms: null };

/** The last heartbeats of a node that went down may not have reached all others, so small differences are ignored. */
export const isAbout = (applied: Applied, other: Applied): boolean =>
  applied.ms !== null && other.ms !== null && Math.abs(applied.ms - other.ms) <= graceMs;

export class CatchingUp {
  readonly #nodes = new Map<string, Known>();
  readonly #arePeers: (a: string, b: string) => boolean;

  constructor(arePeers: (a: string, b: string) => boolean = () => true) {
    this.#arePeers = arePeers;
  }

  /** Records the answer to a probe. `wasAway`: the probes before it failed. */
  answered(name: string, answer: Followed, wasAway: boolean): void {
    const before = this.#nodes.get(name);
    const isBack = wasAway || (before !== undefined && before.last.started !== answer.started);
    const others = [...this.#nodes].filter(([other]) => other !== name);
    const needs = isBack
      ? new Map(others.map(([other]) => [other, null]))
      : (before?.needs ?? new Map(others.map(([other, { last }]) => [other, last.before])));
    this.#nodes.set(name, {
      last: answer,
      needs,
      backMs: isBack || before === undefined ? answer.nowMs : before.backMs,
    });
    for (const [, { needs: ofOther }] of others) {
      const need = ofOther.get(name);
      // Take the smaller position. If the origin was restored, its WAL went back, and the old position might never be
      // reached.
      if (need !== undefined) ofOther.set(name, Math.min(need ?? Infinity, answer.position));
      else if (before === undefined) ofOther.set(name, answer.before);
    }
  }

  /**
   * Treats the node as if it had just returned. Use it for a node that kept answering probes, but may have applied
   * nothing, because no replicator served it.
   */
  cameBack(name: string): void {
    const known = this.#nodes.get(name);
    if (known !== undefined) this.answered(name, known.last, true);
  }

  /**
   * `isUp` says which nodes answer. If no other node sends its changes, a node that was away does not count as behind.
   */
  isBehind(name: string, isUp: (name: string) => boolean): boolean {
    const sends = (other: string): boolean => isUp(other) && this.#nodes.get(other)?.last.beats === true;
    return (
      !this.#hasAll(name, sends) && [...this.#nodes.keys()].some((other) => other !== name && sends(other))
    );
  }

  /**
   * Whether the node is not `whole`, while another node is. This matters even if no replicator runs: a write on a node
   * that is not confirmed cannot reach QUORUM.
   */
  isIncomplete(name: string, isUp: (name: string) => boolean): boolean {
    return (
      this.#nodes.get(name)?.last.whole === false &&
      [...this.#nodes].some(([other, { last }]) => last.whole && isUp(other))
    );
  }

  #hasAll(name: string, sends: (name: string) => boolean): boolean {
    const known = this.#nodes.get(name);
    if (known === undefined) return true;
    const { last, needs } = known;
    for (const [origin, need] of needs)
      if (!this.#arePeers(name, origin) || this.#has(known, { origin, need, sends })) needs.delete(origin);
    return last.whole && needs.size === 0;
  }

  #has(
    { last: { applied, nowMs }, backMs }: Known,
    wanted: {
      readonly origin: string;
      readonly need: number | null;
      readonly sends: (name: string) => boolean;
    },
  ): boolean {
    const { origin, need, sends } = wanted;
    const number = this.#nodes.get(origin)?.last.number;
    if (number === undefined) return true;
    const has = applied[number] ?? nothing;
    if (sends(origin)) return need !== null && has.position >= need;
    const most = [...this.#nodes.values()]
      .map(({ last }) => last.applied[number] ?? nothing)
      .reduce((furthest, other) => (other.position > furthest.position ? other : furthest));
    return (
      has.position >= Math.min(need ?? Infinity, most.position) ||
      isAbout(has, most) ||
      nowMs - backMs > awayMaxMs
    );
  }

  forget(name: string): void {
    this.#nodes.delete(name);
    for (const { needs } of this.#nodes.values()) needs.delete(name);
  }
}
