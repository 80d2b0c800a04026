import { setTimeout as delay } from 'node:timers/promises';
import { backoffMs } from '#core/platform/backoff.ts';
import { delaysAreArmed } from '#core/platform/faults/delays.ts';

/**
 * The default time limit of `eventually`. It is long, because a slow machine must not make a test fail. Only a
 * condition that never becomes true should reach it. It is five times longer if injected faults delay each statement.
 * scripts/plant.mjs shortens it, because that script expects the tests to fail.
 */
const withinMsDefault = Number(process.env['PGQUORUM_TEST_WAIT_MS'] ?? 300_000);
const patience = (): number => (delaysAreArmed() ? 5 : 1);

/** Polling slows down over time, because frequent checks take processor time from the work that the test waits for. */
const pollBackoff = { firstMs: 10, maxMs: 100, growth: 1.2 };

export interface WaitOptions {
  /** The time limit. Set it only if the test checks how long something takes. */
  readonly withinMs?: number;
  /** A constant time between checks. By default, checks are frequent at first and then less so. */
  readonly everyMs?: number;
}

/**
 * Calls `ask` until the result is not false, null or undefined. If that takes too long, fails with a description of the
 * condition, and with the last error if there was one.
 */
export async function eventually<T>(
  what: string,
  ask: () => Promise<T> | T,
  { withinMs = withinMsDefault, everyMs }: WaitOptions = {},
): Promise<Exclude<T, false | null | undefined>> {
  const deadline = Date.now() + withinMs * patience();
  for (let pauses = 0; ; pauses++) {
    let failure: unknown;
    try {
      const answer = await ask();
      if (answer !== false && answer !== null && answer !== undefined)
        return answer as Exclude<T, false | null | undefined>;
    } catch (cause) {
      failure = cause;
    }
    if (Date.now() > deadline) throw new Error(`not within ${withinMs} ms: ${what}`, { cause: failure });
    await delay(everyMs ?? backoffMs(pollBackoff, pauses));
  }
}
