/**
 * Lets long work share the event loop. Work that has run for a while waits for its next time slice, and only one time
 * slice runs between two rounds of I/O. So short requests are served meanwhile, however many long ones there are.
 */
import { setImmediate as nextRound } from 'node:timers/promises';
import { monotonicMs } from '../runtime.ts';

let last: Promise<void> = Promise.resolve();

export class TimeSlice {
  readonly #sliceMs: number;
  #beganMs = monotonicMs();

  constructor(sliceMs = 15) {
    this.#sliceMs = sliceMs;
  }

  get isOver(): boolean {
    return monotonicMs() - this.#beganMs > this.#sliceMs;
  }

  async next(): Promise<void> {
    await (last = last.then(() => nextRound()));
    this.#beganMs = monotonicMs();
  }
}

/** Like `Array.map`, but yields to the event loop between time slices. Each call of `map` must be quick. */
export async function mapInSlices<T, R>(items: readonly T[], map: (item: T, at: number) => R): Promise<R[]> {
  const slice = new TimeSlice();
  const results: R[] = [];
  for (const item of items) {
    if (slice.isOver) await slice.next();
    results.push(map(item, results.length));
  }
  return results;
}
