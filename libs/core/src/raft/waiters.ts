/** Callers that wait for something with a name, each for a limited time. */

interface Waiter {
  readonly resolve: (value: unknown) => void;
  readonly reject: (cause: Error) => void;
}

export class Waiters {
  readonly #waiting = new Map<string, Set<Waiter>>();
  #failure: Error | undefined;

  /** Rejects with `late()` after `withinMs`, and with the cause of `fail`. */
  wait<T>(name: string, withinMs: number, late: () => Error): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      if (this.#failure !== undefined) return reject(this.#failure);
      const leave = (): void => {
        clearTimeout(timer);
        const waiting = this.#waiting.get(name);
        waiting?.delete(waiter);
        if (waiting?.size === 0) this.#waiting.delete(name);
      };
      const waiter: Waiter = {
        resolve: (value) => {
          leave();
          resolve(value as T);
        },
        reject: (cause) => {
          leave();
          reject(cause);
        },
      };
      const timer = setTimeout(() => waiter.reject(late()), withinMs);
      const waiting = this.#waiting.get(name) ?? new Set();
      this.#waiting.set(name, waiting.add(waiter));
    });
  }

  tell(name: string, value: unknown): void {
    for (const { resolve } of this.#waiting.get(name) ?? []) resolve(value);
  }

  /** Everybody gets this error, now and later. */
  fail(cause: Error): void {
    this.#failure ??= cause;
    for (const waiting of this.#waiting.values()) for (const { reject } of waiting) reject(this.#failure);
  }
}
