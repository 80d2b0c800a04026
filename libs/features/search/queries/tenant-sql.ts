/**
 * The SQL that is special to the search of a tenant. Pure.
 *
 * Most tenants are small. The primary key finds their rows, and comparing all of them is exact and as fast as a vector
 * index. So a search first tries this exact comparison, without sampling the table. Its statement returns no rows if
 * the tenant is large. A large tenant is planned like any filter, unless it has a vector index of its own.
 */
import { tableNameOf, type Quantization } from '#core/tables/definition.ts';
import { keyColumnsSql } from '#core/tables/key-sql.ts';
import { ofTenantSql } from '#core/tables/tenants.ts';
import { quoteTable, quoteText } from '#core/postgres/identifier.ts';
import { rowFilterSql, splitTenant, type Bind, type Filtered } from '#core/rows/index.ts';

/** A tenant with at most this many rows is small. A search through an HNSW index compares about as many rows. */
export const smallTenantRows = 2000;

/** SQL: whether the tenant is large. Reads at most `smallTenantRows` + 1 keys. */
const isLargeSql = (collection: Filtered, tenant: string, bind: Bind): string =>
  `(select true from ${quoteTable(tableNameOf(collection.table))} g
    where ${ofTenantSql(collection, tenant, { alias: 'g', bind })}
    order by ${keyColumnsSql(collection.table, 'g.')} offset ${smallTenantRows} limit 1) is not null`;

/** Like `rowFilterSql`, for a filter with a tenant. No row passes if the tenant is large. */
export function smallTenantSql(collection: Filtered, filter: unknown, bind: Bind): string {
  const { tenant, rest } = splitTenant(filter);
  // `is true` keeps the server from using the index on the metadata, which has the rows of all tenants.
  const passes = rest === null ? 'true' : `(${rowFilterSql(collection, filter, { bind })}) is true`;
  return `not ${isLargeSql(collection, tenant!, bind)}
    and ${ofTenantSql(collection, tenant!, { alias: 't', bind })} and ${passes}`;
}

/**
 * Turns off JIT and parallel workers. In a large table, Postgres expects far more rows for a tenant than a small tenant
 * has.
 */
export const smallTenantSettings = (filter: unknown): { name: string; value: string }[] => [
  { name: 'jit', value: 'off' },
  { name: 'max_parallel_workers_per_gather', value: '0' },
  // The plan is the same for all tenants, and planning takes longer than comparing a hundred rows.
  ...(splitTenant(filter).rest === null ? [{ name: 'plan_cache_mode', value: 'force_generic_plan' }] : []),
];

/** The condition of the partial index that the tenant of this filter has. */
export const tenantIndexSql = (collection: Filtered, filter: unknown, bind: Bind): string =>
  ofTenantSql(collection, splitTenant(filter).tenant!, { alias: 't', bind });

export interface TenantFacts {
  readonly isLarge: boolean;
  /** The quantization of the tenant's partial vector index. Null if there is no such index. */
  readonly quantization: Quantization | null;
}

/**
 * Finds out whether a tenant is large, and has its own vector index. The index is recognized by the text of its
 * condition. A wrong guess makes a search slower, but not wrong.
 */
export function tenantStatement(collection: Filtered, tenant: string): { text: string; values: unknown[] } {
  const values: unknown[] = [];
  const bind: Bind = (value) => `$${values.push(value)}`;
  const isAttached = collection.table.attached !== undefined;
  const parts = isAttached ? [` = '${tenant}'`, ` = ${tenant})`] : [` >= '${tenant}/'`];
  const text = `select ${isLargeSql(collection, tenant, bind)} as "isLarge",
    (select case when i.indexprs is null then 'none' when o.opcname like 'halfvec%' then 'halfvec'
        when o.opcname like 'bit%' then 'binary' else 'none' end
      from pg_index i join pg_opclass o on o.oid = i.indclass[0] join pg_am a on a.oid = o.opcmethod,
      unnest(${bind(parts)}::text[]) m(part)
      where i.indrelid = ${quoteText(quoteTable(tableNameOf(collection.table)))}::regclass and i.indisvalid
      and a.amname in ('hnsw', 'ivfflat') and strpos(pg_get_expr(i.indpred, i.indrelid), m.part) > 0
      order by 1 desc limit 1) as quantization`;
  return { text, values };
}
