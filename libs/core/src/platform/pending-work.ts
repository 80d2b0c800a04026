/** Work that nobody awaits when it starts, but that must have ended before its owner closes. */
export class PendingWork {
  readonly #pending = new Set<Promise<unknown>>();

  /** The caller handles the errors of the work. Otherwise they are unhandled, unless `ended` is waiting. */
  add(work: Promise<unknown>): void {
    const pending: Promise<unknown> = work.finally(() => this.#pending.delete(pending));
    this.#pending.add(pending);
  }

  /** Also waits for work that is added in the meantime. */
  async ended(): Promise<void> {
    while (this.#pending.size > 0) await Promise.all(this.#pending);
  }
}
