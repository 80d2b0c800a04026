import { AsyncLocalStorage } from 'node:async_hooks';
import { setTimeout as delay } from 'node:timers/promises';
import { inspect } from 'node:util';
import { backoffMs } from '#core/platform/backoff.ts';
import { delaysAreArmed } from '#core/platform/faults/delays.ts';
import { waitMs } from './variables.ts';

/** Polling slows down over time, because frequent checks take processor time from the work that the test waits for. */
const pollBackoff = { firstMs: 10, maxMs: 100, growth: 1.2 };
const shownCharacters = 2000;
/** Enough for one statement on each of six nodes. */
const shownAnswers = 6;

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
  readonly answers: { readonly source: string; readonly seen: unknown }[];
  result?: unknown;
  failure?: unknown;
}

const running = new AsyncLocalStorage<Check>();

/** Tells the running check what a statement or a request has returned, because `false` alone explains nothing. */
export function noteSeen(source: string, seen: unknown): void {
  const answers = running.getStore()?.answers ?? [];
  answers.push({ source, seen });
  if (answers.length > shownAnswers) answers.shift();
}

/** Like `noteSeen`, for an HTTP response. Only JSON is read, because a stream may never end. */
export async function noteResponse(response: Response): Promise<Response> {
  const isJson = response.headers.get('content-type')?.startsWith('application/json') === true;
  if (isJson && running.getStore() !== undefined) noteSeen(response.url, await response.clone().text());
  return response;
}

/**
 * Calls `ask` until the result is not false, null or undefined. Zero is a result, so compare a count. If that takes too
 * long, fails with a description of the condition, and with what the last check has seen.
 */
export async function eventually<T>(
  what: string,
  ask: () => Promise<T> | T,
  { withinMs = waitMs, everyMs }: WaitOptions = {},
): Promise<Exclude<T, false | null | undefined>> {
  const factor = delaysAreArmed() ? 5 : 1;
  const deadline = performance.now() + withinMs * factor;
  for (let pauses = 0; ; pauses++) {
    const check: Check = { answers: [] };
    try {
      const result = await unlessItHangs(running.run(check, ask), Math.max(withinMs, waitMs) * factor);
      if (result !== false && result !== null && result !== undefined)
        return result as Exclude<T, false | null | undefined>;
      check.result = result;
    } catch (failure) {
      check.failure = failure;
    }
    if (check.failure instanceof Hanging || performance.now() > deadline) {
      const last = describe(check);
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

function describe({ answers, result, failure }: Check): string {
  if (failure instanceof Hanging) return 'did not return';
  if (failure !== undefined)
    return `failed: ${failure instanceof Error ? failure.message : inspect(failure)}`.slice(
      0,
      shownCharacters,
    );
  if (answers.length === 0) return `returned ${inspect(result)}`;
  const length = shownCharacters / answers.length;
  return answers
    .map(
      ({ source, seen }) =>
        `saw ${inspect(seen, { depth: 5 }).slice(0, length)} from ${source.slice(0, length)}`,
    )
    .join(',\nand ');
}
