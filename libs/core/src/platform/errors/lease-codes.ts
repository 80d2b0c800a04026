/** Error codes for leases and leased collections. A part of the registry in codes.ts. */
import { entry, type CodeEntry } from './code-entry.ts';

export const leaseCodes = {
  lease_held: entry(
    409,
    'ABORTED',
    false,
    'Somebody else holds the lease',
    'The answer names the holder. Send waitMs to wait in line for the lease.',
  ),
  lease_lost: entry(
    410,
    'FAILED_PRECONDITION',
    false,
    'The lease is no longer held with this epoch',
    'It was not renewed in time, was released or handed over, or the process that held it has stopped. Stop the ' +
      'work that needs the lease. Acquire the lease again to get a new epoch.',
  ),
  fenced: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The write names a lease that is not held with this epoch',
    'Stop the work that needs the lease. The detail says whether anything was written: a lease can end while a ' +
      'write is on its way to the replicas.',
  ),
  lease_holder_unknown: entry(
    404,
    'NOT_FOUND',
    false,
    'This holder does not wait for the lease',
    'A lease can be handed only to a holder that waits for it, because somebody must keep it alive. Let the new ' +
      'holder acquire the lease with waitMs, and then transfer it.',
  ),
  lease_ttl_too_short: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The TTL is too short for the distance to the nodes',
    'A holder must reach a majority of the nodes several times within each TTL. The detail names the measured ' +
      'round trip, and the shortest TTL that fits it.',
  ),
  lease_unsupported: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'Leases cannot work in this cluster',
    'The detail says why. Leases need direct connections to the servers, and not exactly two voters.',
  ),
  writer_elsewhere: entry(
    503,
    'UNAVAILABLE',
    true,
    'The shard of a leased collection has no writer that can take the write',
    'Its writer has failed or is changing, and nothing was written. Another node takes over if a majority of the ' +
      'nodes and of the replicas is up, with their replicators. Repeat the request.',
  ),
} as const satisfies Record<string, CodeEntry>;
