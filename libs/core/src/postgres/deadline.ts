/** The time by which a request must be done. Its times are those of the monotonic clock. */
import { PgquorumError } from '../platform/errors/error.ts';
import type { Requester } from '../platform/requests/shares.ts';
import { clearTimer, monotonicMs, setTimer } from '../platform/runtime.ts';

export interface Deadline {
  readonly atMs: number;
  readonly timeoutMs: number;
  /** Aborted when the caller is gone: the call was cancelled, or the connection closed. */
  readonly signal?: AbortSignal;
  /** The caller for whom the work is done. The work is limited to this caller's share of the connections. */
  readonly caller?: Requester | undefined;
}

export const timeOver = (deadline: Deadline): PgquorumError =>
  new PgquorumError('timeout', `the request took longer than ${deadline.timeoutMs} ms`);

export const deadlineIn = (timeoutMs: number, signal?: AbortSignal): Deadline => ({
  atMs: monotonicMs() + timeoutMs,
  timeoutMs,
  ...(signal ? { signal } : {}),
});

export const remainingMs = (deadline: Deadline): number => Math.max(0, deadline.atMs - monotonicMs());

/** Whether the time is over, or the caller is gone. */
export const isOver = (deadline: Deadline): boolean =>
  remainingMs(deadline) <= 0 || deadline.signal?.aborted === true;

/** Waits for the work until the deadline. The work itself continues after that. */
export async function within<T>(deadline: Deadline, work: Promise<T>): Promise<T> {
  let end = (): void => undefined;
  const over = new Promise<never>((_, reject) => {
    end = () => reject(timeOver(deadline));
  });
  const timer = setTimer(end, remainingMs(deadline));
  deadline.signal?.addEventListener('abort', end, { once: true });
  if (deadline.signal?.aborted === true) end();
  try {
    return await Promise.race([work, over]);
  } finally {
    clearTimer(timer);
    deadline.signal?.removeEventListener('abort', end);
  }
}
