/**
 * Resolves all open conflicts of a key. Writes the result as an ordinary write of this node, and closes the conflict
 * records. The new version has seen all conflicting versions, so it wins on every node.
 *
 * The caller, which serves a user's request or a resolver, decides what the result is. The caller also provides the
 * transaction, which must be READ COMMITTED and without `pgquorum.apply`.
 */
import type pg from 'pg';
import { keyText } from '../../model/changes/change.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { LockedKey, type LockedVersion, type RowTexts } from './locked-key.pg.ts';

/** The desired state of the key. */
export type ResolvedRow =
  /** The current row or tombstone stays. */
  | { readonly kind: 'keep' }
  /** The current row with these columns changed. If the key is deleted: `base` with these columns. */
  | { readonly kind: 'patch'; readonly columns: RowTexts; readonly base?: RowTexts | null }
  | { readonly kind: 'row'; readonly row: RowTexts }
  | { readonly kind: 'deleted' };

export interface ResolveKeyOptions {
  readonly table: CollectionTable;
  /** Canonical texts of the key columns. */
  readonly key: readonly string[];
  readonly row: ResolvedRow;
  readonly decidedBy: string;
  readonly reason: string;
  /** Resolves only if this is still the current version of the key. */
  readonly expectedWinner?: Dot;
  /** Ids of further conflict records to close, even if they are not open. */
  readonly alsoRecords?: readonly string[];
}

export type ResolveKeyOutcome =
  | {
      readonly kind: 'resolved';
      readonly version: LockedVersion;
      /** Ids of the records that were closed. */
      readonly records: readonly string[];
    }
  /** Nothing was changed. */
  | { readonly kind: 'winner-changed'; readonly current: LockedVersion | null };

export async function resolveKey(
  client: pg.ClientBase,
  options: ResolveKeyOptions,
): Promise<ResolveKeyOutcome> {
  const locked = await LockedKey.lock(client, options.table, options.key);
  const { expectedWinner } = options;
  if (expectedWinner !== undefined && !isDot(locked.version, expectedWinner))
    return { kind: 'winner-changed', current: locked.version };
  return resolveLocked(locked, options);
}

const isDot = (version: LockedVersion | null, dot: Dot): boolean =>
  version !== null && version.origin === dot.origin && Number(version.counter) === dot.counter;

/** As `resolveKey`, for a key that is already locked in this transaction. */
export async function resolveLocked(
  locked: LockedKey,
  options: Omit<ResolveKeyOptions, 'expectedWinner'>,
): Promise<Extract<ResolveKeyOutcome, { kind: 'resolved' }>> {
  const { client, table } = locked;
  const key = keyText(options.key);
  // Read the open records before the write: with most strategies, the triggers of the write mark them as superseded.
  const closing = await client.query<{ id: string }>(
    `select c.id from pgquorum.conflict c where c.collection = $1 and c.key = $2
      and (c.state = 'open' or c.id = any($3::uuid[])) order by c.id for update`,
    [table.collection, key, options.alsoRecords ?? []],
  );
  await write(locked, options);
  const version = await locked.versionNow();
  if (
    version === null ||
    isDot(locked.version, { origin: version.origin, counter: Number(version.counter) } as Dot)
  )
    throw new PgquorumError(
      'not_resolvable',
      'the key has no version on this node, so there is nothing to keep or delete',
    );
  const records = closing.rows.map(({ id }) => id);
  await client.query(
    `update pgquorum.conflict c set state = 'resolved',
      state_hlc = greatest($2::bigint, case when c.state in ('resolved', 'restored') then c.state_hlc + 1 end),
      state_origin = $3, decided_by = $4, reason = $5, applied = false
     where c.id = any($1::uuid[])`,
    [records, version.hlc, version.origin, options.decidedBy, options.reason],
  );
  return { kind: 'resolved', version, records };
}

async function write(
  locked: LockedKey,
  { key, table, row }: Omit<ResolveKeyOptions, 'expectedWinner'>,
): Promise<void> {
  const withKey = (columns: RowTexts): RowTexts => ({
    ...columns,
    ...Object.fromEntries(table.key.map(({ name }, at) => [name, key[at]!])),
  });
  switch (row.kind) {
    case 'keep':
      return locked.row === null ? locked.remove() : locked.patch({});
    case 'deleted':
      return locked.remove();
    case 'row':
      return locked.put(withKey(row.row));
    case 'patch':
      if (locked.row !== null) return locked.patch(row.columns);
      if (row.base == null)
        throw new PgquorumError('not_resolvable', 'the key is deleted, so there is no row to change');
      if (table.embedded === undefined) return locked.put(withKey({ ...row.base, ...row.columns }));
      // Insert first, then update: only an update removes the embedding when the text changes.
      await locked.put(withKey(row.base));
      return locked.patch(row.columns);
  }
}
