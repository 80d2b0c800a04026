/**
 * Finds HNSW indexes that reach only a part of their rows, and rebuilds them.
 *
 * `vacuum` changes the links around removed rows. If the vectors form groups, the graph can then fall into separate
 * parts, and a scan that begins in one part never reaches the others (docs/internals/decisions.md). Each node has its
 * own index, so each is checked.
 *
 * A check takes a few random rows, searches near them for as many rows as a search may ask for, and counts the results.
 * Checks run after a vacuum, with pauses so that they take at most 1% of the time.
 */
import type pg from 'pg';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { quoteTable, type TableName } from '#core/postgres/identifier.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import { type ReconcileOptions, reconcileIndexes } from '#core/ddl/index.pg.ts';
import { kMax } from './request.ts';
import { scanMemoryMultiplier, scanTuplesMax } from './statement.ts';

/** The number of rows near which a check searches. */
const searches = 8;
/** The rows to search near are taken from this many random pages. */
const sampledPages = 60;
const pauseTimes = 100;
const timeoutMs = 60_000;
/** Share of the rows that a search must reach. Good indexes miss a few, too. */
const leastReached = 0.95;

export type IndexState = 'whole' | 'broken' | 'rebuilding' | 'rebuilt in vain';

export interface VectorIndex {
  readonly collection: string;
  /** Schema and name, quoted. */
  readonly index: string;
  readonly name: string;
  readonly table: TableName;
  readonly definition: string;
  /** SQL of the indexed column or expression. */
  readonly vector: string;
  readonly operator: string;
  /** The condition of a partial index, else null. */
  readonly predicate: string | null;
  readonly pages: number;
  /** The result of the last check. Null if the index was never checked with this definition. */
  readonly state: IndexState | null;
  /** The table was vacuumed since the last check, and the pause after that check is over. */
  readonly isDue: boolean;
}

/**
 * For a partitioned table, returns the indexes of its partitions. For other tables `pg_partition_tree` is empty, so the
 * table itself is added.
 */
const indexesSql = `select c.name as collection, format('%I.%I', n.nspname, i.relname) as index,
    i.relname as name, json_build_object('schema', tn.nspname, 'name', t.relname) as "table",
    d.definition, pg_get_indexdef(x.indexrelid, 1, true) as vector,
    format('operator(%I.%s)', opn.nspname, o.oprname) as operator, pg_get_expr(x.indpred, x.indrelid) as predicate,
    (pg_relation_size(t.oid) / 8192)::int as pages, k.state,
    greatest(pg_stat_get_last_vacuum_time(t.oid), pg_stat_get_last_autovacuum_time(t.oid))
        > coalesce(k.checked_at, '-infinity') and clock_timestamp() > coalesce(k.next_at, '-infinity') as "isDue"
  from pgquorum.collection c cross join lateral (
      select c.relation::oid as relid union select relid from pg_partition_tree(c.relation)
    ) p
    join pg_index x on x.indrelid = p.relid and x.indisvalid
    join pg_class i on i.oid = x.indexrelid and i.relkind = 'i' join pg_namespace n on n.oid = i.relnamespace
    join pg_am a on a.oid = i.relam and a.amname = 'hnsw'
    join pg_class t on t.oid = x.indrelid join pg_namespace tn on tn.oid = t.relnamespace
    join pg_opclass oc on oc.oid = x.indclass[0]
    join pg_amop ao on ao.amopfamily = oc.opcfamily and ao.amoppurpose = 'o'
    join pg_operator o on o.oid = ao.amopopr join pg_namespace opn on opn.oid = o.oprnamespace
    cross join lateral (select pg_get_indexdef(x.indexrelid) as definition) d
    left join pgquorum.index_check k
      on k.index = format('%I.%I', n.nspname, i.relname) and k.definition = d.definition
  order by c.name, 2`;

/**
 * A condition for WorkChecks. True if a table was vacuumed since one of its indexes was checked, or if an index misses
 * rows (it must be rebuilt, or may have been replaced). Only then is it worth listing all indexes.
 */
export const anyIndexDueSql = `(exists (select from pgquorum.index_check k where k.state <> 'whole')
  or exists (select from pgquorum.collection c cross join lateral (
      select c.relation::oid as relid union select relid from pg_partition_tree(c.relation)
    ) p where greatest(pg_stat_get_last_vacuum_time(p.relid), pg_stat_get_last_autovacuum_time(p.relid))
      > coalesce((select min(k.checked_at) from pgquorum.index_check k where k.collection = c.name), '-infinity')))`;

export async function vectorIndexes(client: pg.Client): Promise<VectorIndex[]> {
  // Delete the results of indexes that were dropped, or replaced by another index with the same name.
  await client.query(
    'delete from pgquorum.index_check k where pg_get_indexdef(to_regclass(k.index)) is distinct from k.definition',
  );
  const { rows } = await client.query<VectorIndex>(indexesSql);
  return rows;
}

export interface Reached {
  readonly reached: number;
  readonly present: number;
}

/**
 * Checks the index and stores the result. Returns null if the random sample had no row to search near. The next check
 * takes a new sample.
 */
export async function checkIndex(client: pg.Client, index: VectorIndex): Promise<IndexState | null> {
  const startedAt = monotonicMs();
  const found = await countReached(client, index);
  if (found === null) return null;
  const { reached, present } = found;
  const wasRebuilt = index.state === 'rebuilding' || index.state === 'rebuilt in vain';
  const state: IndexState =
    reached >= leastReached * present ? 'whole' : wasRebuilt ? 'rebuilt in vain' : 'broken';
  await client.query(
    `insert into pgquorum.index_check as k
       (index, collection, definition, checked_at, next_at, reached, present, state)
     values ($1, $2, $3, clock_timestamp() - $4 * interval '1 millisecond',
       clock_timestamp() + $5 * interval '1 millisecond', $6, $7, $8)
     on conflict (index) do update set collection = excluded.collection, definition = excluded.definition,
       checked_at = excluded.checked_at, next_at = excluded.next_at, reached = excluded.reached,
       present = excluded.present, state = excluded.state`,
    [
      index.index,
      index.collection,
      index.definition,
      monotonicMs() - startedAt,
      pauseTimes * (monotonicMs() - startedAt),
      reached,
      present,
      state,
    ],
  );
  return state;
}

/** Searches near random rows. Returns how many rows the worst search reached, and how many it should have reached. */
async function countReached(
  client: pg.Client,
  { vector, operator, predicate, pages, ...index }: VectorIndex,
): Promise<Reached | null> {
  const table = quoteTable(index.table);
  // An index contains neither null vectors nor, for cosine, zero vectors.
  const isIndexed = `t.vector is not null and t.vector ${operator} t.vector <> 'NaN'`;
  const those = predicate === null ? '' : `where ${predicate}`;
  const share = Math.min(100, (100 * sampledPages) / Math.max(1, pages));
  // With `enable_sort` off, only the vector index can return the rows in order, so the server has to use it.
  const settings = {
    enable_sort: 'off',
    jit: 'off',
    statement_timeout: timeoutMs,
    'hnsw.iterative_scan': 'relaxed_order',
    'hnsw.max_scan_tuples': scanTuplesMax,
    'hnsw.scan_mem_multiplier': scanMemoryMultiplier,
  };
  return transactionWith(client, { access: 'read only', settings }, async () => {
    const { rows } = await client.query<{ present: number; reached: number | null }>(
      `with near as materialized (
         select t.vector
         from (select ${vector} as vector from ${table} tablesample system (${share}) ${those}) t
         where ${isIndexed} order by random() limit ${searches}
       )
       select (
           select count(*)::int
           from (select from (select ${vector} as vector from ${table} ${those}) t where ${isIndexed} limit ${kMax}) r
         ) as present,
         (select min(f.reached)::int from near n, lateral (
            select count(*) as reached
            from (select from ${table} ${those} order by ${vector} ${operator} n.vector limit ${kMax}) r
          ) f) as reached`,
    );
    const { present, reached } = rows[0]!;
    if (present === 0) return { present, reached: 0 };
    return reached === null ? null : { present, reached };
  });
}

/**
 * Rebuilds the index. The rebuild is cancelled if anybody waits for a lock that it holds. Returns false in that case,
 * and also if somebody else is changing the indexes of the table.
 */
export async function rebuildIndex(
  node: NodeAddress,
  client: pg.Client,
  { index, name, table }: VectorIndex,
  signal: AbortSignal,
): Promise<boolean> {
  await client.query(`update pgquorum.index_check set state = 'rebuilding' where index = $1`, [index]);
  const options: ReconcileOptions = { dropWithinMs: 1000, monitor: { node, cancelIfBlocking: signal } };
  return reconcileIndexes(client, table, [{ kind: 'reindexed', name }], options).catch((cause: unknown) => {
    if (!hasCondition(cause, 'query_canceled', 'lock_not_available')) throw cause;
    return false;
  });
}
