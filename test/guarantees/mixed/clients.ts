/** Clients that repeat their work until the test is over or one of them fails. */
import { setTimeout as sleep } from 'node:timers/promises';

export class Clients {
  readonly #random: () => number;
  readonly #pauseMs: number;
  readonly #over = new AbortController();
  readonly #loops: Promise<void>[] = [];
  #failure: { readonly cause: unknown } | null = null;

  constructor({ random, pauseMs }: { readonly random: () => number; readonly pauseMs: number }) {
    this.#random = random;
    this.#pauseMs = pauseMs;
  }

  /** Aborted when the test is over. */
  get signal(): AbortSignal {
    return this.#over.signal;
  }

  each(count: number, work: () => Promise<unknown>): void {
    for (let at = 0; at < count; at += 1) this.#loops.push(this.#loop(work));
  }

  /** Runs the clients until `work` is done. Throws the first failure. */
  async during(work: Promise<unknown>): Promise<void> {
    await work.catch((cause: unknown) => this.#fail(cause));
    this.#over.abort();
    await Promise.all(this.#loops);
    if (this.#failure !== null) throw this.#failure.cause;
  }

  async #loop(work: () => Promise<unknown>): Promise<void> {
    try {
      for (; !this.signal.aborted; await sleep(this.#pauseMs * (0.5 + this.#random()))) await work();
    } catch (cause) {
      this.#fail(cause);
    }
  }

  #fail(cause: unknown): void {
    this.#failure ??= { cause };
    this.#over.abort();
  }
}

/** Runs work only while it is open. Closing it waits for work that is running. */
export class Gate {
  #isOpen = false;
  #passing: Promise<unknown> = Promise.resolve();

  async pass(work: () => Promise<unknown>): Promise<void> {
    if (!this.#isOpen) return;
    const passing = work();
    this.#passing = passing.catch(() => undefined); // the caller of `pass` gets the error
    await passing;
  }

  open(): void {
    this.#isOpen = true;
  }

  async close(): Promise<void> {
    this.#isOpen = false;
    await this.#passing;
  }
}
