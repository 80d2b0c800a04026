/**
 * The SQL of the gateway's writes. This file only builds the texts of statements: all values are bound as parameters.
 * Pure.
 */
import { createHash } from 'node:crypto';
import {
  castSql,
  embeddingColumn,
  metadataColumn,
  sentAs,
  typeSql,
  type CollectionTable,
  type VectorType,
} from './definition.ts';
import { inVersions, keyColumnsSql } from './key-sql.ts';
import { hasAnyIdSql, hasIdSql, idSql, keyPartsSql } from './row-address.ts';
import { versionTable } from './trigger.ts';
import { textArray } from '../postgres/binary-array.ts';
import { quoteName, quoteTable } from '../postgres/identifier.ts';
import { refuseCommitSql } from '../postgres/refusal.ts';

export interface NamedStatement {
  /**
   * The statement is prepared once per connection under this name. The name is a hash of the text, so one name never
   * means two statements.
   */
  readonly name: string;
  readonly text: string;
}

const named = (text: string): NamedStatement => ({
  name: `pgq_${createHash('sha256').update(text).digest('hex').slice(0, 24)}`,
  text,
});
const cache = new Map<string, NamedStatement>();

/** The cache stays small, because each collection needs only a few statements. */
export function statement(text: string): NamedStatement {
  let found = cache.get(text);
  if (found === undefined) {
    if (cache.size > 2000) cache.clear();
    found = named(text);
    cache.set(text, found);
  }
  return found;
}

const tableOf = (table: CollectionTable): string => quoteTable({ schema: table.schema, name: table.table });

/** $1 ids, $2 embeddings, $3 metadata: arrays in binary format, in key order. */
const givenSql = (vectorType: VectorType): string =>
  `unnest($1::text[], $2::${typeSql[sentAs[vectorType]]}[], $3::jsonb[]) as u(id, embedding, metadata)`;

export function upsertStatement(table: CollectionTable, vectorType: VectorType): NamedStatement {
  if (table.attached !== undefined) return upsertAttached(table, vectorType);
  const column = embeddingColumn(table)!;
  const embedding = castSql('u.embedding', vectorType);
  return statement(
    `insert into ${tableOf(table)} as t (${keyColumnsSql(table)}, ${column}, metadata) overriding system value
      select ${keyPartsSql(table, 'u.id')}, ${embedding}, u.metadata from ${givenSql(vectorType)}
      on conflict (${keyColumnsSql(table)}) do update set ${column} = excluded.${column}, metadata = excluded.metadata`,
  );
}

/**
 * Existing rows of an attached table are updated, not upserted: the table may have other columns without which no row
 * can be inserted. If the given metadata is null, the column stays unchanged. Everything runs in one statement with one
 * snapshot: two statements would both miss a row that is inserted between them.
 */
function upsertAttached(table: CollectionTable, vectorType: VectorType): NamedStatement {
  const embedding = quoteName(embeddingColumn(table)!);
  const own = metadataColumn(table);
  const metadata = own === null ? null : quoteName(own);
  const newEmbedding = castSql('u.embedding', vectorType);
  const changed = metadata === null ? '' : `, ${metadata} = coalesce(u.metadata, t.${metadata})`;
  const late = `(select u.metadata from given u where ${hasIdSql(table, 'excluded', 'u.id')})`;
  const inserted = [
    keyPartsSql(table, 'u.id'),
    newEmbedding,
    ...(metadata === null ? [] : [`coalesce(u.metadata, '{}')`]),
  ];
  const replaced = metadata === null ? '' : `, ${metadata} = coalesce(${late}, t.${metadata})`;
  return statement(
    `with given as materialized (select * from ${givenSql(vectorType)}),
       there as (update ${tableOf(table)} t set ${embedding} = ${newEmbedding}${changed} from given u
       where ${hasIdSql(table, 't', 'u.id')} returning u.id)
     insert into ${tableOf(table)} as t
     (${[keyColumnsSql(table), embedding, ...(metadata === null ? [] : [metadata])].join(', ')}) overriding system value
     select ${inserted.join(', ')} from given u where u.id not in (select id from there)
     on conflict (${keyColumnsSql(table)}) do update
     set ${embedding} = excluded.${embedding}${replaced}`,
  );
}

/** Like `upsertStatement`, but leaves existing rows as they are. */
export function insertStatement(table: CollectionTable, vectorType: VectorType): NamedStatement {
  const metadata = metadataColumn(table);
  const columns = [embeddingColumn(table)!, ...(metadata === null ? [] : [metadata])].map(quoteName);
  const values = [
    castSql('u.embedding', vectorType),
    ...(metadata === null ? [] : [`coalesce(u.metadata, '{}')`]),
  ];
  return statement(
    `insert into ${tableOf(table)} (${keyColumnsSql(table)}, ${columns.join(', ')}) overriding system value
      select ${keyPartsSql(table, 'u.id')}, ${values.join(', ')} from ${givenSql(vectorType)}
      on conflict (${keyColumnsSql(table)}) do nothing`,
  );
}

/** Locks the rows in key order. The statement that follows may write or delete them in any order. */
export const lockRowsStatement = (
  table: CollectionTable,
  strength: 'no key update' | 'update',
): NamedStatement =>
  statement(
    `select from ${tableOf(table)} t where ${hasAnyIdSql(table, 't')}
      order by ${keyColumnsSql(table, 't.')} for ${strength}`,
  );

/** Also stores the number of deleted rows in a setting, which `deletedVersionsStatement` reads. */
export const deleteStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `with gone as (
        delete from ${tableOf(table)} t where ${hasAnyIdSql(table, 't')} returning ${idSql(table, 't')} as id)
      select g.id, set_config('pgquorum.gone', (select count(*) from gone)::text, true) from gone g`,
  );

/** The versions of keys, as VersionColumns with id and deleted. `own`: this transaction wrote the version. */
export const versionsStatement = (table: CollectionTable): NamedStatement => statement(versionsSql(table));

const versionsSql = (table: CollectionTable): string =>
  `select ${idSql(inVersions(table), 'v')} as id, v.hlc::text as hlc, v.origin, v.counter::text as counter,
    v.clock, v.deleted, v.xmin = pg_current_xact_id()::xid as own
    from ${versionTable(table)} v where ${hasAnyIdSql(inVersions(table), 'v')}`;

/**
 * Like versionsStatement, but refuses the commit if this transaction wrote fewer versions than rows, or began after the
 * time $2 (in ms since 1970). The gateway can therefore send the commit without waiting for this result. `confirmedSql`
 * tests whether the database was confirmed since its server started, with `n` as the row of pgquorum.node.
 */
const provenVersions = (table: CollectionTable, rows: string, confirmedSql: string): NamedStatement =>
  statement(
    `with v as materialized (${versionsSql(table)})
     select v.*, p.proven, v.origin = (select n.number from pgquorum.node n where ${confirmedSql}) as confirmed from (
       select case when count(*) filter (where v.own) >= ${rows}
         and transaction_timestamp() < to_timestamp($2::float8 / 1000) then 1
         else ${refuseCommitSql('a row has no new version, or the write is late')} end as proven
       from v) p left join v on true`,
  );

/** $3: how many rows were written. */
export const writtenVersionsStatement = (table: CollectionTable, confirmedSql: string): NamedStatement =>
  provenVersions(table, '$3::int', confirmedSql);

export const deletedVersionsStatement = (table: CollectionTable, confirmedSql: string): NamedStatement =>
  provenVersions(
    table,
    `coalesce(nullif(current_setting('pgquorum.gone', true), ''), '0')::int`,
    confirmedSql,
  );

/**
 * Refuses the commit, and returns a row, if one of the requests was executed before: the request has written its key,
 * or a record says that it has left a key unchanged. $2 requests, $3 keys.
 */
export const newRequestsStatement = (): NamedStatement =>
  statement(
    `select ${refuseCommitSql('the request was sent before')}
     where exists (select from unnest($2::uuid[], $3::text[]) u(request, key), lateral (
       select from pgquorum.request r where r.collection = $1 and r.key = u.key and r.request = u.request limit 1) r
     ) or exists (select from pgquorum.request_record r where r.request = any($2::uuid[]))`,
  );

/**
 * Selects what a request has written to these keys on this node, with the version if that is still the current one. In
 * pgquorum.request, a row with hlc 0 stands for an operation on CRDT fields. The keys that the request has left
 * unchanged come first.
 */
export const requestStatement = (
  table: CollectionTable,
  request: string,
  keys: readonly string[],
): NamedStatement & { readonly values: unknown[] } => ({
  ...statement(
    `select u.id, u.origin, u.counter, null as hlc, null::jsonb as clock, null::jsonb as operation,
       true as "isUnchanged", 0::bigint as place
     from pgquorum.request_record r, jsonb_to_recordset(r.content::jsonb) u(id text, origin smallint, counter text)
     where r.request = $2 and r.kind = 'unchanged' and u.id = ${keys.length === 1 ? '$3' : 'any($3::text[])'}
     union all select r.key, r.origin, r.counter::text, v.hlc::text, v.clock,
       (select jsonb_build_object('origin', o.origin, 'counter', o.counter::text) from pgquorum.request o
       where o.collection = r.collection and o.request = r.request and o.key = r.key and o.origin = r.origin
       and o.hlc = 0 limit 1), false, r.hlc
     from pgquorum.request r left join ${versionTable(table)} v on ${hasIdSql(inVersions(table), 'v', 'r.key')}
     and v.origin = r.origin and v.counter = r.counter
     where r.collection = $1 and r.request = $2 and r.key = ${keys.length === 1 ? '$3' : 'any($3::text[])'}
     and r.hlc > 0 order by place`, // see chosenByIds
  ),
  values: [table.collection, request, keys.length === 1 ? keys[0] : textArray(keys)],
});
