/** The operations on leases. The gateway holds a lease for its client, as long as the client renews it. */
import { createHash } from 'node:crypto';
import type { OnModuleDestroy } from '@nestjs/common';
import { z } from 'zod';
import {
  checkResource,
  epochPattern,
  leaseInfo,
  notHeldText,
  parseEpoch,
  resourcePattern,
  ttlMsRange,
  type LeaseInfo,
} from '#core/cluster/topology/lease-names.ts';
import type { RenewedLeases } from '#core/cluster/leases/renewals.ts';
import { ownPrefix } from '#core/cluster/topology/lease-state.ts';
import type { Lost } from '#core/cluster/leases/store.ts';
import type { Rights } from '#core/platform/access/rights.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { checkFields, invalid, parseWith } from '#core/platform/requests/fields.ts';
import { limitOf, textOf, type QueryFields } from '#core/platform/requests/list-query.ts';
import { until } from '#core/platform/turns.ts';
import type { GatewayMetrics } from '../metrics.ts';
import type { Caller } from './caller.ts';
import { waitMs, waitMsOf } from './control.ts';
import { OpenStreams } from './open-streams.ts';
import { checkIdempotencyKey } from './write-context.ts';

const holderName = z.string().min(1).max(200);
const epochGiven = z
  .union(
    [z.string().regex(epochPattern), z.int().min(1)],
    'must be the epoch with which the lease was granted',
  )
  .describe('The epoch with which the lease was granted.');

export const acquireRequest = z.strictObject({
  holder: holderName.describe('A name for people. Two callers with the same name do not share a lease.'),
  ttlMs: z
    .int()
    .min(ttlMsRange.min)
    .max(ttlMsRange.max)
    .optional()
    .describe(`The lease ends if it is not renewed for this long. Default: ${ttlMsRange.usual}.`),
  waitMs: z
    .int()
    .min(0)
    .max(waitMs.max)
    .optional()
    .describe('How long to wait in line while somebody else holds the lease. Default: 0.'),
});
export const renewRequest = z.strictObject({ epoch: epochGiven });
export const releaseRequest = renewRequest.partial();
export const leaseTransferRequest = renewRequest.extend({
  to: holderName.describe('A holder that waits for the lease.'),
});

/** The fields of the holder are null while the resource is free. */
export interface ResourceView {
  readonly resource: string;
  readonly holder: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  readonly ttlMs: number | null;
  readonly waiting: readonly string[];
}

export interface AcquireCall {
  readonly caller: Caller;
  readonly idempotencyKey: string | null;
}

const lookEveryMs = 200;

export class LeaseOperations implements OnModuleDestroy {
  readonly #leases: RenewedLeases;
  readonly #metrics: GatewayMetrics;
  readonly #waiting = new OpenStreams({ of: 'leases', max: 2000 });
  /** They have their own limit, so that waiting callers cannot keep a holder from renewing. */
  readonly #renewals = new OpenStreams({ of: 'renewals', max: 10_000 });

  constructor(parts: { leases: RenewedLeases; metrics: GatewayMetrics }) {
    this.#leases = parts.leases;
    this.#metrics = parts.metrics;
  }

  async list(query: QueryFields, rights: Rights): Promise<{ items: LeaseInfo[]; nextCursor?: string }> {
    checkFields(query, '', ['prefix', 'limit', 'cursor']);
    const limit = limitOf(query);
    const prefix = textOf(query, 'prefix') ?? '';
    const cursor = textOf(query, 'cursor');
    if (cursor !== null && !resourcePattern.test(cursor))
      throw invalid('cursor: must be a cursor from an earlier answer of this list');
    checkMaySee(prefix, rights);
    const found = await this.#leases.reader.listShown({ prefix, after: cursor ?? '', limit: limit + 1 });
    const items = found.slice(0, limit).map(leaseInfo);
    return found.length > limit ? { items, nextCursor: items.at(-1)!.resource } : { items };
  }

  /** With `wait`, waits until that epoch is over. If the time is over first, the answer still has this epoch. */
  async get(resource: string, query: QueryFields, caller: Caller, rights: Rights): Promise<ResourceView> {
    checkFields(query, '', ['wait', 'timeoutMs']);
    checkResource(resource, { mayBeOwn: true });
    checkMaySee(resource, rights);
    const withinMs = waitMsOf(query);
    const epoch = query['wait'] === undefined ? null : String(parseEpoch(query['wait'], 'wait'));
    const free = { resource, holder: null, epoch: null, since: null, ttlMs: null, waiting: [] };
    let view: ResourceView = free;
    const isOver = async (): Promise<boolean> => {
      const lease = await this.#leases.reader.get(resource);
      view = lease === null ? free : leaseInfo(lease);
      return epoch === null || view.epoch !== epoch;
    };
    await this.#waiting.during(caller, (signal) => until(isOver, { everyMs: lookEveryMs, withinMs, signal }));
    return view;
  }

  /** Throws `lease_held`. A caller that disconnects leaves the line. */
  acquire(resource: string, body: unknown, { caller, idempotencyKey }: AcquireCall): Promise<LeaseInfo> {
    return this.#counted('acquire', async () => {
      const { holder, ttlMs = ttlMsRange.usual, waitMs = 0 } = parseWith(acquireRequest, body);
      checkIdempotencyKey(idempotencyKey);
      const request =
        idempotencyKey === null
          ? undefined
          : createHash('sha256').update(`${caller.principal}\0${idempotencyKey}`).digest('base64url');
      const outcome = await this.#waiting.during(caller, (signal) =>
        this.#leases.acquire(resource, { holder, ttlMs, waitMs, request, signal }),
      );
      if (outcome.kind === 'granted') return outcome.lease;
      throw new PgquorumError('lease_held', `${outcome.by.holder} holds the lease of ${resource}`, {
        extra: { ...outcome.by },
      });
    });
  }

  /** Throws `lease_lost`, as `release` and `transfer` do. */
  renew(resource: string, body: unknown, caller: Caller): Promise<LeaseInfo> {
    return this.#counted('renew', async () => {
      const epoch = String(parseWith(renewRequest, body).epoch);
      const outcome = await this.#renewals.during(caller, () => this.#leases.renew(resource, epoch));
      if (outcome.kind === 'lost') throw lostError(resource, epoch, outcome);
      return outcome.lease;
    });
  }

  /** The epoch is in the query or in the body, because not every client can send a body with DELETE. */
  release(resource: string, query: QueryFields, body: unknown = {}): Promise<void> {
    return this.#counted('release', async () => {
      const given = [query, body].flatMap((one) => parseWith(releaseRequest, one).epoch ?? []);
      const epoch = String(parseEpoch(given[0]));
      if (given.some((other) => String(other) !== epoch))
        throw invalid('epoch: the query and the body name different epochs');
      const outcome = await this.#leases.release(resource, epoch);
      if (outcome.kind === 'lost') throw lostError(resource, epoch, outcome);
    });
  }

  /** Returns the lease of the new holder. */
  transfer(resource: string, body: unknown): Promise<LeaseInfo> {
    return this.#counted('transfer', async () => {
      const { epoch, to } = parseWith(leaseTransferRequest, body);
      const outcome = await this.#leases.transfer(resource, String(epoch), to);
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
      this.#metrics.countLeaseCall(call, 'ok');
      return result;
    } catch (cause) {
      this.#metrics.countLeaseCall(call, isPgquorumError(cause) ? cause.code : 'internal');
      throw cause;
    }
  }
}

/** The holders of pgquorum's own leases are nodes, and their resources name collections. */
function checkMaySee(name: string, rights: Rights): void {
  if (!name.startsWith(ownPrefix)) return;
  if (rights.has('topology:read') && rights.hasAny(['cluster:read', 'cluster:admin'])) return;
  throw new PgquorumError('permission_denied', "pgquorum's own leases need cluster:read and topology:read");
}

const lostError = (resource: string, epoch: string, { by }: Lost): PgquorumError =>
  new PgquorumError('lease_lost', notHeldText({ resource, epoch }, by), { extra: { ...by } });
