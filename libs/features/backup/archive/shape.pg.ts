/**
 * The definitions of the archived tables, as they were in the snapshot of the backup. A slot sends no DDL, and no
 * changes of a table that is not published. So the archive regularly compares these definitions with the node's current
 * ones.
 */
import type pg from 'pg';
import { fingerprintsSql, versionsOidSql, type Fingerprints } from '#core/changelog/index.pg.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { publicationName } from '#core/model/names.ts';

export interface ArchivedColumn {
  readonly name: string;
  readonly type: string;
  /**
   * The SQL name of the type if its values are oids of catalog objects (as in regclass), otherwise null. The archive
   * stores the names of these objects instead of the oids.
   */
  readonly named: string | null;
}

export interface ArchivedTable {
  readonly oid: number;
  readonly kind: 'rows' | 'versions' | 'conflicts';
  /** Empty for the table pgquorum.conflict, which all collections share. */
  readonly collection: string;
  readonly keyColumns: readonly string[];
  readonly columns: readonly ArchivedColumn[];
}

const tablesSql = `select r.oid::bigint::float8 as oid, r.kind, r.collection, r.key_columns as "keyColumns",
  (select coalesce(jsonb_agg(jsonb_build_object('name', a.name, 'type', a."baseType",
      'named', case when a.named then format_type(a."typeOid", null) end) order by a.number), '[]')
    from ${columnsFrom('baseType', 'named', 'typeOid', 'generated')} a
    where a.relation = r.oid and a.generated = '') as columns
  from (
    select c.relation::oid as oid, 'rows' as kind, c.name as collection, c.key_columns from pgquorum.collection c
    union all select ${versionsOidSql}, 'versions', c.name, c.key_columns from pgquorum.collection c
    union all select 'pgquorum.conflict'::regclass::oid, 'conflicts', '', '{id}'
  ) r`;

/** Call this in the snapshot of the backup. */
export async function readShapes(
  client: pg.Client,
): Promise<{ tables: ArchivedTable[]; fingerprints: Fingerprints }> {
  const tables = await client.query<ArchivedTable>(tablesSql);
  const fingerprints = await client.query<{ fingerprints: Fingerprints }>(
    `select ${fingerprintsSql()} as fingerprints`,
  );
  return { tables: tables.rows, fingerprints: fingerprints.rows[0]!.fingerprints };
}

export interface Drift {
  readonly reason: string;
  /**
   * If true, the archive must end, because later changes no longer fit the dump. Otherwise the archive continues until
   * a new backup exists.
   */
  readonly ends: boolean;
}

/** Returns how one collection differs, or null. */
export function collectionDrift(name: string, before: Fingerprints, now: Fingerprints): Drift | null {
  const [old, present] = [before, now].map(({ collections }) =>
    Object.hasOwn(collections, name) ? collections[name] : undefined,
  );
  if (old === undefined) return { reason: `collection ${name} was created`, ends: false };
  if (present === undefined) return { reason: `collection ${name} was dropped`, ends: false };
  // The archive follows tables by their oids, so it ignores the new table.
  if (present.created !== old.created && present.relation !== old.relation)
    return { reason: `collection ${name} was dropped and created again`, ends: false };
  const isAltered = present.columnRows !== old.columnRows;
  if (present.tables !== old.tables || (isAltered && present.file !== old.file))
    return { reason: `the table of collection ${name} was altered, replaced or not published`, ends: true };
  if (isAltered || present.definition !== old.definition)
    return { reason: `the definition of collection ${name} was changed`, ends: false };
  return null;
}

/** Returns the most serious difference, or null. */
export function driftOf(before: Fingerprints, now: Fingerprints): Drift | null {
  if (now.publication !== before.publication)
    return { reason: `the publication ${publicationName} was changed`, ends: true };
  const drifts = Object.keys({ ...before.collections, ...now.collections }).flatMap(
    (name) => collectionDrift(name, before, now) ?? [],
  );
  return drifts.find(({ ends }) => ends) ?? drifts[0] ?? null;
}
