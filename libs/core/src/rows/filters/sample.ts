/**
 * Estimates from a sample of pages how many rows pass a filter. Searches and listings choose their plan by it. Pure.
 */
import { foundByIndexSql, rowFilterSql, type Filtered, type FilterIndexes } from './filter-sql.ts';
import { metadataColumn, type CollectionTable } from '../../tables/definition.ts';
import { isVersionOfSql } from '../../tables/key-sql.ts';
import { rangeIndexName } from '../../tables/range-index.ts';
import { versionTable } from '../../tables/trigger.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { quoteTable, quoteText } from '../../postgres/identifier.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Bind } from './filter.ts';

/** The row counts in a random sample of the table's pages, and which indexes the table has. */
export interface Sample {
  readonly rows: number;
  readonly passing: number;
  /** The rows that indexes find, if they serve only a part of the filter. Otherwise null. */
  readonly found: number | null;
  /** The share of the pages in the sample, at most 1. */
  readonly share: number;
  /** There is a vector index, and no check has found that it misses rows. */
  readonly isVectorIndexed: boolean;
  readonly indexes: FilterIndexes;
}

export const tableSql = ({ schema, table }: CollectionTable): string => quoteTable({ schema, name: table });

/** SQL: whether the row `t` belongs to one of these shards. */
export const inShardsSql = (table: CollectionTable, shards: readonly ShardNumber[], bind: Bind): string =>
  `(select f.shard from ${versionTable(table)} f where ${isVersionOfSql(table, 'f', 't')})
        = any(${bind(shards)}::int[])`;

/** This many pages are enough to estimate how many rows pass a filter. */
const sampledPages = 60;

/** Returns the share of the table's pages to sample, and which indexes exist. */
export function tableStatement({ table, definition }: Filtered): {
  readonly text: string;
  readonly values: unknown[];
} {
  const relation = `${quoteText(tableSql(table))}::regclass`;
  const ranges = (definition.rangeFields ?? []).map((field) => [rangeIndexName(table, field), field]);
  const hasVectorIndex = `(exists (select from pgquorum.serving_edition($1))
        or exists (select from pg_index i join pg_class c on c.oid = i.indexrelid
        join pg_am a on a.oid = c.relam
        where i.indrelid = ${relation} and i.indisvalid and a.amname in ('hnsw', 'ivfflat')))`;
  return {
    text: `select least(1, ${sampledPages} / greatest(1, sum(pg_relation_size(r.relid)) / 8192.0))::float8 as share,
        ${hasVectorIndex} as "hasVectorIndex",
        ${hasVectorIndex}
          and not exists (select from pgquorum.index_check k where k.collection = $1 and k.state <> 'whole') as
          "isVectorIndexed",
        (select json_build_object(
            'metadata', coalesce(bool_or(a.amname = 'gin' and m.name = $2), false),
            'ranges', array_remove(array_agg($3::jsonb ->> c.relname), null),
            'columns', array_remove(array_agg(case when a.amname = 'btree' and m.number = i.indkey[0]
              then m.name end), null))
          from pg_index i join pg_class c on c.oid = i.indexrelid join pg_am a on a.oid = c.relam
          left join ${columnsFrom()} m on m.relation = i.indrelid and m.number = any(i.indkey)
          where i.indrelid = ${relation} and i.indisvalid and i.indpred is null) as indexes
      from (select ${relation}::oid as relid union select relid from pg_partition_tree(${relation})) r`,
    values: [table.collection, metadataColumn(table), JSON.stringify(Object.fromEntries(ranges))],
  };
}

/**
 * Counts the rows in a random sample of the pages, how many of them pass the filter, and how many the indexes find for
 * the filter. Also measures the time.
 */
export function sampleStatement(
  collection: Filtered,
  { filter }: { readonly filter: unknown },
  {
    shards,
    share,
    indexes,
  }: Pick<Sample, 'share' | 'indexes'> & { readonly shards: readonly ShardNumber[] | null },
): { readonly text: string; readonly values: readonly unknown[] } {
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const conditions = [
    ...(filter === null ? [] : [rowFilterSql(collection, filter, { bind })]),
    ...(shards === null ? [] : [inShardsSql(collection.table, shards, bind)]),
  ];
  const found = foundByIndexSql(collection, filter, { bind, indexes });
  return {
    text: `select count(*)::int as rows, count(*) filter (where ${conditions.join(' and ')})::int as passing,
        ${found === null ? 'null' : `count(*) filter (where ${found})`}::int as found,
        extract(epoch from clock_timestamp() - statement_timestamp())::float8 * 1000 as ms
      from ${tableSql(collection.table)} t tablesample system (${bind(share * 100)}::float8)`,
    values,
  };
}
