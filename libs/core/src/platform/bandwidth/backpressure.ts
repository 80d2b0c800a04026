/**
 * Makes a reader wait so that it stays below a rate limit. The limit is the bandwidth of an edge (the replication from
 * one node to another), or a number of items per second.
 */
import { monotonicMs, sleep } from '../runtime.ts';
import type { Limiter } from './limiter.ts';

/** The limit may be raised or removed during the wait, so it is checked again after this time. */
const askAgainMs = 250;

/** Waits until the limiter allows the next read. Rejects if the signal aborts. */
export async function applyBackpressure(limiter: Limiter, signal: AbortSignal): Promise<void> {
  for (let waitMs = limiter.waitMs(); waitMs > 0; waitMs = limiter.waitMs())
    await sleep(Math.min(waitMs, askAgainMs), signal);
}

/**
 * Sleeps until the average rate, `done` items since `startedMs` (a value of `monotonicMs`), has fallen to `perSecond`.
 * Rejects if the signal aborts.
 */
export async function keepRate(
  {
    done,
    startedMs,
    perSecond,
  }: { readonly done: number; readonly startedMs: number; readonly perSecond: number },
  signal: AbortSignal,
): Promise<void> {
  const aheadMs = (done / perSecond) * 1000 - (monotonicMs() - startedMs);
  if (aheadMs > 0) await sleep(aheadMs, signal);
}
