/** The last step of a write beyond ONE that needs a lease: its caller's, or that of its shard's writer (fencing.ts). */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { shardLease } from '../../collections/writers.ts';
import type { Acknowledgement } from './acknowledgement.ts';
import type { Fencing } from './fencing.ts';
import type { CommittedWrite, LevelContext } from './quorum-replicator.pg.ts';

export interface Confirming extends LevelContext {
  readonly fencing: Fencing;
  /** Reads the collection again. */
  readonly newer: () => Promise<CollectionRow>;
}

/** Adds a refusal to the acknowledgements of writes whose lease is over. */
export async function confirmLeases(
  { collection, fence, onTimeout, fencing, newer }: Confirming,
  writes: readonly CommittedWrite[],
  acknowledged: Map<string, Acknowledgement>,
): Promise<Map<string, Acknowledgement>> {
  const done = writes.filter(({ id }) => acknowledged.get(id)!.met || onTimeout === 'degrade');
  if (done.length === 0) return acknowledged;
  const refusalsIn = ({ writers }: CollectionRow) =>
    fencing.after(
      fence,
      done.map(({ id, shard, line }) => ({
        acks: acknowledged.get(id)!.acks,
        writer: writers === undefined ? undefined : { resource: shardLease(collection, shard), line },
      })),
    );
  let refusals = await refusalsIn(collection);
  if (collection.writers !== undefined && refusals.some((refusal) => refusal !== null)) {
    // The leases also end when the collection stops being leased.
    const now = await newer();
    if (now.writers === undefined) refusals = await refusalsIn(now);
  }
  for (const [at, { id }] of done.entries())
    if (refusals[at] !== null) acknowledged.set(id, { ...acknowledged.get(id)!, refusal: refusals[at]! });
  return acknowledged;
}
