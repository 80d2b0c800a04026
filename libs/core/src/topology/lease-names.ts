/** Validates the lease arguments of users, and formats leases for them. Pure. */
import { PgquorumError } from '../platform/errors/error.ts';
import { invalid } from '../platform/requests/fields.ts';
import { ownPrefix, type Lease } from './lease-state.ts';

/** A resource must not contain `;`, because that separates the resource from the epoch in the HTTP header `Lease`. */
export const resourcePattern = /^[A-Za-z0-9][A-Za-z0-9_.:/@=-]{0,199}$/;
export const holderPattern = /^[^\p{Cc}\p{Cs}]{1,200}$/u;
export const ttlMsRange = { min: 1000, max: 86_400_000, usual: 10_000 } as const;

export function checkResource(resource: string, { mayBeOwn = false } = {}): void {
  if (typeof resource !== 'string' || !resourcePattern.test(resource))
    throw invalid(
      'resource: must have 1 to 200 letters, digits and _ . : / @ = -, and begin with a letter or digit',
    );
  if (!mayBeOwn && resource.startsWith(ownPrefix))
    throw invalid(`resource: names that begin with ${ownPrefix} are reserved for pgquorum itself`);
}

export function checkHolder(holder: string, field = 'holder'): void {
  if (typeof holder !== 'string' || !holderPattern.test(holder))
    throw invalid(`${field}: must have 1 to 200 characters, and no control characters`);
}

export function checkTtl(ttlMs: number): void {
  const { min, max } = ttlMsRange;
  if (!Number.isInteger(ttlMs) || ttlMs < min || ttlMs > max)
    throw invalid(`ttlMs: must be a whole number from ${min} to ${max}`);
}

export const epochPattern = /^[1-9]\d{0,14}$/;

/** In the API, epochs are strings, like all 64-bit numbers. */
export function parseEpoch(epoch: unknown, field = 'epoch'): number {
  if ((typeof epoch !== 'string' && typeof epoch !== 'number') || !epochPattern.test(String(epoch)))
    throw invalid(`${field}: must be the epoch with which the lease was granted`);
  return Number(epoch);
}

/** A lease as users see it. */
export interface LeaseInfo {
  readonly resource: string;
  readonly holder: string;
  readonly epoch: string;
  readonly since: string;
  readonly ttlMs: number;
  /** The holders that wait for the lease. The first one gets it next. */
  readonly waiting: readonly string[];
}

export const leaseInfo = ({ resource, holder, epoch, since, ttlMs, waiting }: Lease): LeaseInfo => ({
  resource,
  holder,
  epoch: String(epoch),
  since,
  ttlMs,
  waiting: waiting.map((bid) => bid.holder),
});

/** A write carries a fence to prove that its sender holds a lease. */
export interface Fence {
  readonly resource: string;
  readonly epoch: number;
}

/** Parses `<resource>;<epoch>`. */
export function parseFence(text: string): Fence {
  const [resource = '', epoch, ...more] = text.split(';').map((part) => part.trim());
  if (!resourcePattern.test(resource) || epoch === undefined || more.length > 0)
    throw invalid('Lease: must be <resource>;<epoch>');
  checkResource(resource);
  return { resource, epoch: parseEpoch(epoch, 'Lease') };
}

export const fenceText = ({ resource, epoch }: Pick<LeaseInfo, 'resource' | 'epoch'>): string =>
  `${resource};${epoch}`;

/**
 * The error text for a caller that does not hold the lease. It names the real holder. `by` is null or undefined if the
 * resource is free.
 */
export function notHeldText(
  lease: NamedLease,
  by: { readonly holder: string; readonly epoch: string | number } | null | undefined,
): string {
  const now = by == null ? 'nobody holds it' : `${by.holder} holds it with epoch ${by.epoch}`;
  return notHeld(lease) + now;
}

type NamedLease = { readonly resource: string; readonly epoch: string | number };

const notHeld = ({ resource, epoch }: NamedLease): string =>
  `the lease of ${resource} is not held with epoch ${epoch}: `;

export const isNotHeldText = (text: string, lease: NamedLease): boolean => text.startsWith(notHeld(lease));

export const twoNodes = (): PgquorumError =>
  new PgquorumError(
    'lease_unsupported',
    'the cluster has two nodes and no witness, so every lease would stand still when one of them fails: add a ' +
      'witness (pgquorum nodes add --witness) or a third node',
  );
