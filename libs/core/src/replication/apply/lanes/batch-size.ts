/**
 * Limits an apply transaction to the number of changes that take a quarter of a second. With an ANN index each row
 * takes milliseconds. A full batch would lock its rows for seconds, report no progress meanwhile, and keep one lane
 * busy long after the others have finished.
 *
 * The fixed cost of a transaction does not count, however high it is (a distant node, a slow disk, a synchronous
 * standby): smaller transactions would only be slower there. Only transactions of different sizes can separate the
 * fixed cost from the cost per change. So after every eighth transaction, the limit ignores the time and is twice the
 * size of that transaction. Pure.
 */
const changesMsMax = 250;
const changesMin = 16;
/** The weight of earlier transactions relative to the last one. */
const decay = 0.85;
const largerEvery = 8;
const first = 128;

export class BatchSizer {
  // Sums for a linear regression of time on changes. Recent transactions have more weight.
  #n = 0;
  #x = 0;
  #y = 0;
  #xx = 0;
  #xy = 0;
  #last = 0;
  #count = 0;

  record({ changes, ms }: { readonly changes: number; readonly ms: number }): void {
    this.#n = this.#n * decay + 1;
    this.#x = this.#x * decay + changes;
    this.#y = this.#y * decay + ms;
    this.#xx = this.#xx * decay + changes * changes;
    this.#xy = this.#xy * decay + changes * ms;
    this.#last = changes;
    this.#count += 1;
  }

  get changesMax(): number {
    if (this.#n === 0) return first;
    const most = this.#count % largerEvery === 0 ? Infinity : changesMsMax / this.#msOfChange();
    return Math.max(changesMin, Math.floor(Math.min(most, 2 * this.#last)));
  }

  /**
   * The time per change: the slope of a line fitted through the sizes and times of the transactions. If all
   * transactions have about the same size, this is the average time per change.
   */
  #msOfChange(): number {
    const spread = this.#n * this.#xx - this.#x * this.#x;
    if (spread < 1e-3 * this.#n * this.#xx) return this.#y / this.#x;
    return Math.max((this.#n * this.#xy - this.#x * this.#y) / spread, 1e-3);
  }
}
