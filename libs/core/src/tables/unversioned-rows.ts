/**
 * Gives versions to rows that have none: rows that existed before their table was attached, and rows that were written
 * while the triggers were off. Such a version has a dot of this node. Its hlc is the lowest possible, or the time of
 * the last write if a column of the row has that time. So any real write wins against such a version. Pure.
 *
 * The statements need no locks on rows. A concurrent write either has its version already, or waits for the version
 * that is inserted here and then supersedes it. In both cases, the version inserted here belongs to the row as this
 * statement's snapshot shows it.
 */
import { quoteName, quoteTable, quoteText } from '../postgres/identifier.ts';
import type { CollectionTable } from './definition.ts';
import { hasGivenKeySql, hasJsonKeySql, inVersions, isVersionOfSql, keyColumnsSql } from './key-sql.ts';
import { keyPartTextsSql, shardSql, versionTable } from './trigger.ts';
import { versionEpochSql } from './epoch.ts';
import { writeStep } from '../model/versioning/derived.ts';

export interface StampedTable extends CollectionTable {
  /** The column with the time of a row's last write. */
  readonly updatedAt: string | null;
}

/**
 * SQL: the hlc for a row that has no version yet. A time in the future counts as now. A missing or infinite time gives
 * the lowest hlc.
 */
export function unversionedHlcSql({ collection, updatedAt }: StampedTable, alias: string): string {
  const lowest = `(select c.lowest_hlc from pgquorum.collection c where c.name = ${quoteText(collection)})`;
  const floor = `greatest((n.floors ->> ${quoteText(collection)})::bigint, ${lowest}, 0)`;
  if (updatedAt === null) return floor;
  const column = `${alias}.${quoteName(updatedAt)}`;
  const ms = (time: string): string => `(extract(epoch from ${time}) * 1000)::bigint`;
  return (
    `greatest(${floor}, case when isfinite(${column}) then greatest(0, least(${ms(column)}, ` +
    `${ms('clock_timestamp()')})) << 16 else 0 end)`
  );
}

const versionColumns = 'epoch, hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt';

const epochOf = ({ collection }: CollectionTable): string => versionEpochSql(quoteText(collection));

const versionKeys = (table: CollectionTable, prefix = ''): string => keyColumnsSql(inVersions(table), prefix);
const targetOf = (table: CollectionTable): string => quoteTable({ schema: table.schema, name: table.table });

/**
 * Gives versions to those rows of `source` that have none. `source` has the alias t and the table's columns. The CTE
 * `fresh` contains the rows with their new dots. The CTE `inserted` contains the counters of the stored ones. With
 * `isKept`, the versions are not sent to other nodes.
 */
export const stampCtes = (table: StampedTable, source: string, { more = '', isKept = false } = {}): string =>
  `fresh as materialized (
     select ${keyColumnsSql(table, 't.')}, ${unversionedHlcSql(table, 't')} as pgquorum_hlc,
     n.number as pgquorum_origin, nextval('pgquorum.dot') as pgquorum_counter${more}
     from ${source} cross join (select * from pgquorum.identity limit 1) n
     where not exists (select from ${versionTable(table)} v where ${isVersionOfSql(table, 'v', 't')})
   ), inserted as (
     insert into ${versionTable(table)} (${versionKeys(table)}, ${versionColumns})
     select ${keyColumnsSql(table, 'f.')}, ${epochOf(table)}, f.pgquorum_hlc, f.pgquorum_origin, f.pgquorum_counter,
     jsonb_build_object(f.pgquorum_origin, f.pgquorum_counter), null, false, ${isKept},
     ${shardSql(table, 'f.')}, null, null
     from fresh f order by ${keyColumnsSql(table, 'f.')} on conflict do nothing returning counter
   )`;

/**
 * The next rows in key order. If `after` is set, the first parameters are the texts of the key after which the rows
 * start. The last parameter is the number of rows.
 */
export function nextRowsSql(table: CollectionTable, after: boolean): string {
  const place = table.key.map(({ type }, at) => `$${at + 1}::text::${type}`).join(', ');
  return `select * from ${targetOf(table)} t${after ? ` where (${keyColumnsSql(table, 't.')}) > (${place})` : ''}
    order by ${keyColumnsSql(table, 't.')} limit $${after ? table.key.length + 1 : 1}`;
}

/** A hash of the row that is the same on every node. `columns` are those that can be written. */
export const rowHashSql = (columns: readonly string[], alias: string): string =>
  `encode(sha256(convert_to(row(${columns
    .toSorted()
    .map((name) => `${alias}.${quoteName(name)}`)
    .join(', ')})::text, 'UTF8')), 'hex')`;

export const keyTextsSql = (table: CollectionTable, alias: string): string =>
  `array[${keyPartTextsSql(table, alias)}]`;

/**
 * Gives versions to one batch of rows. If `hashed` is a list of columns, the new versions are returned with the hashes
 * of their rows.
 */
export function stampNextSql(
  table: StampedTable,
  after: boolean,
  hashed: readonly string[] | null,
  isKept = false,
): string {
  const hash = hashed === null ? '' : `, ${rowHashSql(hashed, 't')} as pgquorum_row`;
  const stamped =
    `jsonb_build_object('key', ${keyTextsSql(table, 'f.')}, 'hlc', f.pgquorum_hlc::text, 'origin', ` +
    `f.pgquorum_origin, 'counter', f.pgquorum_counter::text, 'row', ${hashed === null ? 'null' : 'f.pgquorum_row'})`;
  // `is true` makes this a hashed subplan. A join would be a nested loop, because Postgres expects one fresh row.
  const isInserted = '(f.pgquorum_counter in (select i.counter from inserted i)) is true';
  const versions =
    hashed === null ? 'null' : `(select jsonb_agg(${stamped}) from fresh f where ${isInserted})`;
  return `with batch as materialized (${nextRowsSql(table, after)}),
   ${stampCtes(table, 'batch t', { more: hash, isKept })}
   select (select count(*)::int from batch) as scanned, (select count(*)::int from inserted) as stamped,
     (select ${keyTextsSql(table, 'b.')} from batch b
     order by ${table.key.map(({ name }) => `b.${quoteName(name)} desc`).join(', ')} limit 1) as last,
     ${versions} as versions`;
}

/** Returns a row if one of the first rows of the table has no version. */
export const unversionedSql = (table: CollectionTable): string =>
  `select from (select ${keyColumnsSql(table)} from ${targetOf(table)} limit 10000) t
    where not exists (select from ${versionTable(table)} v where ${isVersionOfSql(table, 'v', 't')}) limit 1`;

/** The next key after a given key. Used to skip a row that stays locked. Parameters as in nextRowsSql. */
export const nextKeySql = (table: CollectionTable, after: boolean): string =>
  `select ${keyTextsSql(table, 't.')} as key from (${nextRowsSql(table, after)}) t`;

/** Condition: the row `t` has the key of the version `u.version`. */
const hasVersionKey = (table: CollectionTable): string => hasJsonKeySql(table, 't', `u.version -> 'key'`);

/**
 * Gives rows the version that another node gave them, if the row is equal on both nodes. $1 the result of stampNextSql
 * on the other node. These versions count as replicated, so they are not sent. Returns the keys that got the version.
 */
export const agreeSql = (table: CollectionTable, columns: readonly string[]): string =>
  `insert into ${versionTable(table)} (${versionKeys(table)}, ${versionColumns})
   select ${keyColumnsSql(table, 't.')}, ${epochOf(table)}, (u.version ->> 'hlc')::bigint,
   (u.version ->> 'origin')::smallint,
   (u.version ->> 'counter')::bigint,
   jsonb_build_object(u.version ->> 'origin', (u.version ->> 'counter')::bigint), null, false, true,
   ${shardSql(table, 't.')}, null, null
   from jsonb_array_elements($1::jsonb) u(version)
   join ${targetOf(table)} t on
   ${hasVersionKey(table)}
   where ${rowHashSql(columns, 't')} = u.version ->> 'row'
   order by ${keyColumnsSql(table, 't.')} on conflict do nothing
   returning ${keyTextsSql(inVersions(table), '')} as key`;

/**
 * Marks versions of this transaction as replicated, because all other nodes have them. Parameters: an array for each
 * key column.
 */
export const keepHereSql = (table: CollectionTable): string =>
  `update ${versionTable(table)} v set applied = true
    from unnest(${table.key.map((_, at) => `$${at + 1}::text[]`).join(', ')})
    u(${table.key.map((_, at) => `k${at}`).join(', ')})
   where ${hasGivenKeySql(inVersions(table), 'v')}`;

/**
 * Versions in key order with the hashes of their rows, as input for `adoptSql` on another node. The first parameter is
 * the node number of that other node. The remaining parameters are as in nextRowsSql.
 *
 * A version's clock covers all earlier writes under the same node number. So if the other node was the last to write a
 * key, the row in its replacement table must get a dot of this node. With a dot of the other node, the new row would
 * look like a later version of the old row, and no node would keep the old row.
 */
export function versionsToAdoptSql(
  table: CollectionTable,
  columns: readonly string[],
  after: boolean,
): string {
  const place = table.key.map(({ type }, at) => `$${at + 2}::text::${type}`).join(', ');
  return `select ${keyTextsSql(inVersions(table), 'v.')} as key,
    jsonb_build_object('key', ${keyTextsSql(inVersions(table), 'v.')},
      'epoch', v.epoch::text, 'hlc', v.hlc::text, 'origin', v.origin,
      'counter', v.counter::text, 'clock', v.clock, 'seen', v.seen, 'deleted', v.deleted, 'crdt', v.crdt, 'row',
      ${rowHashSql(columns, 't')},
      'dot', case when v.origin = $1::smallint
      and not v.deleted then jsonb_build_object('origin', n.number, 'counter', nextval('pgquorum.dot')::text) end) as
      version
    from (select * from ${versionTable(table)} v ${after ? `where (${versionKeys(table, 'v.')}) > (${place})` : ''}
    order by ${versionKeys(table, 'v.')} limit $${after ? table.key.length + 2 : 2}) v
    cross join pgquorum.identity n left join ${targetOf(table)} t on ${isVersionOfSql(table, 'v', 't')}
    order by ${versionKeys(table, 'v.')}`;
}

/**
 * Gives versions to the rows of a table that has replaced the collection's table on this node. $1 the result of
 * versionsToAdoptSql on another node.
 * - Rows that are equal on both nodes get the version from the other node.
 * - Rows whose key is deleted on the other node get a version that has seen the deletion, so they stay.
 * - Rows that differ get a new version that conflicts with the other node's version. The new version loses if the table
 *   has no column with the time of the last write.
 *
 * Returns one row for each key that got a version.
 */
export const adoptSql = (table: StampedTable, columns: readonly string[]): string =>
  `with given as materialized (
     select ${keyColumnsSql(table, 't.')}, u.version as __version,
     ${rowHashSql(columns, 't')} = u.version ->> 'row' as pgquorum_same,
     ${shardSql(table, 't.')} as pgquorum_shard,
       (u.version ->> 'deleted')::boolean as pgquorum_deleted, (u.version ->> 'hlc')::bigint as pgquorum_hlc,
       n.number as pgquorum_me,
       ${table.updatedAt === null ? `(u.version ->> 'hlc')::bigint - 1` : unversionedHlcSql(table, 't')} as
       pgquorum_own_hlc
     from jsonb_array_elements($1::jsonb) u(version)
     join ${targetOf(table)} t on
     ${hasVersionKey(table)}
     cross join (select * from pgquorum.identity limit 1) n
   ), drawn as materialized (
     select g.*, coalesce((g.__version -> 'dot' ->> 'origin')::smallint, g.pgquorum_me) as pgquorum_origin,
       coalesce((g.__version -> 'dot' ->> 'counter')::bigint, nextval('pgquorum.dot')) as pgquorum_counter,
       case when not g.pgquorum_deleted then '{}' when jsonb_typeof(g.__version -> 'seen') = 'object'
       then g.__version -> 'seen' else g.__version -> 'clock' end as pgquorum_seen
     from given g where g.pgquorum_deleted or not g.pgquorum_same
   )
   insert into ${versionTable(table)} (${versionKeys(table)}, ${versionColumns})
   select * from (
     select ${keyColumnsSql(table, 'g.')}, (g.__version ->> 'epoch')::bigint,
     g.pgquorum_hlc, (g.__version ->> 'origin')::smallint, (g.__version ->> 'counter')::bigint,
       g.__version -> 'clock', nullif(g.__version -> 'seen', 'null'), false, true, g.pgquorum_shard, null::uuid,
       nullif(g.__version -> 'crdt', 'null')
     from given g where g.pgquorum_same and not g.pgquorum_deleted
     union all
     select ${keyColumnsSql(table, 'd.')}, ${epochOf(table)},
     case when d.pgquorum_deleted then d.pgquorum_hlc + ${writeStep} else d.pgquorum_own_hlc end,
       d.pgquorum_origin, d.pgquorum_counter,
       d.pgquorum_seen || jsonb_build_object(d.pgquorum_origin, d.pgquorum_counter), null, false, false,
       d.pgquorum_shard, null, null
     from drawn d
   ) a order by ${table.key.map((_, at) => at + 1).join(', ')} on conflict do nothing returning applied as same`;
