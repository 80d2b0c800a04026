/**
 * A bucket that limits bytes per second. A caller may always spend all its bytes at once, even more than the
 * bucket contains. The next caller then waits until the debt is paid back. So messages of any size can pass, and in the
 * long run no more than the rate plus one burst is used. Pure: the caller passes in the time.
 */

/** The largest burst after a pause: the bytes that the rate allows in this time. */
const burstMs = 250;

export class ByteBucket {
  #perMs: number | null;
  /** The bytes in the bucket. Negative if more was spent than was available. */
  #level = 0;
  #atMs: number;

  /** If `bytesPerSecond` is null, there is no limit. */
  constructor(bytesPerSecond: number | null, nowMs: number) {
    this.#perMs = bytesPerSecond === null ? null : bytesPerSecond / 1000;
    this.#atMs = nowMs;
  }

  get bytesPerSecond(): number | null {
    return this.#perMs === null ? null : this.#perMs * 1000;
  }

  /** Changes the rate. Bytes that were spent in advance remain a debt, which is paid back at the new rate. */
  limit(bytesPerSecond: number | null, nowMs: number): void {
    this.#refill(nowMs);
    this.#perMs = bytesPerSecond === null ? null : bytesPerSecond / 1000;
    if (this.#perMs === null) this.#level = 0;
  }

  spend(bytes: number, nowMs: number): void {
    this.#refill(nowMs);
    if (this.#perMs !== null) this.#level -= bytes;
  }

  /** How long to wait before more may be spent. */
  waitMs(nowMs: number): number {
    this.#refill(nowMs);
    return this.#perMs === null || this.#level >= 0 ? 0 : -this.#level / this.#perMs;
  }

  #refill(nowMs: number): void {
    if (this.#perMs !== null)
      this.#level = Math.min(
        burstMs * this.#perMs,
        this.#level + Math.max(0, nowMs - this.#atMs) * this.#perMs,
      );
    this.#atMs = nowMs;
  }
}
