/** Methods for leases. Calls return their outcome as a value: granted, held, released, lost. */
/// <reference lib="esnext.disposable" preserve="true" />
import { LeasesCalls, routes } from './calls.ts';
import { localError, PgquorumError } from './error.ts';
import { pages, waiting } from './admin.ts';
import { pause, randomKey, requestTo, type CallOptions, type Request } from './transport.ts';
import type { LeaseInfo, LeaseQuery, LeaseState } from './types.ts';

export interface AcquireOptions extends Omit<CallOptions, 'deadlineMs'> {
  /** The holder's name, shown to people and used in transfers. Default: a random name for this client. */
  readonly holder?: string;
  /** The lease ends if no renewal arrives for this long. Default: 10 seconds. */
  readonly ttlMs?: number;
}

export type Held = { readonly kind: 'held'; readonly by: LeaseInfo };
/** Another holder has the lease. Disposing does nothing, so that `await using` accepts every outcome. */
export type NotGranted = Held & AsyncDisposable;
/** `by` is null if the resource is free. */
export type Lost = { readonly kind: 'lost'; readonly by: LeaseInfo | null };
export type Released = { readonly kind: 'released' };

/** One request waits at most this long, because many proxies close a connection that is silent for a minute. */
const requestWaitsMs = 50_000;
/** The time that the cluster gets to decide a request, in addition to the time spent in the queue. */
const decidedWithinMs = 30_000;
const renewalsPerTtl = 3;

const waitsUntil = (untilMs: number): number =>
  Math.ceil(Math.max(0, Math.min(requestWaitsMs, untilMs - performance.now())));

function holderIn(fields: object): LeaseInfo | null {
  const { resource, holder, epoch, since, ttlMs, waiting } = fields as LeaseInfo;
  return typeof holder === 'string' ? { resource, holder, epoch, since, ttlMs, waiting } : null;
}

/** Returns the holder that the error names. Rethrows an error that has another code. */
function holderAfter(cause: unknown, code: 'lease_held' | 'lease_lost'): LeaseInfo | null {
  if (!(cause instanceof PgquorumError) || cause.code !== code) throw cause;
  return holderIn(cause.body);
}

export class Leases extends LeasesCalls {
  #holder: string | undefined;

  /**
   * Waits in the queue until the lease is granted or `waitMs` has passed. Aborting `signal` ends the wait, but does not
   * release a lease that was already granted.
   */
  acquire(resource: string, options?: AcquireOptions & { readonly waitMs?: undefined }): Promise<Lease>;
  acquire(
    resource: string,
    options: AcquireOptions & { readonly waitMs?: number },
  ): Promise<Lease | NotGranted>;
  async acquire(
    resource: string,
    acquireOptions: AcquireOptions & { readonly waitMs?: number } = {},
  ): Promise<Lease | NotGranted> {
    this.#holder ??= `client-${randomKey().slice(0, 8)}`;
    const { holder = this.#holder, ttlMs, waitMs: allMs = Infinity, ...options } = acquireOptions;
    const untilMs = performance.now() + allMs;
    const headers = { 'idempotency-key': randomKey() };
    for (;;) {
      const waitMs = waitsUntil(untilMs);
      const body = { holder, ttlMs, waitMs };
      const request = requestTo(routes.acquireLease, { resource }, { headers, body });
      try {
        const lease = await this.#ask(request, { ...options, deadlineMs: waitMs + decidedWithinMs });
        if (lease !== null) return lease;
      } catch (cause) {
        const by = holderAfter(cause, 'lease_held')!;
        if (waitMs < requestWaitsMs)
          return { kind: 'held', by, [Symbol.asyncDispose]: () => Promise.resolve() };
      }
    }
  }

  /** Does not wait. */
  tryAcquire(resource: string, options?: AcquireOptions): Promise<Lease | NotGranted> {
    return this.acquire(resource, { ...options, waitMs: 0 });
  }

  /**
   * Waits until the present holder no longer has the lease, without taking it. Returns the holder at the end of the
   * wait, or null if the resource is free.
   */
  async wait(
    resource: string,
    { waitMs = Infinity, ...options }: Omit<CallOptions, 'deadlineMs'> & { readonly waitMs?: number } = {},
  ): Promise<LeaseInfo | null> {
    const untilMs = performance.now() + waitMs;
    const first = await this.get(resource, options);
    let now = first;
    while (now !== null && now.epoch === first?.epoch && performance.now() < untilMs) {
      const timeoutMs = waitsUntil(untilMs);
      const request = requestTo(routes.getLease, { resource }, { query: { wait: now.epoch, timeoutMs } });
      now = holderIn(await this.transport.json<LeaseState>(request, waiting(timeoutMs, options)));
    }
    return now;
  }

  /** Returns null if the resource is free. */
  async get(resource: string, options?: CallOptions): Promise<LeaseInfo | null> {
    return holderIn(await this.transport.json<LeaseState>(requestTo(routes.getLease, { resource }), options));
  }

  all({ prefix }: Pick<LeaseQuery, 'prefix'> = {}, options?: CallOptions): AsyncGenerator<LeaseInfo, void> {
    return pages((cursor) => this.list({ prefix, cursor, limit: 1000 }, options));
  }

  /** Keeps a lease for another TTL. A `Lease` does this by itself. */
  renew(resource: string, epoch: string, options?: CallOptions): Promise<Held | Lost> {
    return this.#change(requestTo(routes.renewLease, { resource }, { body: { epoch } }), options);
  }

  /**
   * Ends a lease, whoever holds it. If the first answer does not arrive, the retry returns `lost`, although the release
   * has succeeded.
   */
  async release(resource: string, epoch: string, options?: CallOptions): Promise<Released | Lost> {
    const request = requestTo(routes.releaseLease, { resource }, { query: { epoch } });
    const outcome = await this.#change(request, options);
    return outcome.kind === 'lost' ? outcome : { kind: 'released' };
  }

  /** Transfers a lease to a holder that is waiting for it. Throws `lease_holder_unknown` if `to` is not waiting. */
  transfer(resource: string, epoch: string, to: string, options?: CallOptions): Promise<Held | Lost> {
    return this.#change(requestTo(routes.transferLease, { resource }, { body: { epoch, to } }), options);
  }

  /** Returns null if the lease was granted but expired before the answer arrived. */
  async #ask(request: Request, options: CallOptions): Promise<Lease | null> {
    let sentMs = performance.now();
    const info = await this.transport.json<LeaseInfo>(request, options);
    // The client counts the TTL from when it sent the request. After a long wait, renew to get a fresh start time.
    if (performance.now() - sentMs > info.ttlMs / renewalsPerTtl) {
      sentMs = performance.now();
      if ((await this.renew(info.resource, info.epoch, options)).kind === 'lost') return null;
    }
    return new Lease(this, info, sentMs);
  }

  async #change(request: Request, options?: CallOptions): Promise<Held | Lost> {
    try {
      return { kind: 'held', by: await this.transport.json<LeaseInfo>(request, options) };
    } catch (cause) {
      return { kind: 'lost', by: holderAfter(cause, 'lease_lost') };
    }
  }
}

/** A lease that was granted. It renews itself until it is released or lost. */
export class Lease implements AsyncDisposable {
  readonly kind = 'granted';
  readonly resource: string;
  readonly holder: string;
  /** Higher than the epoch of every earlier holder. */
  readonly epoch: string;
  readonly since: string;
  readonly ttlMs: number;
  readonly #leases: Leases;
  readonly #over = new AbortController();
  /**
   * When the last request that succeeded was sent. The gateway began to count the TTL later, so the lease expires in
   * this client before it does in the cluster.
   */
  #confirmedMs: number;
  #lastFailure: unknown;
  #isGivenUp = false;

  constructor(leases: Leases, info: LeaseInfo, sentMs: number) {
    this.resource = info.resource;
    this.holder = info.holder;
    this.epoch = info.epoch;
    this.since = info.since;
    this.ttlMs = info.ttlMs;
    this.#leases = leases;
    this.#confirmedMs = sentMs;
    void this.#watch();
    void this.#renewAlways();
  }

  /** Aborts when the lease is lost or released. Its reason is the error `lease_lost`, which says why. */
  get signal(): AbortSignal {
    return this.#over.signal;
  }

  /**
   * A local check that does not ask the cluster. To make a write safe, pass this lease in the write's option `lease`.
   */
  get isHeld(): boolean {
    if (this.#leftMs <= 0) this.#end(`no renewal has succeeded for ${this.ttlMs} ms`, this.#lastFailure);
    return !this.signal.aborted;
  }

  async release(options?: CallOptions): Promise<Released | Lost> {
    this.#end('it was released');
    const outcome = await this.#leases.release(this.resource, this.epoch, options);
    this.#isGivenUp = true;
    return outcome;
  }

  /** If this throws `lease_holder_unknown`, the lease is still held. */
  async transfer(to: string, options?: CallOptions): Promise<Held | Lost> {
    const outcome = await this.#leases.transfer(this.resource, this.epoch, to, options);
    this.#isGivenUp = true;
    this.#end('it was handed over');
    return outcome;
  }

  /**
   * Releases the lease. Does not throw if no gateway confirms the release, because the lease ends after its TTL anyway.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isGivenUp) return;
    const deadlineMs = Math.min(this.ttlMs, decidedWithinMs);
    await this.release({ deadlineMs }).catch((cause: unknown) => {
      if (!(cause instanceof PgquorumError)) throw cause;
    });
  }

  get #leftMs(): number {
    return this.#confirmedMs + this.ttlMs - performance.now();
  }

  /** Ends the lease locally when its TTL expires, even if a renewal is still waiting for its answer. */
  async #watch(): Promise<void> {
    while (this.isHeld) await pause(Math.max(1, Math.ceil(this.#leftMs)), this.signal);
  }

  async #renewAlways(): Promise<void> {
    const { resource, epoch, ttlMs, signal } = this;
    const everyMs = ttlMs / renewalsPerTtl;
    for (;;) {
      // After a failed renewal, `dueMs` is negative. The next attempt then follows after a short minimum pause.
      const dueMs = this.#confirmedMs + everyMs - performance.now();
      await pause(Math.max(dueMs, Math.min(1000, ttlMs / 20)), signal);
      if (!this.isHeld) return;
      const sentMs = performance.now();
      try {
        const options = { signal, retries: 0, deadlineMs: Math.ceil(Math.min(everyMs, decidedWithinMs)) };
        const { kind, by } = await this.#leases.renew(resource, epoch, options);
        if (kind === 'lost') return this.#end(by === null ? 'nobody holds it' : `${by.holder} holds it`);
        this.#confirmedMs = sentMs;
      } catch (cause) {
        this.#lastFailure = cause;
      }
    }
  }

  #end(why: string, cause?: unknown): void {
    this.#over.abort(localError('lease_lost', `the lease of ${this.resource} is over: ${why}`, cause));
  }
}
