/**
 * Holds leases for clients that have no lease session of their own, as long as the clients renew the leases. Gateways
 * use this file. Pure.
 *
 * A client may renew at any gateway. A gateway that does not hold the lease yet adopts it, and the previous gateway
 * forgets it. The TTL of a gateway's session is never longer than the TTL of a lease in it, so a lease also ends in
 * time if the gateway is frozen. There is one session for each of a few TTLs, so that a client with a short TTL does
 * not make all other leases end when the gateway pauses briefly.
 */
import { hasCode, PgquorumError } from '../platform/errors/error.ts';
import { Shares, type Requester } from '../platform/requests/shares.ts';
import { Links } from './links.ts';
import { checkResource, checkTtl, leaseInfo, parseEpoch, type LeaseInfo } from '../topology/index.ts';
import type { LeaseNetwork } from './port.ts';
import { LeaseReader } from './reader.ts';
import { LeaseStore, lost, type Held, type Lost, type Released, type WriterLease } from './store.ts';

const sessionTtlsMs = [16_000, 8000, 4000, 2000, 1000];

export interface RenewedAcquire {
  readonly holder: string;
  readonly ttlMs: number;
  readonly waitMs: number;
  /** All repeats of one request have the same value. Other clients must not be able to guess it. */
  readonly request?: string | undefined;
  readonly signal?: AbortSignal | undefined;
  readonly caller?: Requester | undefined;
}

export type Renewed = { readonly kind: 'granted'; readonly lease: LeaseInfo };

interface Kept {
  readonly lease: WriterLease;
  cancel?: () => void;
}

export class RenewedLeases {
  /** Reads leases without opening a lease session. */
  readonly reader: LeaseReader;
  /** For the leases of the gateway's own work. It opens no connection until it is used. */
  readonly own: LeaseStore;
  readonly #network: LeaseNetwork;
  readonly #stores = new Map<number, LeaseStore>();
  /** By resource. */
  readonly #kept = new Map<string, Kept>();
  readonly #shares = new Shares();
  readonly #heldMax: number;

  /** The default of `heldMax` is below `bidsMax` (session.ts), so that callers can still wait for a lease. */
  constructor(network: LeaseNetwork, heldMax = 18_000) {
    this.#network = network;
    this.#heldMax = heldMax;
    this.reader = new LeaseReader(new Links(network), network.timers);
    this.own = new LeaseStore(network, { holder: 'gateway', isOwn: true });
  }

  /** The number of leases that this process keeps alive. */
  get held(): number {
    return this.#kept.size;
  }

  async acquire(
    resource: string,
    { ttlMs, request, caller, ...options }: RenewedAcquire,
  ): Promise<Renewed | Held> {
    checkResource(resource);
    checkTtl(ttlMs);
    if (!this.#shares.admits(caller, this.#heldMax))
      throw new PgquorumError(
        'overloaded',
        `the caller has its share of the gateway's ${this.#heldMax} leases`,
      );
    const acquire = async (waitMs: number): Promise<Renewed | Held> => {
      const onBehalf = { ttlMs, request };
      const outcome = await this.#storeFor(ttlMs).acquire(resource, { ...options, waitMs, onBehalf });
      if (outcome.kind === 'held') return outcome;
      const { holder, epoch, since } = outcome.lease;
      this.#keep(outcome.lease, ttlMs, caller);
      return { kind: 'granted', lease: { resource, holder, epoch, since, ttlMs, waiting: [] } };
    };
    if (request === undefined) return acquire(options.waitMs);
    // If the lease is free, no earlier try of this request holds it. So try to acquire it at once, without first
    // reading a majority to find such a try.
    const first = await this.#storeFor(ttlMs)
      .seemsFree(resource)
      .then((isFree) => (isFree ? acquire(0) : null))
      .catch((cause: unknown) => {
        // Unavailable nodes are no error yet if the caller is willing to wait: the steps below try again.
        if (options.waitMs === 0 || !hasCode(cause, 'replicas_unavailable')) throw cause;
        return null;
      });
    if (first?.kind === 'granted') return first;
    const before = await this.reader.get(resource);
    if (before !== null && before.request === request && before.holder === options.holder) {
      const repeated = await this.renew(resource, String(before.epoch), caller);
      if (repeated.kind === 'granted') return repeated;
    }
    return acquire(options.waitMs);
  }

  /**
   * A lease that is adopted from another gateway counts towards the caller's share, but is never refused because of
   * that share.
   */
  async renew(resource: string, epoch: string, caller?: Requester): Promise<Renewed | Lost> {
    checkResource(resource);
    const wanted = parseEpoch(epoch);
    const now = await this.reader.get(resource);
    if (now?.epoch !== wanted) return lost(now);
    const own = this.#kept.get(resource)?.lease;
    if (own?.isHeld === true && own.keeps(now)) this.#keep(own, now.ttlMs, caller);
    else {
      const adopted = await this.#storeFor(now.ttlMs).adopt(resource, epoch);
      if (adopted.kind === 'lost') return adopted;
      this.#keep(adopted.lease, now.ttlMs, caller);
    }
    return { kind: 'granted', lease: leaseInfo(now) };
  }

  release(resource: string, epoch: string): Promise<Released | Lost> {
    return this.#anyStore().release(resource, epoch);
  }

  transfer(resource: string, epoch: string, to: string): Promise<Held | Lost> {
    return this.#anyStore().transfer(resource, epoch, to);
  }

  /** Ends the leases that this process holds. */
  async close(): Promise<void> {
    await Promise.all([this.reader, this.own, ...this.#stores.values()].map((part) => part.close()));
  }

  /** Starts the TTL of the lease anew. The lease is released unless `#keep` is called again within the TTL. */
  #keep(lease: WriterLease, ttlMs: number, caller: Requester | undefined): void {
    const { resource, signal } = lease;
    if (signal.aborted) return;
    const before = this.#kept.get(resource);
    const kept = before?.lease === lease ? before : { lease };
    kept.cancel?.();
    kept.cancel = this.#network.timers.after(ttlMs, () => void lease.release());
    if (kept === before) return;
    this.#kept.set(resource, kept);
    const leave = this.#shares.take(caller);
    signal.addEventListener('abort', () => {
      leave();
      kept.cancel?.();
      if (this.#kept.get(resource) === kept) this.#kept.delete(resource);
    });
  }

  #storeFor(leaseTtlMs: number): LeaseStore {
    const ttlMs = sessionTtlsMs.find((ms) => ms <= leaseTtlMs)!;
    const store = this.#stores.get(ttlMs) ?? new LeaseStore(this.#network, { holder: 'gateway', ttlMs });
    this.#stores.set(ttlMs, store);
    return store;
  }

  #anyStore(): LeaseStore {
    return this.#storeFor(this.#stores.size === 0 ? Infinity : Math.max(...this.#stores.keys()));
  }
}
