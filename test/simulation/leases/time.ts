/** Virtual time, and processes that live in it. Nothing here depends on the real clock, so a seed repeats a history. */
import { setImmediate as promisesSettled } from 'node:timers/promises';
import { orAfter, pauseOn, type LeaseTimers } from '#core/cluster/leases/port.ts';

interface Due {
  readonly atMs: number;
  readonly work: () => void;
}

export class Time {
  nowMs = 0;
  /** The next one is the last. Those with the same time keep their order. */
  readonly #due: Due[] = [];
  #hasPromises = false;
  #failure: { readonly cause: unknown } | undefined;

  /** Returns a function that cancels it. */
  at(atMs: number, work: () => void): () => void {
    const due = { atMs: Math.max(atMs, this.nowMs), work };
    let [low, high] = [0, this.#due.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.#due[middle]!.atMs > due.atMs) low = middle + 1;
      else high = middle;
    }
    this.#due.splice(low, 0, due);
    return () => {
      const at = this.#due.lastIndexOf(due);
      if (at >= 0) this.#due.splice(at, 1);
    };
  }

  after(ms: number, work: () => void): () => void {
    return this.at(this.nowMs + ms, work);
  }

  /** What waits for promises runs before time goes on. */
  settlePromises(): void {
    this.#hasPromises = true;
  }

  /** Ends the history. The code under test could catch an error that is only thrown. */
  fail(cause: unknown): void {
    this.#failure ??= { cause };
  }

  /** Returns false if `isDone` has not become true in this time. */
  async run(forMs: number, isDone = (): boolean => false): Promise<boolean> {
    const untilMs = this.nowMs + forMs;
    for (;;) {
      if (this.#hasPromises) await promisesSettled();
      this.#hasPromises = false;
      if (this.#failure !== undefined) throw this.#failure.cause;
      if (isDone()) return true;
      if ((this.#due.at(-1)?.atMs ?? Infinity) > untilMs) break;
      const { atMs, work } = this.#due.pop()!;
      this.nowMs = atMs;
      work();
    }
    this.nowMs = untilMs;
    return false;
  }
}

/** The clock of a frozen process goes on, but none of its code runs. */
export class Process {
  readonly name: string;
  readonly timers: LeaseTimers;
  isDead = false;
  readonly #time: Time;
  #frozenUntilMs = 0;
  readonly #missed: (() => void)[] = [];

  /** `speed` is that of its clock. */
  constructor(name: string, time: Time, speed: number) {
    this.name = name;
    this.#time = time;
    this.timers = {
      now: () => time.nowMs * speed,
      after: (ms, work) => {
        let isCancelled = false;
        const cancel = time.after(Math.max(1, Math.ceil(ms)) / speed, () =>
          this.run(() => isCancelled || work()),
        );
        return () => {
          isCancelled = true;
          cancel();
        };
      },
      date: () => String(Math.round(time.nowMs)),
    };
  }

  run(work: () => unknown): void {
    if (this.isDead) return;
    if (this.#time.nowMs < this.#frozenUntilMs || this.#missed.length > 0) this.#missed.push(work);
    else {
      work();
      this.#time.settlePromises();
    }
  }

  /** An error of `work` fails the history. */
  start(work: () => Promise<unknown>): void {
    this.run(() => work().catch((cause: unknown) => this.#time.fail(cause)));
  }

  freeze(ms: number): void {
    this.#frozenUntilMs = Math.max(this.#frozenUntilMs, this.#time.nowMs + ms);
    this.#time.at(this.#frozenUntilMs, () => this.#thaw());
  }

  pause(ms: number, signal?: AbortSignal): Promise<void> {
    return pauseOn(this.timers, ms, signal);
  }

  within<T>(ms: number, work: Promise<T>): Promise<T | undefined> {
    return orAfter(this.timers, ms, work);
  }

  #thaw(): void {
    if (this.isDead || this.#time.nowMs < this.#frozenUntilMs || this.#missed.length === 0) return;
    this.#missed.shift()!();
    this.#time.settlePromises();
    this.#time.after(0, () => this.#thaw());
  }
}
