/** The identity of a caller, and how long it is valid. */
import type { Rights } from '#core/platform/access/rights.ts';
import type { Requester } from '#core/platform/requests/shares.ts';
import { timeoutSignal, machineClockMs } from '#core/platform/runtime.ts';

export interface Identity {
  /** `key:…`, `jwt:<subject>` or `anonymous`. It is shown in logs, and rate limits are counted per principal. */
  readonly principal: string;
  /**
   * The rights include the tenant as which the caller acts. That tenant comes from the API key or JWT, or else from the
   * header `Pgquorum-Tenant`.
   */
  readonly rights: Rights;
  /** When the caller's JWT expires. Undefined for an API key. */
  readonly expiresAtMs?: number;
  /** Aborts when the caller's API key is removed, or gets other rights. */
  readonly revoked?: AbortSignal;
}

export const callerOf = ({ principal, rights }: Identity): Requester => ({
  principal,
  tenant: rights.tenant,
});

/** Returns a signal that aborts with `signal`, and also when the caller's JWT expires. */
export function untilExpired({ expiresAtMs }: Identity, signal: AbortSignal): AbortSignal {
  if (expiresAtMs === undefined) return signal;
  return AbortSignal.any([signal, timeoutSignal(expiresAtMs - machineClockMs())]);
}

/** For streams, which may last longer than a JWT or an API key. */
export const whileKnown = (identity: Identity, signal: AbortSignal): AbortSignal =>
  identity.revoked === undefined
    ? untilExpired(identity, signal)
    : AbortSignal.any([signal, identity.revoked]);

export const isOver = ({ expiresAtMs, revoked }: Identity): boolean =>
  revoked?.aborted === true || (expiresAtMs !== undefined && machineClockMs() >= expiresAtMs);
