import type { DataChange, WriteChange } from '../../../model/changes/change.ts';
import { int2Array, int8Array } from '../../../postgres/binary-array.ts';
import { CollectionStatements } from '../target/collection-statements.pg.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { knownWritesSql } from '../transaction/statements.ts';

/** If a check found few known writes, only one in this many batches is checked. */
const checkEvery = 32;

/**
 * Finds writes of the log that this node already has. A gateway delivered them for an acknowledgement at QUORUM or ALL,
 * durably and through the same apply transaction. For these there is nothing to merge, lock or remember, so one query
 * is enough.
 *
 * Only a version that is still exactly this write counts. A write that was overwritten since takes the normal path,
 * which also checks remembered requests. So does a write with CRDT fields, whose operations change a row without
 * changing its dot.
 *
 * The query costs a round trip, so a lane that finds few such writes checks rarely.
 */
export class KnownWrites {
  private unlooked = checkEvery;

  /** Returns the changes that must still be applied. */
  async without(session: ApplySession, changes: readonly DataChange[]): Promise<readonly DataChange[]> {
    const asked = changes.filter(mayBeKnown);
    if (asked.length * 2 < changes.length || asked.length === 0) return changes;
    this.unlooked += 1;
    if (this.unlooked < checkEvery) return changes;
    const found = new Set<DataChange>();
    for (const [collection, ofOne] of Map.groupBy(asked, (change) => change.collection)) {
      const table = session.catalog.known(collection);
      if (table === undefined) continue; // the normal path reads its definition
      const statements = new CollectionStatements(session, table);
      const writes = ofOne as WriteChange[];
      const { rows } = await session.run<{ place: number }>(
        statements.named('standing'),
        knownWritesSql(table),
        [
          ...statements.keyArrays(writes.map(({ key }) => key)),
          int2Array(writes.map(({ version }) => version.dot.origin)),
          int8Array(writes.map(({ version }) => version.dot.counter)),
        ],
      );
      for (const { place } of rows) found.add(ofOne[place - 1]!);
    }
    if (found.size * 2 < asked.length) this.unlooked = 0;
    else this.unlooked = checkEvery;
    return found.size === 0 ? changes : changes.filter((change) => !found.has(change));
  }
}

const mayBeKnown = (change: DataChange): boolean =>
  change.kind === 'write' &&
  change.version.request !== null &&
  change.version.crdt === null &&
  change.seen === null &&
  change.losers.length === 0;
