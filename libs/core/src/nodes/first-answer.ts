/** Sends a read to a second node if the first node is late, and returns the first answer. Only for reads. */
import { clearTimer, setTimer, type Timer } from '../platform/runtime.ts';
import type { Deadline } from '../postgres/deadline.ts';

/**
 * One attempt of a read. When the signal of the deadline aborts, the attempt must end soon, and also end its statements
 * on the servers.
 */
export type Attempt<T> = (deadline: Deadline) => Promise<T>;

export interface TwoAttempts<T> {
  readonly deadline: Deadline;
  readonly first: Attempt<T>;
  readonly lateAfterMs: number;
  /**
   * Called when the first attempt is late. Returns null if there is no other node at the moment. The function is then
   * called again after another `lateAfterMs`.
   */
  readonly second: () => Attempt<T> | null;
}

export interface FirstAnswer<T> {
  readonly answer: T;
  readonly from: 'first' | 'second';
  readonly askedTwice: boolean;
}

/** The outcome of a read that was also sent to a second node. `won`: the second node answered first. */
export interface SecondRead {
  /** Name of the first node, which was late. */
  readonly late: string;
  readonly outcome: 'won' | 'lost';
}
export type OnSecondRead = (read: SecondRead) => void;

/**
 * How long the slower attempt may take to end normally. Cutting it off closes its connection, and new connections are
 * expensive under load.
 */
const graceMs = 500;

/** Cuts off the slower attempt if it does not end soon. If both attempts fail, throws the error of the first. */
export async function firstAnswer<T>(attempts: TwoAttempts<T>): Promise<FirstAnswer<T>> {
  const { deadline, lateAfterMs, second } = attempts;
  const over = new AbortController();
  // With `AbortSignal.any`, the whole request would stay in memory until the next full garbage collection.
  const passOn = (): void => over.abort(deadline.signal!.reason);
  if (deadline.signal?.aborted === true) passOn();
  deadline.signal?.addEventListener('abort', passOn);
  const bounded = { ...deadline, signal: over.signal };
  let askedTwice = false;
  let timer: Timer | undefined;
  const ofFirst = attempts.first(bounded).then((answer) => ({ answer, from: 'first' as const }));
  const ofSecond = new Promise<{ answer: T; from: 'second' }>((resolve, reject) => {
    const askWhenLate = (): void => {
      timer = setTimer(() => {
        const attempt = second();
        if (attempt === null) return askWhenLate();
        askedTwice = true;
        attempt(bounded).then((answer) => resolve({ answer, from: 'second' }), reject);
      }, lateAfterMs);
    };
    askWhenLate();
    ofFirst.catch((cause: unknown) => {
      clearTimer(timer);
      if (!askedTwice) reject(cause as Error);
    });
  });
  try {
    return { ...(await Promise.any([ofFirst, ofSecond])), askedTwice };
  } catch (cause) {
    throw (cause as AggregateError).errors[0];
  } finally {
    clearTimer(timer);
    // A gRPC call aborts its signal also when it has succeeded. That must not cut off the slower attempt.
    deadline.signal?.removeEventListener('abort', passOn);
    if (askedTwice) {
      const cutting = setTimer(() => over.abort(), graceMs);
      void Promise.allSettled([ofFirst, ofSecond]).then(() => clearTimer(cutting));
    }
  }
}
