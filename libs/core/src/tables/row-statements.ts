/**
 * The SQL that reads a row as texts and writes it back. Each text is the result of a cast to text, as in the conflict
 * records that replication writes. The cast matters, because for a few types the output function gives another text.
 * Pure.
 */
import type { CollectionTable } from './definition.ts';
import { hasJsonKeySql, inVersions, keyColumnsSql } from './key-sql.ts';
import { versionTable } from './trigger.ts';
import { columnsFrom, type Column } from '../postgres/columns.pg.ts';
import { quoteName, quoteTable, quoteText } from '../postgres/identifier.ts';
import { writeStep } from '../model/versioning/derived.ts';

/** Column name -> Postgres text form. */
export type RowTexts = Readonly<Record<string, string | null>>;

export interface TableColumn extends Column<'name' | 'type'> {
  /** `generated always as identity`: the column can be inserted, but never updated. */
  readonly fixed: boolean;
  /** The name of the type if it is one of pgvector's types for dense vectors. */
  readonly vector: 'vector' | 'halfvec' | null;
  /** The type is pgvector's sparsevec. */
  readonly sparse?: boolean;
}

/** Selects the columns that can be written: all except generated columns. $1 the schema, $2 the table. */
export const columnsSql = `select a.name, a.type, a.identity = 'a' as fixed,
    case when y.typname in ('vector', 'halfvec') then y.typname end as vector, y.typname = 'sparsevec' as sparse
  from ${columnsFrom('type', 'typeOid', 'identity', 'generated')} a join pg_type y on y.oid = a."typeOid"
  join pg_class c on c.oid = a.relation join pg_namespace n on n.oid = c.relnamespace
  where n.nspname = $1 and c.relname = $2 and a.generated = '' order by a.number`;

const tableOf = (table: CollectionTable) => quoteTable({ schema: table.schema, name: table.table });

/** Condition: the row of `alias` has the key whose texts are in the JSON array $1. */
export const hasKey = (table: CollectionTable, alias: string): string =>
  hasJsonKeySql(table, alias, '$1::jsonb');

/** Locks the row of a key and returns it as JSON texts. $1 the key's texts. */
export const lockRowSql = (table: CollectionTable, columns: readonly TableColumn[]): string =>
  `select ${rowTextsSql(columns, 't')} as row from ${tableOf(table)} t where ${hasKey(table, 't')} for no key update`;

/** SQL: the row of `alias` as JSON texts, as conflict records store rows. */
export const rowTextsSql = (columns: readonly Column<'name'>[], alias: string): string =>
  jsonObject(columns.map(({ name }) => `${quoteText(name)}, ${alias}.${quoteName(name)}::text`));

/** A function takes at most 100 arguments, so the object for a wide table is built in parts. */
function jsonObject(pairs: readonly string[]): string {
  const parts: string[] = [];
  for (let at = 0; at < pairs.length; at += 40)
    parts.push(`jsonb_build_object(${pairs.slice(at, at + 40).join(', ')})`);
  return parts.join(' || ');
}

/** Locks the version of a key. $1 the key's texts. */
export const lockVersionSql = (table: CollectionTable): string =>
  `select v.epoch::text as epoch, v.hlc::text as hlc, v.origin, v.counter::text as counter, v.clock, v.deleted,
    v.request, v.crdt, v.shard, pgquorum.derived_from(v.request, v.counter) as "derivedFrom"
   from ${versionTable(table)} v where ${hasKey(inVersions(table), 'v')} for update`;

const changeable = (table: CollectionTable, columns: readonly TableColumn[]): TableColumn[] =>
  columns.filter((column) => !column.fixed && !table.key.some(({ name }) => name === column.name));

/**
 * Updates columns of an existing row. $1 the key's texts, $2 the columns' JSON texts. If there is no column to write,
 * one column is set to its own value, so that Postgres still writes the row.
 */
export function updateRowSql(
  table: CollectionTable,
  columns: readonly TableColumn[],
  all: readonly TableColumn[],
): string {
  const changed = changeable(table, columns).map(
    ({ name, type }) => `${quoteName(name)} = ($2::jsonb ->> ${quoteText(name)})::${type}`,
  );
  if (changed.length === 0) {
    const same = quoteName((changeable(table, all)[0] ?? all.find((column) => !column.fixed)!).name);
    changed.push(`${same} = case when $2::jsonb is null then null else t.${same} end`);
  }
  return `update ${tableOf(table)} t set ${changed.join(', ')} where ${hasKey(table, 't')}`;
}

/**
 * Advances the sequence pgquorum.dot beyond the highest counter of this node that the key's version has seen, as the
 * triggers do. This makes sure that no dot (the id of a write) is used twice. $1 the key's texts.
 */
export const advanceDotSql = (table: CollectionTable): string =>
  `select pgquorum.advance_dot((coalesce(v.seen, v.clock) ->> n.number::text)::bigint) from ${versionTable(table)} v,
    pgquorum.identity n where ${hasKey(inVersions(table), 'v')}`;

/**
 * Gives a tombstone a new version, as the triggers do for a row. A tombstone has no row whose write would fire the
 * triggers. $1 the key's texts.
 */
export const touchTombstoneSql = (table: CollectionTable): string =>
  `update ${versionTable(table)} v
    set hlc = greatest(pgquorum.now_hlc(), (n.floors ->> ${quoteText(table.collection)})::bigint, v.hlc + ${writeStep}),
    origin = n.number, counter = d.counter,
     clock = coalesce(v.seen, v.clock) || jsonb_build_object(n.number, d.counter), seen = null, applied = false,
     request = nullif(current_setting('pgquorum.request', true), '')::uuid
   from pgquorum.identity n, (select nextval('pgquorum.dot') as counter) d
   where ${hasKey(inVersions(table), 'v')} and v.deleted`;

/** Inserts a row from its JSON texts, $1. Does nothing if the key already has a row. */
export function insertRowSql(table: CollectionTable, columns: readonly TableColumn[]): string {
  const names = columns.map((column) => quoteName(column.name));
  const values = columns.map((column) => `($1::jsonb ->> ${quoteText(column.name)})::${column.type}`);
  return `insert into ${tableOf(table)} (${names.join(', ')}) overriding system value select ${values.join(', ')}
    on conflict (${keyColumnsSql(table)}) do nothing`;
}

/** Deletes the row of a key. $1 the key's texts. */
export const deleteRowSql = (table: CollectionTable): string =>
  `delete from ${tableOf(table)} t where ${hasKey(table, 't')}`;
