/**
 * The three ways to repeat work: `every` runs rounds until a signal aborts, `until` polls, and `retry` repeats work
 * that has failed. A test checks that no other code writes such loops by hand (test/tidy/loops.ts).
 */
import { monotonicMs, pause, sleep, wallClockMs } from './runtime.ts';
import { toCommonMoment } from './common-moment.ts';

/** How often a loop runs, and how it is stopped. */
export interface Schedule {
  /** The time from the start of a round to the start of the next one, if rounds are short (common-moment.ts). */
  readonly everyMs: number;
  readonly signal: AbortSignal;
  /** Reports that the loop is healthy. Called when a round has succeeded, or when another process does the work. */
  readonly healthy?: (() => void) | undefined;
}

/** Like `pause`, for periodic work. The pause ends at a moment when other periodic work begins too. */
export const pauseTogether = (ms: number, signal: AbortSignal | undefined): Promise<void> =>
  pause(toCommonMoment(ms, wallClockMs()), signal);

/**
 * Runs rounds until the signal aborts. A round may return the pause before the next one, in ms. If a round fails, the
 * loop rejects, because the loop's connections may be broken. The caller logs the error, waits, and starts the loop
 * again (apps/replicator/src/supervisor.ts).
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

/** How long to pause between attempts, and when to give up. The first attempt is always made. */
export interface Patience {
  /**
   * The pause between attempts. If this is a function, it gets the number of earlier pauses, as `backoffMs` needs it,
   * and may add jitter with `jittered`.
   */
  readonly everyMs: number | ((pauses: number) => number);
  /** The most attempts, including the first. */
  readonly attempts?: number;
  /** The loop gives up when an attempt fails later than this time after the first attempt began. */
  readonly withinMs?: number;
  /** The deadline of a request. No attempt begins after it, and no pause lasts beyond it. Its signal acts as `stop`. */
  readonly deadline?: { readonly atMs: number; readonly signal?: AbortSignal };
  /**
   * The time that an attempt needs. If no more than this time would be left until `deadline` after a pause, the loop
   * gives up at once.
   */
  readonly reserveMs?: number;
  /** If this signal aborts, the loop gives up with the result or the error of its last attempt. */
  readonly stop?: AbortSignal | undefined;
  /** If this signal aborts, the loop rejects with an AbortError in its pause, unlike with `stop`. */
  readonly signal?: AbortSignal | undefined;
}

type Limits = Partial<Patience>;

/** Call this after a failed attempt. Returns the length of the pause, or null to give up. */
function nextPauseMs(limits: Limits, pauses: number, beganMs: number): number | null {
  const { everyMs = 0, attempts = Infinity, withinMs = Infinity, deadline, reserveMs } = limits;
  if (pauses + 1 >= attempts || monotonicMs() - beganMs > withinMs || isOver(limits)) return null;
  const pauseMs = typeof everyMs === 'number' ? everyMs : everyMs(pauses);
  const leftMs = (deadline?.atMs ?? Infinity) - monotonicMs();
  return reserveMs !== undefined && leftMs <= pauseMs + reserveMs ? null : Math.min(pauseMs, leftMs);
}

const isOver = ({ deadline, stop = deadline?.signal }: Limits): boolean =>
  stop?.aborted === true || monotonicMs() >= (deadline?.atMs ?? Infinity);

/** Pauses for `ms`. Returns false if no further attempt may follow: the deadline has passed, or `stop` has aborted. */
async function pauseWithin(limits: Limits, ms: number): Promise<boolean> {
  const { signal, deadline, stop = deadline?.signal } = limits;
  await (signal === undefined ? pause(ms, stop) : sleep(ms, signal));
  return !isOver(limits);
}

/**
 * Polls until `check` returns something other than false or null, and returns that. If it gives up, it returns the last
 * false or null. If `check` throws, the polling ends.
 */
export async function until<T extends {} | null>(
  check: (pauses: number) => T | Promise<T>,
  patience: Patience,
): Promise<T> {
  const beganMs = monotonicMs();
  for (let pauses = 0; ; pauses++) {
    const found = await check(pauses);
    if ((found as unknown) !== false && found !== null) return found;
    const pauseMs = nextPauseMs(patience, pauses, beganMs);
    if (pauseMs === null || !(await pauseWithin(patience, pauseMs))) return found;
  }
}

/** Without `everyMs`, the next attempt begins at once. */
export interface RetryPolicy extends Limits {
  /** Whether the work is repeated after this error. See postgres/classify.ts. */
  readonly on: (error: unknown) => boolean;
  /** Called before each pause. If it throws, the work is not repeated. */
  readonly onRetry?: ((error: unknown) => unknown) | undefined;
}

/** Repeats the work after the errors that the policy names. If it gives up, it throws the last error. */
export async function retry<T>(work: (failures: number) => Promise<T>, policy: RetryPolicy): Promise<T> {
  const beganMs = monotonicMs();
  for (let failures = 0; ; failures++) {
    try {
      return await work(failures);
    } catch (error) {
      const pauseMs = policy.on(error) ? nextPauseMs(policy, failures, beganMs) : null;
      if (pauseMs === null) throw error;
      await policy.onRetry?.(error);
      if (policy.everyMs !== undefined && !(await pauseWithin(policy, pauseMs))) throw error;
    }
  }
}
