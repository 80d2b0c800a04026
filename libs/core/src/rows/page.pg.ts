/**
 * Reads the next rows that pass a filter on one node, in key order, or counts them. A page is limited by its number of
 * rows, by their size, and by the number of keys that it scans. So it ends soon even if few rows match.
 */
import type { CollectionRow } from '../tables/catalog.pg.ts';
import { embeddingColumn, metadataColumn, tableNameOf, typeSql } from '../tables/definition.ts';
import { inVersions, isVersionOfSql, keyColumnsSql, keyEqualsSql } from '../tables/key-sql.ts';
import { idSql, keyPartsSql, otherColumnsSql } from '../tables/row-address.ts';
import { shardSql, versionTable } from '../tables/trigger.ts';
import { ofTenantSql } from '../tables/tenants.ts';
import type { VersionColumns } from '../model/versioning/version-view.ts';
import type { ShardNumber } from '../model/versioning/version.ts';
import type { Querying } from '../postgres/driver/statements.pg.ts';
import { quoteName, quoteTable, quoteText } from '../postgres/identifier.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { isServedByIndex, rowFilterSql, type FilterIndexes, groupsSql } from './filters/filter-sql.ts';
import type { Bind, Filter } from './filters/filter.ts';
import { sampleStatement, tableStatement, type Sample } from './filters/sample.ts';
import { splitTenant } from './filters/tenant-filter.ts';
import { chosenColumnsSql, chosenMetadataSql } from './filters/fields.ts';

const pageBytes = 2 * 1024 * 1024;
/** `countValues` skips values that are longer than this. They are free text, not categories. */
const valueLengthMax = 1000;
/** The size of a window: the most keys that one page scans. */
export const windowKeys = 20_000;

export interface Selection {
  /** Null: all rows. */
  readonly filter: Filter | null;
  readonly shards: readonly ShardNumber[];
  /** The indexes to use for the filter, from `indexesFor`. Null: scan without them. */
  readonly indexes: FilterIndexes | null;
}

export interface Columns {
  /** With `base64`, dense vectors are read as bytes. Other vector types are always text. Null: no embeddings. */
  readonly embedding: 'numbers' | 'base64' | null;
  readonly metadata: boolean;
  readonly crdt: boolean;
  /** All other columns of the table, whatever `fields` names. */
  readonly others?: boolean;
  /** The metadata fields and table columns to return (search/fields.ts). Without them, `metadata` decides. */
  readonly fields?: readonly string[] | null;
}

export interface PageWanted extends Selection {
  readonly columns: Columns;
  /** The page begins after this key, which need not exist. Null: at the beginning. */
  readonly after: string | null;
  readonly limit: number;
  /**
   * Scans the version table of a single shard instead of the collection's table. Such a scan misses rows without a
   * version.
   */
  readonly byVersions?: true;
}

/** The columns of the version are null if the row has none. */
export interface PageRow extends VersionColumns {
  readonly id: string;
  /** A Buffer for dense vectors if `base64` was requested, in pgvector's binary format. Otherwise text. */
  readonly embedding: string | Buffer | null;
  /** JSON text. */
  readonly metadata: string | null;
  readonly columns?: string | null;
  readonly crdt?: unknown;
}

export interface Page {
  readonly rows: readonly PageRow[];
  /** The next page begins after this key. Null: this is the last page. */
  readonly next: string | null;
}

interface FoundRow extends PageRow {
  /** False for a key that only marks the end of the window. */
  readonly passes: boolean;
  /** Whether the page has scanned up to the last key. */
  readonly isEnd: boolean;
}

const rowsOf = ({ table }: CollectionRow): string => quoteTable(tableNameOf(table));

/**
 * Returns the node's indexes if they should be used to find the rows, and otherwise null. Indexes return rows
 * unordered, so each page reads all matches. With more than `windowKeys` matches, it is better to scan in key order.
 */
export async function indexesFor(
  client: Querying,
  collection: CollectionRow,
  filter: Filter | null,
  purpose: 'page' | 'count',
): Promise<FilterIndexes | null> {
  const { columns = {}, definition } = collection;
  const possible = { metadata: true, ranges: definition.rangeFields ?? [], columns: Object.keys(columns) };
  // Decide without the tenant's condition. An index lookup by tenant alone could read too many rows for each page.
  const { rest } = splitTenant(filter);
  if (!isServedByIndex(collection, rest, possible)) return null;
  const [table] = (await client.query<Pick<Sample, 'indexes' | 'share'>>(tableStatement(collection))).rows;
  const { indexes, share } = table!;
  if (!isServedByIndex(collection, rest, indexes)) return null;
  if (purpose === 'count' || share === 1) return indexes;
  const { text, values } = sampleStatement(collection, { filter }, { shards: null, share, indexes });
  const { found, passing } = (await client.query<Sample>(text, [...values])).rows[0]!;
  // Up to three matches in the sample may be a coincidence, so they do not count as many.
  return (found ?? passing) > Math.max(3, windowKeys * share) ? null : indexes;
}

/**
 * The condition for the row `t`. A node may still have rows of shards that have moved away, so the shard is checked
 * too.
 */
function selectedSql(collection: CollectionRow, { filter, shards, indexes }: Selection, bind: Bind): string {
  const { table } = collection;
  const passes = rowFilterSql(collection, filter, { bind, indexes });
  return shards.length === table.shards
    ? passes
    : `${passes} and ${shardSql(table, 't.')} = any(${bind(shards)}::int[])`;
}

/**
 * SQL: the keys of a page, as `key0` and so on. The last key of a full window is included even if its row does not pass
 * the filter.
 */
function keysSql(collection: CollectionRow, wanted: PageWanted, bind: Bind): string {
  const { table } = collection;
  const { filter, shards, after, limit, byVersions } = wanted;
  const alias = byVersions ? 'v' : 't';
  const walked = byVersions ? inVersions(table) : table;
  const keys = keyColumnsSql(walked, `${alias}.`);
  const conditions = [
    after === null ? 'true' : `(${keys}) > (${keyPartsSql(table, `${bind(after)}::text`)})`,
  ];
  // The window must not include keys of other tenants, because its last key becomes a cursor.
  const { tenant } = splitTenant(filter);
  if (tenant !== null)
    conditions.push(ofTenantSql({ ...collection, table: walked }, tenant, { alias, bind }));
  let passes = 'true';
  let window = windowKeys;
  if (byVersions) {
    const test = rowFilterSql(collection, filter, { bind });
    conditions.push(`v.shard = ${bind(shards[0])}`);
    passes = `select ${test} from ${rowsOf(collection)} t where ${isVersionOfSql(table, 'v', 't')}`;
  } else if (wanted.indexes !== null) {
    conditions.push(selectedSql(collection, wanted, bind));
    window = limit;
  } else passes = selectedSql(collection, wanted, bind);
  return `select w.* from (
      select ${walked.key.map(({ name }, at) => `${alias}.${quoteName(name)} as key${at}`).join(', ')},
        (${passes}) is true as passes, row_number() over (order by ${keys}) = ${window} as ends_window
      from ${byVersions ? versionTable(table) : rowsOf(collection)} ${alias} where ${conditions.join(' and ')}
      order by ${keys} limit ${window}) w
    where w.passes or w.ends_window order by ${table.key.map((_, at) => `w.key${at}`).join(', ')} limit ${limit}`;
}

/** SQL: the uncompressed size of a column's value. The value itself is read only if it is compressed. */
const sizeSql = (column: string | null): string =>
  column === null
    ? '0'
    : `coalesce(case when pg_column_compression(t.${quoteName(column)}) is null then
      pg_column_size(t.${quoteName(column)}) else octet_length(t.${quoteName(column)}::text) end, 0)`;

function pageSql(collection: CollectionRow, wanted: PageWanted, bind: Bind): string {
  const { table, definition } = collection;
  const { columns, limit } = wanted;
  const key = table.key.map((part, at) => ({ ...part, name: `key${at}` }));
  const order = (alias: string): string => keyColumnsSql({ ...table, key }, alias);
  const pageKey = (at: number): string => `p.key${at}`;
  const vector = columns.embedding === null ? null : embeddingColumn(table);
  const metadata = columns.metadata ? metadataColumn(table) : null;
  const { fields: chosen = null } = columns;
  const others = columns.others ? otherColumnsSql(table, 't') : chosenColumnsSql(collection, chosen, bind);
  const bytes = `${sizeSql(vector)} + ${sizeSql(metadata)}${others === null ? '' : ` + pg_column_size(${others})`}`;
  const isDense = definition.vectorType === 'vector' || definition.vectorType === 'halfvec';
  const shown =
    vector !== null && columns.embedding === 'base64' && isDense
      ? `public.vector_send(r.embedding::${typeSql.vector})`
      : 'r.embedding::text';
  const fields = columns.crdt ? definition.conflicts.crdt : undefined;
  const crdt =
    fields === undefined
      ? ''
      : `, pgquorum.crdt_values(r.crdt, ${quoteText(JSON.stringify(fields))}) as crdt`;
  return `select ${idSql({ ...table, key }, 'r')} as id, r.passes, ${shown} as embedding, r.columns::text as columns,
      ${metadata === null ? 'null' : chosenMetadataSql('r.metadata', chosen, bind)}::text as metadata,
      r.hlc::text as hlc, r.origin, r.counter::text as counter, r.clock${crdt},
      r.place = r.found and r.found < ${limit} and not r.ends_window as "isEnd"
    from (
      select p.*, v.hlc, v.origin, v.counter, v.clock, v.crdt,
        ${vector === null ? 'null::text' : `t.${quoteName(vector)}`} as embedding,
        ${metadata === null ? 'null::text' : `t.${quoteName(metadata)}`} as metadata,
        ${others ?? 'null::text'} as columns,
        sum(${bytes}) over before - (${bytes}) as bytes_before, row_number() over before as place,
        count(*) over () as found
      from (${keysSql(collection, wanted, bind)}) p
      left join ${rowsOf(collection)} t on p.passes and ${keyEqualsSql(table, 't', pageKey)}
      left join ${versionTable(table)} v on p.passes and ${keyEqualsSql(inVersions(table), 'v', pageKey)}
      window before as (order by ${order('p.')} rows unbounded preceding)
    ) r where r.bytes_before < ${pageBytes} order by ${order('r.')}`;
}

/** Runs a statement with a setting of the planner. The caller must have begun a transaction. */
async function queryWith<R extends object>(
  client: Querying,
  [setting, isOn]: readonly [string, boolean],
  sql: (bind: Bind) => string,
): Promise<R[]> {
  const values: unknown[] = [];
  const text = sql((value) => `$${values.push(value)}`);
  const [, { rows }] = await awaitAll([
    client.query('select set_config($1, $2, true)', [setting, String(isOn)]),
    client.query<R>(text, values),
  ]);
  return rows;
}

export async function readPage(
  client: Querying,
  collection: CollectionRow,
  wanted: PageWanted,
): Promise<Page> {
  // With a bitmap scan of the primary key, each page would read and sort the whole rest of the table.
  const bitmaps = ['enable_bitmapscan', wanted.indexes !== null] as const;
  const rows = await queryWith<FoundRow>(client, bitmaps, (bind) => pageSql(collection, wanted, bind));
  const last = rows.at(-1);
  return {
    rows: rows.filter(({ passes }) => passes),
    next: last === undefined || last.isEnd ? null : last.id,
  };
}

export async function countRows(
  client: Querying,
  collection: CollectionRow,
  selection: Selection,
): Promise<number> {
  const [row] = await queryWith<{ count: number }>(
    client,
    ['enable_seqscan', true],
    (bind) => `select count(*)::float8 as count from ${rowsOf(collection)} t
      where ${selectedSql(collection, selection, bind)}`,
  );
  return row!.count;
}

export interface ValueCount {
  /** JSON text. */
  readonly value: string;
  readonly count: number;
}

/** The most frequent values of a field, and how many rows have each. A row counts for each value of an array. */
export function countValues(
  client: Querying,
  collection: CollectionRow,
  { field, limit, ...selection }: Selection & { readonly field: string; readonly limit: number },
): Promise<ValueCount[]> {
  return queryWith<ValueCount>(
    client,
    ['enable_seqscan', true],
    (bind) => `select case jsonb_typeof(e.value) when 'number' then trim_scale(e.value::numeric)::text
          else e.value::text end collate "C" as value, count(*)::float8 as count
      from ${rowsOf(collection)} t, lateral (select distinct a.value
        from jsonb_array_elements(${groupsSql(collection, field, bind, 'fields')}) a) e
      where ${selectedSql(collection, selection, bind)}
        and jsonb_typeof(e.value) in ('string', 'number', 'boolean') and length(e.value::text) <= ${valueLengthMax}
      group by 1 order by 2 desc, 1 limit ${limit}`,
  );
}

/** Sorts ids as the table sorts its keys. Only Postgres knows the order of all types and collations. */
export async function sortIds(
  client: Querying,
  { table }: CollectionRow,
  ids: readonly string[],
): Promise<string[]> {
  const key = table.key.map((part) => ({
    ...part,
    type: part.collation === undefined ? part.type : `${part.type} collate ${part.collation}`,
  }));
  const { rows } = await client.query<{ id: string }>(
    `select u.id from unnest($1::text[]) u(id) order by ${keyPartsSql({ ...table, key }, 'u.id')}`,
    [ids],
  );
  return rows.map(({ id }) => id);
}
