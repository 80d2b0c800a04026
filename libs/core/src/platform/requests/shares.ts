/**
 * Divides a limit, such as the number of running requests, between callers. One unit of the limit is a place. Every
 * limit that callers share uses this rule: a caller may take only a share of the places that other callers have not
 * taken. A caller gets the last free place only if it holds no place yet. So it takes many callers to use up a limit,
 * and a caller without a place is served as long as a place is free. Pure.
 *
 * A tenant is one caller, however many API keys and JWTs it has. An API key that names the tenant in each request
 * could invent any number of tenants. So all tenants of one API key together are limited too, to a larger share.
 */

export interface Requester {
  /** `key:…`, `jwt:…`, or `anonymous`. Anonymous callers cannot be told apart, so no share limits them. */
  readonly principal: string;
  readonly tenant: string | null;
}

/**
 * The fraction of a limit that one caller may take, for limits that determine throughput. The default share, one half,
 * would slow down a gateway that has only one caller.
 */
export const largeShare = 3 / 4;

export class Shares {
  readonly #share: number;
  readonly #byTenant = new Map<string, number>();
  readonly #byPrincipal = new Map<string, number>();
  #taken = 0;

  constructor(share = 1 / 2) {
    this.#share = share;
  }

  get taken(): number {
    return this.#taken;
  }

  /** Whether the caller may take another one of `max` places. `caller` is undefined for the process's own work. */
  admits(caller: Requester | undefined, max: number): boolean {
    const free = max - this.#taken;
    if (free <= 0 || caller === undefined || this.#share >= 1) return free > 0;
    const fits = (held: number, share: number) => held === 0 || (free > 1 && held < share * (held + free));
    const ofPrincipal = this.#byPrincipal.get(caller.principal) ?? 0;
    return fits(this.#heldBy(caller), this.#share) && fits(ofPrincipal, (1 + this.#share) / 2);
  }

  /** Returns the waiter whose caller has the fewest places and may take another. Among equals, the first wins. */
  next<T>(waiting: Iterable<T>, callerOf: (one: T) => Requester | undefined, max: number): T | undefined {
    if (this.#taken >= max) return undefined;
    let next = undefined as T | undefined;
    let fewest = Infinity;
    for (const request of waiting) {
      const caller = callerOf(request);
      const held = this.#heldBy(caller);
      if (held < fewest && this.admits(caller, max)) {
        next = request;
        fewest = held;
      }
      if (fewest === 0) break;
    }
    return next;
  }

  /** Returns a function that releases the place. Further calls of it have no effect. */
  take(caller: Requester | undefined): () => void {
    this.#count(caller, 1);
    let isHeld = true;
    return () => {
      if (isHeld) this.#count(caller, -1);
      isHeld = false;
    };
  }

  #heldBy(caller: Requester | undefined): number {
    if (caller === undefined) return 0;
    const { principal, tenant } = caller;
    return (tenant === null ? this.#byPrincipal.get(principal) : this.#byTenant.get(tenant)) ?? 0;
  }

  #count(caller: Requester | undefined, change: 1 | -1): void {
    this.#taken += change;
    if (caller === undefined) return;
    if (caller.tenant !== null) add(this.#byTenant, caller.tenant, change);
    if (caller.principal !== 'anonymous') add(this.#byPrincipal, caller.principal, change);
  }
}

function add(counts: Map<string, number>, name: string, change: number): void {
  const count = (counts.get(name) ?? 0) + change;
  if (count === 0) counts.delete(name);
  else counts.set(name, count);
}

/**
 * The name under which a caller owns its idempotency keys and transactions. No principal begins with `tenant:`, so
 * owners cannot collide.
 */
export const ownerOf = (principal: string, tenant: string | null): string =>
  tenant === null ? principal : `tenant:${tenant}/${principal}`;

/** The reverse of `ownerOf`. */
export const requesterOf = (owner: string, tenant: string | null): Requester => ({
  principal: owner.replace(/^tenant:[^/]*\//, ''),
  tenant,
});
