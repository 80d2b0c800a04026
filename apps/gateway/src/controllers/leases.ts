/** Serves the operations on leases. The gateway holds a lease for its client, as long as the client renews it. */
import { createHash } from 'node:crypto';
import { Controller, Inject, Module, type OnModuleDestroy } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import {
  checkResource,
  leaseInfo,
  notHeldText,
  ownPrefix,
  parseEpoch,
  resourcePattern,
  ttlMsRange,
} from '#core/topology/index.ts';
import { RenewedLeases, type Lost } from '#core/leases/index.ts';
import type { Rights } from '#core/platform/access/rights.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { limitDefault } from '#core/platform/requests/list-query.ts';
import { until } from '#core/platform/loops.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { waitMsOf, type Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { OpenStreams } from '#host/gateway/serving/open-streams.ts';
import { checkIdempotencyKey } from '#core/quorum/index.ts';
import { WritersController } from './writers.ts';

const pollEveryMs = 200;

@Controller()
export class LeasesController implements OnModuleDestroy {
  readonly #waiting = new OpenStreams({ of: 'leases', max: 2000 });
  /** Renewals have their own limit, so that waiting callers cannot keep a holder from renewing. */
  readonly #renewals = new OpenStreams({ of: 'renewals', max: 10_000 });

  constructor(
    @Inject(RenewedLeases) private readonly leases: RenewedLeases,
    @Inject(GatewayMetrics) private readonly metrics: GatewayMetrics,
  ) {}

  @Serves(api.listLeases)
  async list(
    { prefix = '', limit = limitDefault, cursor }: Input<'listLeases'>,
    { rights }: Call,
  ): Promise<Result<'listLeases'>> {
    if (cursor !== undefined && !resourcePattern.test(cursor))
      throw invalid('cursor: must be a cursor from an earlier answer of this list');
    checkMaySee(prefix, rights);
    const found = await this.leases.reader.listShown({ prefix, after: cursor ?? '', limit: limit + 1 });
    const items = found.slice(0, limit).map(leaseInfo);
    return found.length > limit ? { items, nextCursor: items.at(-1)!.resource } : { items };
  }

  /**
   * Returns the current lease. If `wait` names an epoch, first waits until the lease with that epoch has ended, or
   * until the timeout.
   */
  @Serves(api.getLease)
  async get(
    { resource, wait: epoch, timeoutMs }: Input<'getLease'>,
    caller: Call,
  ): Promise<Result<'getLease'>> {
    checkResource(resource, { mayBeOwn: true });
    checkMaySee(resource, caller.rights);
    const withinMs = waitMsOf(timeoutMs, caller);
    const free = { resource, holder: null, epoch: null, since: null, ttlMs: null, waiting: [] };
    let view: Result<'getLease'> = free;
    const isOver = async (): Promise<boolean> => {
      const lease = await this.leases.reader.get(resource);
      view = lease === null ? free : leaseInfo(lease);
      return epoch === undefined || view.epoch !== epoch;
    };
    await this.#waiting.during(caller, (signal) => until(isOver, { everyMs: pollEveryMs, withinMs, signal }));
    return view;
  }

  /** Throws `lease_held` if another holder keeps the lease. A caller that disconnects stops waiting for the lease. */
  @Serves(api.acquireLease)
  acquire(input: Input<'acquireLease'>, caller: Call): Promise<Result<'acquireLease'>> {
    return this.#counted('acquire', async () => {
      const { resource, holder, ttlMs = ttlMsRange.usual, idempotencyKey = null } = input;
      const waitMs = Math.min(input.waitMs ?? 0, caller.timeoutMs ?? Infinity);
      checkIdempotencyKey(idempotencyKey);
      const request =
        idempotencyKey === null
          ? undefined
          : createHash('sha256').update(`${caller.principal}\0${idempotencyKey}`).digest('base64url');
      const outcome = await this.#waiting.during(caller, (signal) =>
        this.leases.acquire(resource, { holder, ttlMs, waitMs, request, signal, caller }),
      );
      if (outcome.kind === 'granted') return outcome.lease;
      throw new PgquorumError('lease_held', `${outcome.by.holder} holds the lease of ${resource}`, {
        extra: { ...outcome.by },
      });
    });
  }

  /** Throws `lease_lost` if the lease is no longer held with this epoch. `release` and `transfer` do the same. */
  @Serves(api.renewLease)
  renew({ resource, epoch: rawEpoch }: Input<'renewLease'>, caller: Call): Promise<Result<'renewLease'>> {
    return this.#counted('renew', async () => {
      const epoch = String(rawEpoch);
      const outcome = await this.#renewals.during(caller, () => this.leases.renew(resource, epoch, caller));
      if (outcome.kind === 'lost') throw lostError(resource, epoch, outcome);
      return outcome.lease;
    });
  }

  @Serves(api.releaseLease)
  release({ resource, epoch: rawEpoch }: Input<'releaseLease'>): Promise<Result<'releaseLease'>> {
    return this.#counted('release', async () => {
      const epoch = String(parseEpoch(rawEpoch));
      const outcome = await this.leases.release(resource, epoch);
      if (outcome.kind === 'lost') throw lostError(resource, epoch, outcome);
    });
  }

  /** Returns the lease of the new holder. */
  @Serves(api.transferLease)
  transfer({ resource, epoch, to }: Input<'transferLease'>): Promise<Result<'transferLease'>> {
    return this.#counted('transfer', async () => {
      const outcome = await this.leases.transfer(resource, String(epoch), to);
      if (outcome.kind === 'lost') throw lostError(resource, String(epoch), outcome);
      return outcome.by;
    });
  }

  onModuleDestroy(): void {
    this.#waiting.end();
  }

  async #counted<T>(call: string, work: () => Promise<T>): Promise<T> {
    try {
      const result = await work();
      this.metrics.countLeaseCall(call, 'ok');
      return result;
    } catch (cause) {
      this.metrics.countLeaseCall(call, isPgquorumError(cause) ? cause.code : 'internal');
      throw cause;
    }
  }
}

/** pgquorum's own leases need further rights, because they reveal the names of nodes and collections. */
function checkMaySee(name: string, rights: Rights): void {
  if (!name.startsWith(ownPrefix)) return;
  if (rights.has('topology:read') && rights.hasAny(['cluster:read', 'cluster:admin'])) return;
  throw new PgquorumError('permission_denied', "pgquorum's own leases need cluster:read and topology:read");
}

const lostError = (resource: string, epoch: string, { by }: Lost): PgquorumError =>
  new PgquorumError('lease_lost', notHeldText({ resource, epoch }, by), { extra: { ...by } });

@Module({ controllers: [LeasesController, WritersController] })
export class LeasesModule {}
