/**
 * Reads the next rows of one shard on one node, in key order. A page is limited by its number of rows and by their
 * size.
 */
import type pg from 'pg';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { embeddingColumn, metadataColumn, typeSql } from '../../collections/definition.ts';
import { idSql, keyPartsSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { sameKey } from '../../collections/unversioned-rows.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { readWhole } from '../../postgres/connect.pg.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { statement, type NamedStatement } from '../../collections/write-statements.ts';
import type { ExportedRow, ExportWanted } from './line.ts';

const pageRows = 500;
const pageBytes = 2 * 1024 * 1024;

interface FoundRow extends ExportedRow {
  /** False for a tombstone. */
  readonly present: boolean;
  /** The number of keys that the page would have without the limit on bytes. */
  readonly found: number;
}

export interface ExportPage {
  readonly rows: readonly ExportedRow[];
  /** The next page begins after this key. Null: this is the last page. */
  readonly next: string | null;
}

/** The size of a value after reading. Only compressed values must be decompressed to know it. */
const sizeSql = (column: string | null): string =>
  column === null
    ? '0'
    : `coalesce(case when pg_column_compression(t.${quoteName(column)}) is null then
      pg_column_size(t.${quoteName(column)}) else octet_length(t.${quoteName(column)}::text) end, 0)`;

const isDense = ({ vectorType }: CollectionRow['definition']): boolean =>
  vectorType === 'vector' || vectorType === 'halfvec';

/** $1: shard. $2: the id after which the page begins. */
function pageStatement(
  { table, definition }: CollectionRow,
  { embedding, crdt }: ExportWanted,
  after: boolean,
): NamedStatement {
  const names = table.key.map(({ name }) => `v.${quoteName(name)}`).join(', ');
  const key = table.key.map((part, at) => ({ ...part, name: `key${at}` }));
  const order = (alias: string): string => key.map(({ name }) => `${alias}${name}`).join(', ');
  const [vector, metadata] = [embeddingColumn(table), metadataColumn(table)];
  const bytes = `${sizeSql(vector)} + ${sizeSql(metadata)}`;
  const shown =
    vector !== null && embedding === 'base64' && isDense(definition)
      ? `public.vector_send(r.embedding::${typeSql.vector})`
      : 'r.embedding::text';
  const fields = definition.conflicts.crdt;
  const state = crdt && fields !== undefined;
  return statement(
    `select ${idSql({ ...table, key }, 'r')} as id, r.present, ${shown} as embedding, r.metadata::text as metadata,
      r.rank, r.hlc::text as hlc, r.origin, r.counter::text as counter, r.clock, r.found${
        state ? `, pgquorum.crdt_values(r.crdt, ${quoteText(JSON.stringify(fields))}) as crdt` : ''
      } from (
       select p.*, t.tableoid is not null as present,
       ${vector === null ? 'null::text' : `t.${quoteName(vector)}`} as embedding,
       ${metadata === null ? 'null::text' : `t.${quoteName(metadata)}`} as metadata,
         sum(${bytes}) over (order by ${order('p.')} rows unbounded preceding) - (${bytes}) as bytes_before,
         (count(*) over ())::int as found
       from (select ${table.key.map(({ name }, at) => `v.${quoteName(name)} as key${at}`).join(', ')}, v.rank, v.hlc,
       v.origin, v.counter, v.clock, v.crdt
         from ${versionTable(table)} v
         where v.shard = $1${after ? ` and (${names}) > (${keyPartsSql(table, '$2')})` : ''} order by ${names}
         limit ${pageRows}) p
       left join ${quoteTable({ schema: table.schema, name: table.table })} t on
       ${table.key.map(({ name }, at) => `t.${quoteName(name)} = p.key${at}`).join(' and ')}
     ) r where r.bytes_before < ${pageBytes} order by ${order('r.')}`,
  );
}

export async function readPage(
  client: Pick<pg.ClientBase, 'query'>,
  collection: CollectionRow,
  wanted: ExportWanted & { readonly shard: ShardNumber; readonly after: string | null },
): Promise<ExportPage> {
  const { shard, after } = wanted;
  const { rows } = await client.query<FoundRow>({
    ...pageStatement(collection, wanted, after !== null),
    values: [shard, ...(after === null ? [] : [after])],
  });
  const last = rows.at(-1);
  const isAll = last === undefined || (rows.length === last.found && last.found < pageRows);
  return { rows: rows.filter(({ present }) => present), next: isAll ? null : last.id };
}

/**
 * Whether some rows have no version, and so belong to no shard. They were written without the triggers, or their table
 * is still being attached.
 */
export async function hasUnversioned(
  client: Pick<pg.ClientBase, 'query'>,
  { table }: CollectionRow,
): Promise<boolean> {
  const { rows } = await readWhole<{ some: boolean }>(
    client,
    `select exists (select from ${quoteTable({ schema: table.schema, name: table.table })} t
      where not exists (select from ${versionTable(table)} v where ${sameKey(table, 'v.', 't.')})) as some`,
    [],
  );
  return rows[0]!.some;
}
