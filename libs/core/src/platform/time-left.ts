/** Estimates how long a piece of work will still take, from how fast it went lately. Pure. */

/** The speed is measured over at least this time, so that the estimate does not jump. */
const windowMs = 20_000;

interface Sample {
  readonly done: number;
  readonly atMs: number;
}

export class TimeLeft {
  #older: Sample | null = null;
  #newer: Sample | null = null;
  #lastDone = 0;
  /** The speed that the last call of `seconds` has found. Null until some progress was measured. */
  perSecond: number | null = null;

  /** Returns null until some progress was measured. `done` and `total` have the same unit. */
  seconds(done: number, total: number, nowMs: number): number | null {
    if (this.#older === null || this.#newer === null || done < this.#lastDone)
      this.#older = this.#newer = { done, atMs: nowMs };
    this.#lastDone = done;
    if (nowMs - this.#newer.atMs >= windowMs) {
      this.#older = this.#newer;
      this.#newer = { done, atMs: nowMs };
    }
    const gone = done - this.#older.done;
    this.perSecond = gone > 0 ? (1000 * gone) / Math.max(1, nowMs - this.#older.atMs) : null;
    if (gone <= 0) return null;
    return Math.ceil((Math.max(0, total - done) * (nowMs - this.#older.atMs)) / gone / 1000);
  }
}
