/** The statements by which the indexer (indexer.pg.ts) reads and changes the editions of one node. */
import type pg from 'pg';
import { readCollection, tryLockCollections } from '#core/tables/catalog.pg.ts';
import { tableNameOf, type CollectionTable } from '#core/tables/definition.ts';
import { keyColumnsSql } from '#core/tables/key-sql.ts';
import { replaceTriggerFunctions } from '#core/tables/renew-triggers.pg.ts';
import { hasIdSql, idSql } from '#core/tables/row-address.ts';
import {
  appendedSql,
  appendSql,
  createEditionSql,
  digestSql,
  entriesOfSql,
  entriesSql,
  indexedRowsMin,
  logTable,
  preparedSql,
  type Edition,
} from '#core/tables/vector-index.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { transaction, transactionWith } from '#core/postgres/transaction.pg.ts';
import { measureCodes, type Coding } from './measure-codes.pg.ts';
import type { Defined } from '#core/ddl/index.ts';
import { isWantedSql } from '#core/ddl/index.pg.ts';

/** A row of pgquorum.index_edition. */
export interface State extends Edition {
  readonly state: 'filling' | 'filled' | 'ready';
  readonly source: string;
  readonly filledTo: readonly string[] | null;
  readonly rows: number;
  readonly entries: number;
  /** How many entries were appended since the noise was measured. */
  readonly unmeasured: number;
  readonly needsCount: boolean;
}

/** A collection that has an asynchronous index, or should have one. */
export interface Indexed {
  readonly name: string;
  readonly vectors: Edition['vectors'];
  /** The vectors for the next edition. They differ from `vectors` only before a switch to another model. */
  readonly wanted: Edition['vectors'];
  /** False if the owner of the table has changed the column. */
  readonly hasVectors: boolean;
  readonly source: string;
  readonly writes: number;
  readonly estimatedRows: number;
  readonly problem: string | null;
  readonly isWanted: boolean;
  /** The asynchronous index is no longer wanted, and its replacement, if there is one, is ready for searches. */
  readonly isReplaced: boolean;
  readonly editions: readonly State[];
}

const indexedSql = `pgquorum.collection c cross join lateral pgquorum.table_activity(c) a
  where (${isWantedSql} or c.name in (select g.collection from pgquorum.index_edition g))`;
/**
 * SQL: whether to count rows and entries again, because 5% of the rows were written since the last count. If somebody
 * has dropped the log, writes fail. The count then fails too, which retires the edition.
 */
const needsCountSql = `(abs(a.writes - s.writes) > s.rows / 20 + 50
  or to_regclass('pgquorum.index_log_' || s.number) is null)`;

/** A condition for WorkChecks: whether the indexer has work. */
export const hasIndexWorkSql = `(exists (
    select from pgquorum.index_edition g where g.collection is null or g.state <> 'ready')
  or exists (select from ${indexedSql} and (c.index_problem is not null or coalesce((
    select bool_or(s.source <> pgquorum.index_source(c) or ${needsCountSql})
    from pgquorum.index_edition s where s.collection = c.name), a.rows >= ${indexedRowsMin}))))`;

const listSql = `select c.name,
    pgquorum.indexed_vectors(c.definition) as vectors, pgquorum.index_source(c) as source, a.writes::float8,
    pgquorum.wanted_vectors(c.definition) as wanted,
    pgquorum.has_vectors(c.relation, pgquorum.indexed_vectors(c.definition)) as "hasVectors",
    a.rows::float8 as "estimatedRows", c.index_problem as problem, ${isWantedSql} as "isWanted",
    not ${isWantedSql} and (c.definition ? 'attached' or c.definition #>> '{index,type}' = 'none' or exists (
      select from pg_index i join pg_class r on r.oid = i.indexrelid join pg_am m on m.oid = r.relam
      where i.indrelid = c.relation and i.indisvalid and i.indpred is null and m.amname in ('hnsw', 'ivfflat'))
    ) as "isReplaced",
    (select coalesce(json_agg(json_build_object('number', s.number, 'vectors', s.vectors,
      'state', s.state, 'source', s.source, 'filledTo', s.filled_to, 'rows', s.rows, 'entries', s.entries,
      'unmeasured', ${appendedSql} - s.measured_at, 'needsCount', ${needsCountSql})), '[]')
      from pgquorum.index_edition s where s.collection = c.name) as editions
  from ${indexedSql} and not exists (select from pgquorum.changed_table t where t.collection = c.name)
  order by c.name`;

export async function listIndexed(client: pg.Client): Promise<Indexed[]> {
  return (await client.query<Indexed>({ name: 'indexed collections', text: listSql })).rows;
}

/**
 * Returns the editions to drop. Returns none while pg_dump runs, because pg_dump fails if a table is dropped before
 * pg_dump has locked it.
 */
export async function listRetired(client: pg.Client): Promise<{ number: number; relation: string }[]> {
  const { rows } = await client.query<{ number: number; relation: string }>(
    `select g.number, g.relation::oid::text as relation from pgquorum.index_edition g
     where g.collection is null and not exists (
       select from pg_stat_activity a where a.datname = current_database() and a.application_name = 'pg_dump')`,
  );
  return rows;
}

/** Runs `work`, and updates the triggers. Returns false if somebody else is changing collections. */
const withTriggers = (client: pg.Client, name: string, work: () => Promise<boolean>): Promise<boolean> =>
  transaction(client, async () => {
    if (!(await tryLockCollections(client)) || !(await work())) return false;
    await replaceTriggerFunctions(client, name);
    return true;
  });

/** Runs a transaction whose commit does not wait for the disk. If a crash undoes it, the indexer repeats the work. */
const locally = <T>(client: pg.Client, work: () => Promise<T>): Promise<T> =>
  transactionWith(client, { settings: { synchronous_commit: 'off', enable_seqscan: 'off' } }, work);

/** Creates a new edition, to which the triggers write from now on. */
export async function beginEdition(
  client: pg.Client,
  { name, wanted: vectors, source, writes }: Indexed,
): Promise<boolean> {
  const collection = await readCollection(client, name);
  // Check the collections lock before measuring. A migration may hold it for long, and each measurement would be
  // wasted.
  if (collection === null || !(await tryLockCollections(client))) return false;
  const rows = await countRows(client, collection.table, vectors);
  const { centre, noise } = await measureCodes(client, { ...collection, vectors, rows });
  return withTriggers(client, name, async () => {
    const made = await client.query<{ number: number }>(
      `insert into pgquorum.index_edition
         (number, collection, relation, vectors, source, centre, noise, measured_at, rows, writes)
       select nextval('pgquorum.index_number'), c.name, c.relation, $3, $2, $4, $5, $6, $6, $7
       from pgquorum.collection c where c.name = $1 and pgquorum.index_source(c) = $2 returning number`,
      [name, source, JSON.stringify(vectors), centre, noise, rows, writes],
    );
    if (made.rows[0] === undefined) return false;
    await client.query(createEditionSql(name, { ...made.rows[0], vectors, centre }));
    return true;
  });
}

/** Retires editions, and lets `ready` serve searches from now on. Returns false if the call has to be repeated. */
export function retireEditions(
  client: pg.Client,
  name: string,
  retired: readonly State[],
  ready?: State,
): Promise<boolean> {
  return withTriggers(client, name, async () => {
    const { rowCount } = await client.query(
      `update pgquorum.index_edition g set collection = case when g.number = $3 then g.collection end,
        state = case when g.number = $3 and g.state = 'filled' then 'ready' else g.state end
       where g.collection = $1 and (g.number = any($2) or g.number = $3)`,
      [name, retired.map(({ number }) => number), ready?.number ?? null],
    );
    return rowCount! > 0;
  });
}

const fillRows = 2000;

/**
 * Copies the next rows into the edition, in the order of their keys. A row that is written meanwhile gets its entry
 * from the trigger. Returns the edition as it is afterwards.
 */
export async function fillBatch(client: pg.Client, table: CollectionTable, edition: State): Promise<State> {
  const { number, vectors, filledTo } = edition;
  const keys = table.key.map(({ name }) => `n.${quoteName(name)}`);
  const keyParameters = table.key.map(({ type }, at) => `($1::jsonb ->> ${at})::${type}`).join(', ');
  const isNext = filledTo === null ? `$1::jsonb = 'null'` : `(${keys.join(', ')}) > (${keyParameters})`;
  return locally(client, async () => {
    const filled = await client.query<Pick<State, 'filledTo'> & { isFull: boolean }>(
      `with batch as materialized (
         select ${keyColumnsSql(table, 'n.')}, n.${quoteName(vectors.column)} from ${quoteTable(tableNameOf(table))} n
         where ${isNext} order by ${keys.join(', ')} limit ${fillRows}
       ), added as (
         ${appendSql(number, entriesOfSql(edition, idSql(table, 'n'), 'batch'))} returning 1
       ) update pgquorum.index_edition set entries = entries + (select count(*) from added),
         filled_to = (select jsonb_build_array(${keys.map((key) => `${key}::text`).join(', ')}) from batch n
           order by ${keys.map((key) => `${key} desc`).join(', ')} limit 1)
       where number = ${number}
       returning filled_to as "filledTo", (select count(*) from batch) = ${fillRows} as "isFull"`,
      [JSON.stringify(filledTo)],
    );
    // Stop at the first batch that is not full. If users keep inserting higher keys, no batch is ever empty.
    if (filled.rows[0]?.isFull === true) return { ...edition, filledTo: filled.rows[0].filledTo };
    await client.query(
      `update pgquorum.index_edition set state = 'filled' where number = $1 and state = 'filling'`,
      [number],
    );
    return { ...edition, state: 'filled' };
  });
}

const sweptEntries = 2000;

/**
 * Deletes the outdated entries. Only a key with several entries or without a vector can have one, so the vectors of
 * all other rows are not read. If a row gets an earlier vector back meanwhile, its writer appends a new entry.
 *
 * A second entry for the same vector becomes a mark. It may be the only trace of a row that was deleted and inserted
 * with other metadata.
 */
export async function sweep(
  client: pg.Client,
  table: CollectionTable,
  { number, vectors }: State,
): Promise<void> {
  const log = logTable(number);
  const vector = `t.${quoteName(vectors.column)}`;
  const ofRow = `from ${quoteTable(tableNameOf(table))} t where ${hasIdSql(table, 't', 'e.key')}`;
  await client.query(
    `close all; set local work_mem = '64MB'; declare suspects cursor with hold for
     select e.xid::text, e.number::text, e.is_copy from (
       select xid, number, key collate "default", count(*) over (partition by key) as entries,
         digest = lag(digest) over (partition by key order by digest) as is_copy from ${entriesSql(number)} e) e
     where e.entries > 1 or (select ${vector} is null ${ofRow}) is not false`,
  );
  for (;;) {
    const { rows } = await client.query(`fetch ${sweptEntries} from suspects`);
    if (rows.length === 0) break;
    await locally(client, () =>
      client.query(
        `with gone as (
           delete from ${log} d where d.ctid = any(array(
             select e.ctid from json_to_recordset($1) s (xid xid8, number bigint, is_copy boolean),
               lateral (select e.ctid, e.key collate "default", e.digest from ${log} e
                 where e.xid = s.xid and e.number = s.number offset 0) e
             where s.is_copy or e.digest is distinct from
               (select ${digestSql(vectors, 'e.key', preparedSql(vectors, vector))} ${ofRow}))) returning d.*
         ), marked as (
           insert into ${log} (xid, number, key) overriding system value select g.xid, g.number, g.key
           from gone g where g.number = any($2::bigint[]))
         update pgquorum.index_edition set removed = removed + g.count, entries = entries - g.count
         from (select count(*) from gone) g where number = ${number}`,
        [JSON.stringify(rows), rows.flatMap((row) => (row.is_copy ? row.number : []))],
      ),
    );
  }
  await client.query('close suspects');
}

/** A gateway that follows the log is seldom more marks behind than these. */
const keptMarks = 1000;

/**
 * Deletes the old marks, and those of deleted rows, which no search needs. The same statement records up to which
 * transaction marks are missing.
 */
async function deleteMarks(client: pg.Client, table: CollectionTable, { number }: State): Promise<void> {
  const log = logTable(number);
  // Outside of a subquery, the collation would override that of the table's key, and its index could not be used.
  const hasRow = `select true from (select e.key collate "default") k, ${quoteTable(tableNameOf(table))} t
    where ${hasIdSql(table, 't', 'k.key')}`;
  await client.query(
    `with last as (
       select xid from ${log} where code is null and xid < pg_snapshot_xmin(pg_current_snapshot())
       order by xid desc offset ${keptMarks} limit 1
     ), gone as (
       delete from ${log} e where code is null and (xid <= (select xid from last) or (${hasRow}) is null) returning 1
     ) update pgquorum.index_edition set marks_after = greatest(marks_after, (select xid from last)),
       measured_at = measured_at + (select count(*) from gone) where number = ${number}`,
  );
}

/**
 * Counts the rows and the entries. Returns the edition as it is afterwards. If entries are missing, rows were
 * written while the triggers were off. The edition's `source` is then cleared, which makes the indexer replace it.
 */
export async function recount(client: pg.Client, table: CollectionTable, edition: State): Promise<State> {
  const { number, vectors } = edition;
  await deleteMarks(client, table, edition);
  // Count both in one snapshot. Otherwise the entries of rows that are inserted meanwhile would look outdated.
  const { rows, entries } = await transactionWith(client, { isolation: 'repeatable read' }, async () => ({
    rows: await countRows(client, table, vectors),
    entries: await countIn(client, logTable(number), 'code'),
  }));
  const counted = await client.query<Pick<State, 'unmeasured'>>(
    `update pgquorum.index_edition s set rows = $2, entries = $3,
       source = case when $3::bigint < 0.9 * $2::bigint then '' else source end
     where number = $1 returning (${appendedSql} - measured_at)::float8 as unmeasured`,
    [number, rows, entries],
  );
  return { ...edition, ...counted.rows[0], rows, entries };
}

/**
 * Measures the codes again, because many vectors are new. If other codes would suit them better, this clears `source`,
 * which makes the indexer replace the edition.
 */
export async function remeasure(
  client: pg.Client,
  collection: Defined,
  { number, vectors, rows }: State,
): Promise<void> {
  const stored = await client.query<Coding>(
    'select centre, noise from pgquorum.index_edition where number = $1',
    [number],
  );
  const present = stored.rows[0]!;
  const { centre, noise } = await measureCodes(client, { ...collection, vectors, rows }, present);
  await client.query(
    `update pgquorum.index_edition s set measured_at = ${appendedSql}, source = case when $3 then source else '' end,
       noise = case when $3 then $2 else greatest(noise, $2) end where number = $1`,
    [number, noise, centre === present.centre],
  );
}

/** The most pages that a count reads. A larger table is sampled. */
const countedPages = 10_000;

const countRows = (
  client: pg.Client,
  table: CollectionTable,
  { column }: Edition['vectors'],
): Promise<number> => countIn(client, quoteTable(tableNameOf(table)), quoteName(column));

/** Counts the values in a column that are not null. For a large table the result is an estimate. */
async function countIn(client: pg.Client, table: string, column: string): Promise<number> {
  const { rows } = await client.query<{ count: number }>(
    `with sample as (select least(1, ${countedPages} * 8192.0 / greatest(1, sum(pg_relation_size(r)))) as share
       from unnest(pgquorum.tree_of($1::regclass)) r)
     select round(count(t.${column}) / (select share from sample))::float8 as count
     from ${table} t tablesample system (100 * (select share from sample))`,
    [table],
  );
  return rows[0]!.count;
}
