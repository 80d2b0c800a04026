/**
 * After columns were added to a table, adds them to the losing rows in the existing conflict records of that table.
 * This is called completing a record.
 *
 * Each node makes its own copy of a record: some nodes from their own row, others from the row that another node sent.
 * If a column is added to the table meanwhile, only some of the copies have it.
 *
 * Invariant: if all nodes gave existing rows the same value in an added column, then every record has that column.
 * pgquorum.completed_row has the exact rule. A trigger completes new records, and locks the table against changes until
 * its transaction ends. So this job misses no record: it reads the columns first, and then completes all records.
 */
import type pg from 'pg';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';

/**
 * SQL: the oid of the table of `c`, a row of pgquorum.collection. Null if there is no such table. This does not use
 * to_regclass, which fails if our role may not use the schema: a statement about all collections would then fail
 * because of a single collection.
 */
const tableOidSql = `(select r.oid from pg_class r join pg_namespace s on s.oid = r.relnamespace
  where s.nspname = c.table_schema and r.relname = c.table_name)`;

const rowsPerStep = 500;
/** Shorter than Postgres's deadlock_timeout, so that a deadlock aborts this job and not a write or `alter table`. */
const lockTimeoutMs = 400;
const firstId = '00000000-0000-0000-0000-000000000000';

interface Changed {
  readonly name: string;
  readonly schema: string;
  readonly table: string;
  readonly shape: string[];
  /** Columns that store a value for each row: neither generated nor identity columns. */
  readonly columns: string[];
}

/** Collections whose table has changed its columns since their records were last completed. */
const changedSql = `select c.name, c.table_schema as schema, c.table_name as table, t.shape, t.columns
  from pgquorum.collection c
  join lateral (select r.oid::text || array_agg(a.number || ' ' || a.name order by a.number) as shape,
      coalesce(array_agg(a.name::text order by a.number) filter (where a.generated = '' and a.identity = ''),
      '{}') as columns
    from pg_class r join ${columnsFrom('generated', 'identity')} a on a.relation = r.oid
    where r.oid = ${tableOidSql} group by r.oid) t on true
  left join pgquorum.record_shape s on s.collection = c.name
  where s.columns is distinct from t.shape`;

const stepSql = `with read as (select c.id, c.loser_row as row from pgquorum.conflict c where c.collection = $1
  and c.id > $2 order by c.id limit ${rowsPerStep}),
    changed as (update pgquorum.conflict c set loser_row = pgquorum.completed_row(c.collection, c.loser_row),
    applied = true
      from read s where c.id = s.id and s.row is not null and not s.row ?& $3::text[] returning c.id)
  select (select max(s.id::text) from read s) as last, (select count(*)::int from changed) as completed`;

/** Returns the number of completed records. Collections whose table is locked are left for the next run. */
export async function completeRecords(client: pg.Client): Promise<number> {
  await client.query(
    'delete from pgquorum.record_shape s where not exists (select from pgquorum.collection c where c.name = ' +
      's.collection)',
  );
  let completed = 0;
  for (const changed of (await client.query<Changed>({ name: 'changed columns', text: changedSql })).rows) {
    try {
      completed += await completeOf(client, changed);
    } catch (cause) {
      // The table is locked, was dropped meanwhile, or our role may not read it.
      if (
        !hasCondition(
          cause,
          'lock_not_available',
          'deadlock_detected',
          'undefined_table',
          'insufficient_privilege',
        )
      )
        throw cause;
    }
  }
  return completed;
}

async function completeOf(
  client: pg.Client,
  { name, schema, table, shape, columns }: Changed,
): Promise<number> {
  let completed = 0;
  let after: string | null = firstId;
  while (after !== null) {
    const step = await transaction(client, async () => {
      await client.query(`set local lock_timeout = ${lockTimeoutMs}`);
      // The table is locked before its records, in the same order as everywhere else.
      await client.query(`lock table ${quoteTable({ schema, name: table })} in access share mode`);
      return client.query<{ last: string | null; completed: number }>(stepSql, [name, after, columns]);
    });
    after = step.rows[0]!.last;
    completed += step.rows[0]!.completed;
  }
  await client.query(
    'insert into pgquorum.record_shape (collection, columns) values ($1, $2) on conflict (collection) do update ' +
      'set columns = excluded.columns',
    [name, shape],
  );
  return completed;
}
