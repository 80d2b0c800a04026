/**
 * Decides when a read that waits for a node is also sent to another node. A read is late if it takes longer than nearly
 * all similar reads did. Only a limited share of all reads is sent twice, so that nodes that are slow because of
 * overload do not get twice the load. Pure: the caller passes the times.
 */

/** The number of latencies that are kept for each kind of read. */
const samplesMax = 64;
/** With fewer samples than this, the usual latency counts as unknown. */
const samplesMin = 10;
const usualShare = 0.95;
const unknownMs = 100;
/** The shortest delay before a second read. Below this, a second read would cost more than waiting. */
const delayMinMs = 25;
/**
 * The budget for second reads. Each first read adds `share` to it, up to `savedMax`. Each second read takes 1. The
 * saved budget allows a burst of second reads when a node stops answering.
 */
const share = 0.1;
const savedMax = 20;
/** The most kinds of reads (collections times nodes) that are tracked. Beyond this, all latencies are forgotten. */
const kindsMax = 10_000;

export class Hedging {
  readonly #latencies = new Map<string, number[]>();
  #saved = savedMax;

  /** Call this for each first read. Returns the time after which the read is late. */
  begin(kind: string): number {
    this.#saved = Math.min(savedMax, this.#saved + share);
    const known = this.#latencies.get(kind) ?? [];
    if (known.length < samplesMin) return unknownMs;
    // A typed array sorts numerically without a comparator.
    const usual = Float64Array.from(known).sort()[Math.ceil(known.length * usualShare) - 1]!;
    return Math.max(delayMinMs, usual);
  }

  /** Records how long an answer took. */
  answered(kind: string, ms: number): void {
    let known = this.#latencies.get(kind);
    if (known === undefined) {
      if (this.#latencies.size >= kindsMax) this.#latencies.clear();
      this.#latencies.set(kind, (known = []));
    }
    if (known.push(ms) > samplesMax) known.shift();
  }

  /** Takes one second read from the budget. Returns false if too many were sent lately. */
  take(): boolean {
    if (this.#saved < 1) return false;
    this.#saved -= 1;
    return true;
  }
}
