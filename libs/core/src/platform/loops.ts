/** Loops that repeat their work until a signal aborts, and waiting until a condition holds. */
import { monotonicMs, pause, sleep, wallClockMs } from './runtime.ts';
import { toCommonMoment } from './common-moment.ts';

/** How often a loop runs, and how it is stopped. */
export interface Schedule {
  /** The time from the start of a round to the start of the next one, if rounds are short (common-moment.ts). */
  readonly everyMs: number;
  readonly signal: AbortSignal;
  /** Called when a round has succeeded, or when another process does the work. */
  readonly healthy?: (() => void) | undefined;
}

/** Like `pause`, for work that is repeated all the time: it ends at a moment when other such work begins, too. */
export const pauseTogether = (ms: number, signal: AbortSignal | undefined): Promise<void> =>
  pause(toCommonMoment(ms, wallClockMs()), signal);

/**
 * Runs rounds until the signal aborts. A round may return the pause before the next one, in ms. If a round fails, the
 * loop rejects, because its connections may have failed. Its caller logs the error, waits, and starts the loop again
 * (apps/replicator/src/supervisor.ts).
 */
export async function every(
  { everyMs, signal, healthy }: Schedule,
  round: () => Promise<number | void>,
): Promise<void> {
  while (!signal.aborted) {
    const nextMs = (await round()) ?? everyMs;
    healthy?.();
    await pauseTogether(nextMs, signal);
  }
}

export interface Patience {
  readonly everyMs: number;
  /** Without it, there is no time limit. */
  readonly withinMs?: number;
  readonly signal?: AbortSignal | undefined;
}

/**
 * Checks the condition again and again until it holds, and returns true. Returns false after `withinMs`. Rejects if the
 * signal aborts.
 */
export async function until(
  condition: () => boolean | Promise<boolean>,
  { everyMs, withinMs = Infinity, signal }: Patience,
): Promise<boolean> {
  const deadline = monotonicMs() + withinMs;
  while (!(await condition())) {
    if (monotonicMs() > deadline) return false;
    await sleep(everyMs, signal);
  }
  return true;
}
