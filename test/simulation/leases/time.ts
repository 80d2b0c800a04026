/** Virtual time, and processes that live in it. Nothing here depends on the real clock, so a seed repeats a history. */
import { setImmediate as promisesSettled } from 'node:timers/promises';
import { orAfter, pauseOn, type LeaseTimers } from '#core/leases/port.ts';

interface Due {
  readonly atMs: number;
  readonly work: () => void;
}

export class Time {
  nowMs = 0;
  /** The timers, sorted so that the next one is at the end. Timers with the same time fire in the order of creation. */
  readonly #due: Due[] = [];
  #hasPromises = false;
  #failure: { readonly cause: unknown } | undefined;

  /** Schedules `work` for this time. Returns a function that cancels it. */
  at(atMs: number, work: () => void): () => void {
    const due = { atMs: Math.max(atMs, this.nowMs), work };
    let low = 0;
    let high = this.#due.length;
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

  /** Makes the callbacks of pending promises run before the virtual time advances. */
  settlePromises(): void {
    this.#hasPromises = true;
  }

  /** Fails the history. Throwing is not enough, because the code under test could catch the error. */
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

/** A simulated process. While it is frozen, its clock keeps running, but none of its code runs. */
export class Process {
  readonly name: string;
  readonly timers: LeaseTimers;
  isDead = false;
  readonly #time: Time;
  #frozenUntilMs = 0;
  readonly #missed: (() => void)[] = [];

  /** `speed` is the rate of the clock of this process. 1 is exact. */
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

  /** Starts `work` in this process. If `work` throws, the history fails. */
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
