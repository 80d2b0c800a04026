/** Runs pieces of work one at a time, in the order in which they were added. */
export class WorkQueue {
  #last: Promise<unknown> = Promise.resolve();

  /** A failure reaches the caller, and does not stop the work that is queued next. */
  add<T>(work: () => Promise<T>): Promise<T> {
    const done = this.#last.then(work);
    this.#last = done.catch(() => undefined); // the caller gets the failure
    return done;
  }

  /** Waits for the work that was added so far. Never rejects. */
  async ended(): Promise<void> {
    await this.#last;
  }
}
