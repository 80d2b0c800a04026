/** Limits from the settings: how often each caller may call, and how many requests may run at once. */
import type { Operation } from '#api/operation.ts';
import { CallRates } from '#core/platform/access/call-rates.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Slot } from '../serving/caller.ts';
import { callerOf, type Identity } from './identity.ts';
import { AdmissionQueue, type Leave } from '#core/platform/requests/admission-queue.ts';
import { clearTimer, monotonicMs, setTimer } from '#core/platform/runtime.ts';

export type LimitSettings = Pick<
  Settings,
  'rateLimitPerS' | 'requestsMax' | 'requestsWaitingMax' | 'requestsWaitMs' | 'openTransactionsMax' | 'zone'
>;

export interface HeldSlot extends Slot {
  readonly leave: Leave;
  /** Call this when the body has arrived. */
  readonly arrived: () => void;
}

/**
 * A request up to this size releases its slot in the main queue while it waits in `#remoteQueue`. A larger request
 * keeps that slot, so that the memory of waiting requests stays limited.
 */
const small = { bytes: 512 * 1024, rows: 100 };

/** After this time, a request whose body is still incomplete moves to `#slowQueue`. */
const slowBodyMs = 500;

export class Limits {
  readonly #queue: AdmissionQueue;
  /** The queue for requests that need nodes in other zones. Null if the gateway has no zone. */
  readonly #remoteQueue: AdmissionQueue | null;
  readonly #transactionQueue: AdmissionQueue;
  /** For requests whose body arrives slowly. */
  readonly #slowQueue: AdmissionQueue;
  readonly #rates: CallRates | null;

  constructor({ rateLimitPerS: perS, ...settings }: LimitSettings) {
    const { requestsMax, requestsWaitingMax: waitingMax, requestsWaitMs: waitMs } = settings;
    const limits = { runningMax: requestsMax, waitingMax, waitMs };
    this.#queue = new AdmissionQueue(limits);
    this.#slowQueue = new AdmissionQueue(limits);
    this.#remoteQueue = settings.zone === undefined ? null : new AdmissionQueue(limits);
    // One caller gets at most half of the slots of a queue. So the transaction queue has two extra slots per open
    // transaction: a caller then gets a slot even if all open transactions wait for locks.
    const runningMax = requestsMax + 2 * settings.openTransactionsMax;
    this.#transactionQueue = new AdmissionQueue({ runningMax, waitingMax, waitMs });
    this.#rates = perS === undefined ? null : new CallRates(perS);
  }

  get running(): number {
    return this.#queue.running + this.#slowQueue.running + (this.#remoteQueue?.running ?? 0);
  }

  get waiting(): number {
    return this.#queue.waiting + (this.#remoteQueue?.waiting ?? 0);
  }

  /**
   * Tracks the slot of a request in the admission queues. `first` releases the slot that the request got from
   * `queueOf`; it is undefined for a stream. A request that is slow to send its body moves to `#slowQueue`, so that it
   * does not delay complete requests. If that queue is full, `refuse` is called, and must stop reading the body.
   */
  hold(first: Leave | undefined, identity: Identity, refuse?: (error: PgquorumError) => void): HeldSlot {
    const caller = callerOf(identity);
    let leave = first;
    let isAside = false;
    const onSlow = (): void => {
      const place = this.#slowQueue.enterNow(caller);
      if (place === null)
        return refuse!(new PgquorumError('overloaded', 'too many bodies are arriving slowly'));
      leave?.();
      leave = place;
    };
    const timer = refuse && setTimer(onSlow, slowBodyMs);
    return {
      leave: () => {
        clearTimer(timer);
        leave?.();
      },
      arrived: () => {
        clearTimer(timer);
        if (first === undefined) leave?.();
      },
      moveAside: async ({ bytes, rows }, gone) => {
        if (this.#remoteQueue === null || first === undefined || isAside) return;
        const before = leave!;
        if (bytes <= small.bytes && rows <= small.rows) before();
        leave = await this.#remoteQueue.enter(gone, caller);
        isAside = true;
        before();
      },
    };
  }

  /**
   * Calls within an open transaction have their own queue. Requests that wait for the transaction's locks may fill the
   * main queue, and the transaction must still be able to finish.
   */
  queueOf(operation: Operation | undefined): AdmissionQueue {
    return operation?.inTransaction === undefined ? this.#queue : this.#transactionQueue;
  }

  /** Counts one call against the caller's rate limit. Throws `rate_limited` if the limit is exceeded. */
  count({ principal }: Identity): void {
    const waitMs = this.#rates?.take(principal, monotonicMs()) ?? 0;
    if (waitMs > 0)
      throw new PgquorumError(
        'rate_limited',
        `${principal} has sent too many requests: try again in ${waitMs} ms`,
        {
          extra: { retryAfterMs: waitMs },
        },
      );
  }
}

/** The value of Retry-After in milliseconds. Null if the answer has none. */
export function retryAfterMsOf({ entry, extra }: PgquorumError): number | null {
  const { retryAfterMs } = extra;
  if (typeof retryAfterMs === 'number') return retryAfterMs;
  return entry.retry && entry.http === 503 ? 1000 : null;
}
