/** Limits from the settings: how often each caller may call, and how many requests may run at once. */
import { CallRates } from '#core/data/access/call-rates.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Identity } from './identity.ts';
import { WaitingRoom } from '#core/platform/requests/waiting-room.ts';

export type LimitSettings = Pick<
  Settings,
  'rateLimitPerS' | 'rateLimitBurst' | 'requestsMax' | 'requestsWaitingMax' | 'requestsWaitMs'
>;

export class Limits {
  readonly room: WaitingRoom;
  readonly #rates: CallRates | null;

  constructor({ rateLimitPerS: perS, rateLimitBurst, ...settings }: LimitSettings) {
    this.room = new WaitingRoom({
      runningMax: settings.requestsMax,
      waitingMax: settings.requestsWaitingMax,
      waitMs: settings.requestsWaitMs,
    });
    this.#rates = perS === undefined ? null : new CallRates({ perS, burst: rateLimitBurst ?? perS });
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
