/** The identity of a caller, and how long it is valid. */
import type { Rights } from '#core/platform/access/rights.ts';
import type { Claimant } from '#core/platform/requests/shares.ts';
import { timeoutSignal, wallClockMs } from '#core/platform/runtime.ts';

export interface Identity {
  /** `key:…`, `jwt:<subject>` or `anonymous`. It is shown in logs, and limits are counted for it. */
  readonly principal: string;
  /**
   * The rights include the tenant as which the caller acts. That tenant comes from the key or token, or else from the
   * request.
   */
  readonly rights: Rights;
  /** When the caller's token expires. Undefined for an API key. */
  readonly expiresAtMs?: number;
}

export const callerOf = ({ principal, rights }: Identity): Claimant => ({ principal, tenant: rights.tenant });

/**
 * A signal that also aborts when the caller's token expires. Used for streams, which may last longer than the token.
 */
export function whileKnown({ expiresAtMs }: Identity, signal: AbortSignal): AbortSignal {
  if (expiresAtMs === undefined) return signal;
  return AbortSignal.any([signal, timeoutSignal(expiresAtMs - wallClockMs())]);
}

export const isOver = ({ expiresAtMs }: Identity): boolean =>
  expiresAtMs !== undefined && wallClockMs() >= expiresAtMs;
