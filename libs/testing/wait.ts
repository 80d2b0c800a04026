import { AsyncLocalStorage } from 'node:async_hooks';
import { setTimeout as delay } from 'node:timers/promises';
import { inspect } from 'node:util';
import { backoffMs } from '#core/platform/backoff.ts';
import { delaysAreArmed } from '#core/platform/faults/delays.ts';
import { waitMs } from './variables.ts';

/** Polling slows down over time, because frequent checks take processor time from the work that the test waits for. */
const pollBackoff = { firstMs: 10, maxMs: 100, growth: 1.2 };
const shownCharacters = 2000;

export interface WaitOptions {
  /** The time limit. Set it only if the test checks how long something takes. Default: `waitMs`. */
  readonly withinMs?: number;
  /** A constant time between checks. By default, checks are frequent at first and then less so. */
  readonly everyMs?: number;
}

/** For work that can take half a minute when all is well, such as a job or the recovery from several faults. */
export const longWait = { withinMs: Math.max(waitMs, 180_000) } as const;

/** Each check records its outcome here, so that a failing wait can print it. */
interface Check {
  source?: string;
  seen?: unknown;
  result?: unknown;
  failure?: unknown;
}

const running = new AsyncLocalStorage<Check>();

/** Tells the running check what a statement or a request has returned, because `false` alone explains nothing. */
export function noteSeen(source: string, seen: unknown): void {
  Object.assign(running.getStore() ?? {}, { source, seen });
}

/**
 * Calls `ask` until the result is not false, null or undefined. If that takes too long, fails with a description of the
 * condition, and with what the last check has seen.
 */
export async function eventually<T>(
  what: string,
  ask: () => Promise<T> | T,
  { withinMs = waitMs, everyMs }: WaitOptions = {},
): Promise<Exclude<T, false | null | undefined>> {
  const factor = delaysAreArmed() ? 5 : 1;
  const deadline = performance.now() + withinMs * factor;
  for (let pauses = 0; ; pauses++) {
    const check: Check = {};
    try {
      const result = await unlessItHangs(running.run(check, ask), Math.max(withinMs, waitMs) * factor);
      if (result !== false && result !== null && result !== undefined)
        return result as Exclude<T, false | null | undefined>;
      check.result = result;
    } catch (failure) {
      check.failure = failure;
    }
    if (check.failure instanceof Hanging || performance.now() > deadline) {
      const last = describe(check).slice(0, shownCharacters);
      throw new Error(`not within ${withinMs} ms: ${what}. The last check ${last}`, { cause: check.failure });
    }
    await delay(everyMs ?? backoffMs(pollBackoff, pauses));
  }
}

class Hanging extends Error {}

async function unlessItHangs<T>(answer: Promise<T> | T, ms: number): Promise<T> {
  const { promise, reject } = Promise.withResolvers<never>();
  using _ = setTimeout(() => reject(new Hanging()), ms);
  return await Promise.race([answer, promise]);
}

function describe({ source, seen, result, failure }: Check): string {
  if (failure instanceof Hanging) return 'did not return';
  if (failure !== undefined)
    return `failed: ${failure instanceof Error ? failure.message : inspect(failure)}`;
  return source === undefined
    ? `returned ${inspect(result)}`
    : `saw ${inspect(seen, { depth: 5 })} from ${source}`;
}
