/** The caller and the options of a call, in the same form for HTTP and gRPC. */
import { waitMs } from '#api/schemas.ts';
import { anonymous, type Rights } from '#core/platform/access/rights.ts';
import { deadlineIn, type Deadline } from '#core/postgres/deadline.ts';

/** A request's slot in the admission queue, which limits how many requests the gateway runs at once. */
export interface Slot {
  /**
   * Call this before a request does work that needs nodes in other zones. It moves the request to a separate queue.
   * Otherwise, when the gateway's zone is cut off, these requests would take all slots and block the requests that need
   * only local nodes. Throws `overloaded`.
   */
  readonly moveAside: (
    size: { readonly bytes: number; readonly rows: number },
    gone?: AbortSignal,
  ) => Promise<void>;
}

export interface Caller {
  /** `key:…` for an API key, `jwt:…` for a JWT, or `anonymous` if none is needed. */
  readonly principal: string;
  /** The tenant as which the caller acts. */
  readonly tenant: string | null;
  /** Aborts when the caller has disconnected. */
  readonly signal?: AbortSignal;
  /** The request's slot in the admission queue. Streams have none. */
  readonly slot?: Slot | undefined;
}

/**
 * A deadline that also aborts when the caller disconnects, and limits the work to the caller's share of connections.
 */
export const deadlineOf = ({ principal, tenant, signal }: Caller, timeoutMs: number): Deadline => ({
  ...deadlineIn(timeoutMs, signal),
  ...(principal === anonymous && tenant === null ? {} : { caller: { principal, tenant } }),
});

/** The gateway passes this to the method that serves an operation, as its second argument. */
export interface Call extends Caller {
  readonly rights: Rights;
  /** Derived from the deadline of a gRPC call. */
  readonly timeoutMs?: number | undefined;
  /** For a write over HTTP, the bytes of the body. */
  readonly body?: Uint8Array | undefined;
}

/** How long a call may wait. The default ends before the call's deadline, so that the answer still arrives. */
export const waitMsOf = (requestedMs: number | undefined, { timeoutMs = Infinity }: Call): number =>
  requestedMs ?? Math.min(waitMs.default, Math.floor(0.9 * timeoutMs));

export interface WriteCall {
  readonly caller: Caller;
  /** The options consistency, copies, zones, timeoutMs, coordinator and onTimeout. */
  readonly options: Readonly<Record<string, unknown>>;
  readonly idempotencyKey: string | null;
  /** Whether the request may have been sent before with this idempotency key. Undefined if the caller has not said. */
  readonly isRetry?: boolean | undefined;
  /** `<resource>;<epoch>` of a lease that the caller holds. */
  readonly lease?: string | undefined;
  /** The bytes of the body. A request that repeats an idempotency key must have the same bytes. */
  readonly body: string | Uint8Array;
}

export interface PatchCall extends WriteCall {
  /** The value of If-Match, not yet parsed: the version that the row must have for the patch to apply. */
  readonly ifMatch: string | null;
}

export interface ReadCall {
  readonly caller: Caller;
  readonly options: Readonly<Record<string, unknown>>;
}
