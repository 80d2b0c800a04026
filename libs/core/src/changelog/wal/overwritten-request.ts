/**
 * Decides which gateway request is sent with a whole state that was read again for a write. Pure; the simulation uses
 * it too.
 *
 * The write may have been overwritten since, and its request with it. Then the state does not show that a write of
 * another node with the same request is the same write. On nodes that received only the state, that write would stay an
 * open conflict. The request of the write in hand is enough: requests of other writes are sent with those writes, at
 * their own positions in the log.
 */
import type { RememberedRequest } from '../../model/versioning/merge.ts';
import type { Version } from '../../model/versioning/version.ts';
import { sameDot } from '../../model/clocks/dot.ts';

export function overwrittenRequest(
  written: Version,
  { winner, losers }: { readonly winner: Version; readonly losers: readonly Version[] },
): RememberedRequest[] {
  const { request, dot, hlc, clock } = written;
  if (request === null || [winner, ...losers].some((one) => sameDot(one.dot, dot))) return [];
  return [{ request, dot, hlc, ...(winner.crdt === null ? {} : { clock }) }];
}
