/** Reads the collections of one node. ddl/create/ creates, changes and drops them. */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { hasCondition } from '../postgres/sqlstate.ts';
import { quoteName } from '../postgres/identifier.ts';
import { editionBytesSql } from './index-state.ts';
import { locks } from '../postgres/locks.ts';
import { readWhole } from '../postgres/connect.pg.ts';
import { type ShardMap } from '../model/shards/entry.ts';
import {
  type CollectionDefinition,
  type CollectionTable,
  type KeyColumn,
  definedInTable,
} from './definition.ts';
import { widestType } from './key-types.ts';
import { columnsFrom } from '../postgres/columns.pg.ts';
import { writersSql, type Writers } from './writers.ts';

export interface CollectionRow {
  readonly name: string;
  readonly table: CollectionTable;
  readonly definition: CollectionDefinition;
  readonly createdAt: Date;
  /** Distinguishes the collection from earlier ones of the same name. */
  readonly epoch: number;
  /** The shard map, as the queried node has it. Undefined if every node holds every shard. */
  readonly map?: ShardMap;
  /** The writer of each shard, as the queried node knows it. Undefined unless the collection is leased. */
  readonly writers?: Writers;
  /** The columns of an attached table on the queried node, with their types. Undefined for other tables. */
  readonly columns?: Readonly<Record<string, string>>;
}

interface Queryable {
  query<R extends pg.QueryResultRow>(
    query: string | pg.QueryConfig,
    values?: unknown[],
  ): Promise<pg.QueryResult<R>>;
}

/**
 * Key types are read from the version table, because the collection's own table may have been dropped or renamed on the
 * queried node.
 */
const ofKeySql = (fact: 'plainType' | 'collationName'): string =>
  `(select array_agg(a."${fact}" order by k.place) from unnest(c.key_columns) with ordinality k(name, place)
    join ${columnsFrom(fact)} a on a.relation = to_regclass(format('pgquorum.%I', 'version_' || c.name))
      and a.name = pgquorum.version_key_name(k.name)::name)`;

const listSql = `select c.name, c.table_schema, c.table_name, c.key_columns, c.definition, c.created_at,
  (select o.epoch::float8 from pgquorum.reconciled o where o.collection = c.name) as epoch,
  ${ofKeySql('plainType')} as key_types, ${ofKeySql('collationName')} as key_collations,
  (select jsonb_object_agg(a.name, a."plainType") from ${columnsFrom('plainType')} a
   where a.relation = c.relation and a.name = any(c.key_columns)) as table_types,
  case when c.definition ? 'attached' then (select jsonb_object_agg(a.name, format_type(a."typeOid", null))
   from ${columnsFrom('typeOid')} a where a.relation = c.relation) end as columns,
  (select jsonb_agg(jsonb_build_object('collection', m.collection, 'shard', m.shard, 'epoch', m.epoch, 'replicas',
  m.replicas, 'next', m.next) order by m.shard) from pgquorum.shard_map m where m.collection = c.name) as map,
  ${writersSql} as writers
  from pgquorum.collection c`;

interface RawCollection {
  name: string;
  table_schema: string;
  table_name: string;
  key_columns: string[];
  key_types: string[] | null;
  table_types: Record<string, string> | null;
  columns: Record<string, string> | null;
  key_collations: (string | null)[] | null;
  definition: CollectionDefinition;
  created_at: Date;
  epoch: number | null;
  map: ShardMap | null;
  writers: Writers | null;
}

const fromRaw = (row: RawCollection): CollectionRow => ({
  name: row.name,
  definition: row.definition,
  createdAt: row.created_at,
  epoch: row.epoch ?? 0,
  ...(row.map === null ? {} : { map: row.map }),
  ...(row.writers === null ? {} : { writers: row.writers }),
  ...(row.columns === null ? {} : { columns: row.columns }),
  table: {
    collection: row.name,
    schema: row.table_schema,
    table: row.table_name,
    key: row.key_columns.map((name, at): KeyColumn => {
      const collation = row.key_collations?.[at] ?? null;
      const type = row.key_types?.[at] ?? 'text';
      const narrowType = row.table_types?.[name] ?? type;
      return {
        name,
        type,
        ...(narrowType !== type && widestType(narrowType) === type ? { narrowType } : {}),
        ...(collation === null ? {} : { collation }),
      };
    }),
    ...definedInTable(row.definition),
  },
});

export async function listCollections(db: Queryable): Promise<CollectionRow[]> {
  const rows = await db.query<RawCollection>({ name: 'collections', text: `${listSql} order by c.name` });
  return rows.rows.map(fromRaw);
}

export async function readCollection(db: Queryable, name: string): Promise<CollectionRow | null> {
  const rows = await db.query<RawCollection>(`${listSql} where c.name = $1`, [name]);
  return rows.rows[0] ? fromRaw(rows.rows[0]) : null;
}

/**
 * Rows and bytes of a collection on one node. The rows are counted in the version table, without tombstones, and only
 * in the given shards (null: all).
 */
export async function measureCollection(
  client: Pick<pg.ClientBase, 'query'>,
  table: CollectionTable,
  shards: readonly number[] | null,
): Promise<{ rows: number; bytes: string }> {
  const result = await readWhole<{ rows: string; bytes: string }>(
    client,
    `select (select count(*) from pgquorum.${quoteName(`version_${table.collection}`)} v where not v.deleted
      and ($3::int[] is null or v.shard = any($3)))::text as rows,
      (select sum(pg_total_relation_size(t)) + ${editionBytesSql('$4')}
        from unnest(pgquorum.tree_of(to_regclass(format('%I.%I', $1::text, $2::text)))) t)::text as bytes`,
    [table.schema, table.table, shards, table.collection],
  );
  return { rows: Number(result.rows[0]!.rows), bytes: result.rows[0]!.bytes };
}

export const lockCollectionsSql = `select pg_advisory_xact_lock(${locks.collections})`;

/** Locks the collections of the node until the end of the transaction. Only one session at a time may change them. */
export async function lockCollections(client: pg.Client): Promise<void> {
  await client.query(lockCollectionsSql);
}

/** Like `lockCollections`, but returns false instead of waiting. */
export async function tryLockCollections(client: pg.Client): Promise<boolean> {
  const sql = `select pg_try_advisory_xact_lock(${locks.collections}) as held`;
  return (await client.query<{ held: boolean }>(sql)).rows[0]!.held;
}

/** How long `lockBriefly` waits. A migration of a large table may hold the collections lock for hours. */
const lockWithinMs = 5000;

/**
 * Takes the collections lock, through `lock`, for a caller that holds the membership locks. It waits only briefly,
 * because every process that starts meanwhile has to wait for the membership locks. Throws `not_ready` if the lock does
 * not become free in time.
 */
export async function lockBriefly(client: pg.Client, lock: () => Promise<unknown>): Promise<void> {
  await client.query(`set lock_timeout = ${lockWithinMs}`);
  try {
    await lock();
  } catch (cause) {
    if (!hasCondition(cause, 'lock_not_available')) throw cause;
    throw new PgquorumError(
      'not_ready',
      'another request has been changing collections for too long: try again',
      { cause },
    );
  }
  await client.query('reset lock_timeout');
}
