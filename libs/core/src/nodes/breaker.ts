/**
 * The circuit breaker of a node decides whether requests may go to the node. Every request to a node that does not
 * answer loses time, so only probes ask it until it answers again. A node that goes down repeatedly must answer more
 * probes in a row each time, up to a limit, until it has been stable for a while. Pure: the caller reports the result
 * and the time of each probe.
 */

/**
 * - `stalled`: the node answers, but its commits hang (stalled-commits.pg.ts). Writes prefer all other nodes.
 * - `suspect`: a connection was lost. Either the node or only the connection failed. All other nodes are asked first.
 * - `half-open`: the node answers again, but has not answered enough probes in a row yet.
 */
export const breakerStates = ['closed', 'stalled', 'suspect', 'open', 'half-open'] as const;
export type BreakerState = (typeof breakerStates)[number];

/** If two probes in a row take longer than this, the node counts as failed. */
export const slowAnswerMs = 1000;
const slowMax = 2;
/** If a node fails within this time after its return, it must answer twice as many probes the next time. */
export const steadyMs = 10_000;
export const answersMax = 8;

export class Breaker {
  #state: BreakerState = 'closed';
  #closedAtMs = -Infinity;
  /** Successful probes in a row: how many there were, and how many are needed. */
  #answers = 0;
  #answersNeeded = 1;
  #slow = 0;

  get state(): BreakerState {
    return this.#state;
  }

  /** True if only probes may ask the node. */
  get rejectsRequests(): boolean {
    return this.#state === 'open' || this.#state === 'half-open';
  }

  /** A connection to the node was lost. */
  lost(): void {
    if (this.#state === 'closed') this.#state = 'suspect';
  }

  /** The node answered a probe. */
  answered({ atMs, tookMs }: { readonly atMs: number; readonly tookMs: number }): void {
    this.#slow = tookMs > slowAnswerMs ? this.#slow + 1 : 0;
    if (this.#slow >= slowMax) return this.failed(atMs);
    if (!this.rejectsRequests) {
      this.#state = 'closed';
      return;
    }
    this.#answers += 1;
    if (this.#answers < this.#answersNeeded) {
      this.#state = 'half-open';
      return;
    }
    this.#state = 'closed';
    this.#closedAtMs = atMs;
  }

  /** A probe failed. */
  failed(atMs: number): void {
    if (!this.rejectsRequests)
      this.#answersNeeded =
        atMs - this.#closedAtMs < steadyMs ? Math.min(answersMax, 2 * this.#answersNeeded) : 1;
    this.#answers = 0;
    this.#state = 'open';
  }
}
