/**
 * A queue of fetched values with a limit in bytes. One side waits for capacity and adds values, the other waits for
 * values and takes them. No I/O.
 */
export class FetchQueue<T> {
  readonly #bytesMax: number;
  readonly #entries: { readonly value: T; readonly bytes: number }[] = [];
  #bytes = 0;
  #error: Error | null = null;
  #ended = false;
  #wakeTaker: (() => void) | null = null;
  readonly #wakePutters = new Set<() => void>();

  constructor(bytesMax: number) {
    this.#bytesMax = bytesMax;
  }

  get bytes(): number {
    return this.#bytes;
  }

  /** Never waits. Call `waitForCapacity` first. */
  put(value: T, bytes: number): void {
    if (this.#ended) return;
    this.#entries.push({ value, bytes });
    this.#bytes += bytes;
    this.#wakeTaker?.();
  }

  /** Resolves when the queue is below its limit or has ended. */
  async waitForCapacity(): Promise<void> {
    while (!this.#ended && this.#bytes >= this.#bytesMax)
      await new Promise<void>((resolve) => this.#wakePutters.add(resolve));
  }

  /**
   * Returns the next value, with a function that frees its bytes in the queue. Returns null if the queue has ended.
   * After `fail` it throws, but only when all earlier values were taken.
   */
  async take(): Promise<{ readonly value: T; release(): void } | null> {
    while (!this.#ended) {
      const entry = this.#entries.shift();
      if (entry !== undefined) return { value: entry.value, release: () => this.#release(entry.bytes) };
      if (this.#error !== null) throw this.#error;
      await new Promise<void>((resolve) => (this.#wakeTaker = resolve));
    }
    return null;
  }

  fail(error: Error): void {
    this.#error ??= error;
    this.#wakeTaker?.();
  }

  /** Ends the queue immediately and drops the values that are left. */
  end(): void {
    this.#ended = true;
    this.#entries.length = 0;
    this.#wakeTaker?.();
    this.#wake();
  }

  #release(bytes: number): void {
    this.#bytes -= bytes;
    this.#wake();
  }

  #wake(): void {
    for (const resolve of this.#wakePutters) resolve();
    this.#wakePutters.clear();
  }
}
