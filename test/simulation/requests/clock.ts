/** A virtual clock for platform/runtime.ts. Time jumps to the next timer as soon as all promises have settled. */
import { AsyncLocalStorage } from 'node:async_hooks';
import { setImmediate as settle } from 'node:timers/promises';
import { simulate, type Simulated, type Timer } from '#core/platform/runtime.ts';
import type { Prng } from '../prng.ts';

interface Event {
  readonly atMs: number;
  readonly work: () => void;
}

class VirtualClock implements Simulated {
  nowMs = Date.UTC(2030, 0);
  /** The timers, sorted so that the next one is at the end. Timers with the same time fire in the order of creation. */
  readonly events: Event[] = [];
  readonly #prng: Prng;

  constructor(prng: Prng) {
    this.#prng = prng;
  }

  setTimer(work: () => void, ms: number): Timer {
    const { events } = this;
    const event: Event = { atMs: this.nowMs + Math.max(0, Math.ceil(ms)), work };
    events.splice(this.#countLater(event), 0, event);
    const clear = (): void => {
      const at = events.indexOf(event, this.#countLater(event));
      if (at !== -1) events.splice(at, 1);
    };
    const timer: Timer = { unref: () => timer, [Symbol.dispose]: clear };
    return timer;
  }

  #countLater({ atMs }: Event): number {
    let low = 0;
    let high = this.events.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.events[middle]!.atMs > atMs) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  random(): number {
    return this.#prng.next() / 2 ** 32;
  }
}

const running = new AsyncLocalStorage<VirtualClock>();

/** Runs `work` on a virtual clock. Timers that are pending at its end never fire. */
export async function onVirtualClock<T>(prng: Prng, withinMs: number, work: () => Promise<T>): Promise<T> {
  using _ = simulate(() => running.getStore());
  const clock = new VirtualClock(prng);
  const endMs = clock.nowMs + withinMs;
  return await running.run(clock, async () => {
    let isOver = false;
    const result = work();
    const end = () => (isOver = true);
    result.then(end, end);
    for (await settle(); !isOver; await settle()) {
      const next = clock.events.pop();
      if (next === undefined || next.atMs > endMs)
        throw new Error(`the work has not ended within ${withinMs} ms`);
      clock.nowMs = next.atMs;
      next.work();
    }
    return result;
  });
}
