/** The last step of a write beyond ONE that needs a lease: its caller's, or that of its shard's writer (fencing.ts). */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { shardLease } from '../../collections/writers.ts';
import type { Acknowledgement, CommittedWrite, LevelContext } from './acknowledgement.ts';
import type { Fencing } from './fencing.ts';

export interface Confirming extends LevelContext {
  readonly fencing: Fencing;
  /** Reads the collection again. */
  readonly newer: () => Promise<CollectionRow>;
  /** Whether this node has the write on disk. */
  readonly isOn: (node: string, write: CommittedWrite) => Promise<boolean>;
}

/** Adds a refusal to the acknowledgements of writes whose lease is over. */
export async function confirmLeases(
  confirming: Confirming,
  writes: readonly CommittedWrite[],
  acknowledged: Map<string, Acknowledgement>,
): Promise<Map<string, Acknowledgement>> {
  const { collection, fence, onTimeout, fencing, newer } = confirming;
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
    const repeated = done.filter(({ fresh }, at) => !fresh && refusals[at] !== null);
    await Promise.all(
      repeated.map((write) => askWriter({ ...confirming, collection: now }, write, acknowledged)),
    );
    if (now.writers === undefined || repeated.length > 0) refusals = await refusalsIn(now);
  }
  for (const [at, { id }] of done.entries())
    if (refusals[at] !== null) acknowledged.set(id, { ...acknowledged.get(id)!, refusal: refusals[at]! });
  return acknowledged;
}

/** A repeated write counts only if the writer has it, but the quorum may have been reached without the writer. */
async function askWriter(
  { collection, isOn }: Confirming,
  write: CommittedWrite,
  acknowledged: Map<string, Acknowledgement>,
): Promise<void> {
  const writer = collection.writers?.byShard[write.shard]?.node;
  const before = acknowledged.get(write.id)!;
  if (writer !== undefined && !before.acks.includes(writer) && (await isOn(writer, write)))
    acknowledged.set(write.id, { ...before, acks: [...before.acks, writer] });
}
