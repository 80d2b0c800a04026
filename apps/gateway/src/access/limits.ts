/** Limits from the settings: how often each caller may call, and how many requests may run at once. */
import type { Operation } from '#api/operation.ts';
import { CallRates } from '#core/data/access/call-rates.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Identity } from './identity.ts';
import { WaitingRoom } from '#core/platform/requests/waiting-room.ts';

export type LimitSettings = Pick<
  Settings,
  | 'rateLimitPerS'
  | 'rateLimitBurst'
  | 'requestsMax'
  | 'requestsWaitingMax'
  | 'requestsWaitMs'
  | 'openTransactionsMax'
>;

export class Limits {
  readonly room: WaitingRoom;
  readonly #transactionRoom: WaitingRoom;
  readonly #rates: CallRates | null;

  constructor({ rateLimitPerS: perS, rateLimitBurst, ...settings }: LimitSettings) {
    const { requestsMax, requestsWaitingMax: waitingMax, requestsWaitMs: waitMs } = settings;
    this.room = new WaitingRoom({ runningMax: requestsMax, waitingMax, waitMs });
    // One caller gets half of the slots. That is enough even if each open transaction waits for a lock.
    const runningMax = requestsMax + 2 * settings.openTransactionsMax;
    this.#transactionRoom = new WaitingRoom({ runningMax, waitingMax, waitMs });
    this.#rates = perS === undefined ? null : new CallRates({ perS, burst: rateLimitBurst ?? perS });
  }

  /** Open transactions have slots of their own. All other slots may be taken by requests that wait for their locks. */
  roomOf(operation: Operation | undefined): WaitingRoom {
    return operation?.inTransaction === undefined ? this.room : this.#transactionRoom;
  }

  /** Throws `rate_limited`. */
  count({ principal }: Identity): void {
    const waitMs = this.#rates?.take(principal, performance.now()) ?? 0;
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
