/**
 * Finds rows that an apply transaction changes in addition to those it writes: rows changed by the action of a foreign
 * key, and rows written by a user's trigger. Replication creates versions only for rows that it writes itself, so these
 * rows would have none. Pure.
 *
 * This happens only if the role may not switch off triggers, or if a trigger is ENABLE ALWAYS. Then the triggers of
 * collections report, for this transaction only, which rows each statement touched (tables/trigger.ts):
 * - A user's trigger that writes to a collection is schema drift. The same trigger wrote the same rows on the origin,
 *   and those are replicated anyway.
 * - The action of a foreign key also ran on the origin. Its results arrive as changes of the referring rows, and the
 *   change that would trigger the action waits for them. Without that wait, a change of a row's key would delete all
 *   rows that refer to the old key.
 * - Rows that still refer to the changed row after that wait were written on nodes that did not know of the change. For
 *   these rows the action runs here, as a write of this node.
 */
import { keyText, type KeyTexts } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';

/** One statement of a transaction, and the rows that it touched. */
export interface WatchedStatement {
  readonly collection: string;
  /** `together` removes and writes the rows of all collections. */
  readonly kind: 'remove' | 'write' | 'together';
  /** Whether foreign keys that reference the collection have actions, such as `on delete cascade`. */
  readonly acting: boolean;
  /** The rows that the statement touched, as the triggers have reported them: one `ReportLine` per line, in JSON. */
  readonly report: string;
}

/** The keys that the apply transaction writes itself, as texts. */
export interface WrittenKeys {
  readonly removed: ReadonlySet<string>;
  readonly upserted: ReadonlySet<string>;
}

type ReportLine = readonly [collection: string, depth: number, keys: readonly KeyTexts[]];

/**
 * Returns the rows that foreign keys changed, by collection. Throws `schema_drift` if a trigger changed rows. `watched`
 * must list all deletes before all upserts.
 */
export function causedRows(
  watched: readonly WatchedStatement[],
  written: ReadonlyMap<string, WrittenKeys>,
): ReadonlyMap<string, readonly KeyTexts[]> {
  const caused = new Map<string, Map<string, KeyTexts>>();
  for (const { collection: writing, kind, acting, report } of watched) {
    const own = new Set<string>();
    for (const line of report.split('\n').slice(1)) {
      const [collection, depth, keys] = JSON.parse(line) as ReportLine;
      // The action of a foreign key runs at the trigger depth of the statement. A statement in a user's trigger runs
      // one level deeper.
      if (depth > 1 && keys.length > 0)
        throw new PgquorumError(
          'schema_drift',
          `a trigger on the table of ${writing} writes rows of collection ${collection} while changes are ` +
            'replicated; these rows are replicated separately, so the trigger must do nothing when ' +
            "current_setting('pgquorum.apply', true) is 'on'",
        );
      if (!acting) continue;
      const here = written.get(collection);
      for (const key of keys) {
        const text = keyText(key);
        const isInTransaction = here?.removed.has(text) || here?.upserted.has(text);
        // The transaction deletes this row too, or writes it later.
        if (kind === 'remove' && isInTransaction) continue;
        const isOwn =
          kind === 'together' ? isInTransaction : collection === writing && here?.upserted.has(text);
        if (isOwn && !own.has(`${collection} ${text}`)) {
          own.add(`${collection} ${text}`);
          continue;
        }
        let collectionRows = caused.get(collection);
        if (collectionRows === undefined) caused.set(collection, (collectionRows = new Map()));
        collectionRows.set(text, key);
      }
    }
  }
  return new Map([...caused].map(([collection, keys]) => [collection, [...keys.values()]]));
}
