/**
 * Vector indexes of attached tables, on nodes that get their rows from other nodes. These indexes are built after the
 * rows have arrived, because adding rows to an existing index one after the other takes many times as long. When attach
 * creates a table, it stores the definitions of the indexes in the same transaction. The attach job builds them later.
 * If the table is detached before that, the definitions stay stored.
 *
 * If the owner has created the table on a node, the indexes there stay as they are.
 */
import type pg from 'pg';
import { buildIndex, dropUnfinished } from '../../collections/build-index.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { attempt } from '../../postgres/transaction.pg.ts';
import type { ExistingTable, TableIndex, TableName } from './existing-table.ts';
import { isVectorIndex } from './table-ddl.ts';

type LaterIndex = Pick<TableIndex, 'name' | 'definition'>;

/**
 * Must run in the transaction that has created the table. Creates each index once while the table is empty, to check
 * that this is possible.
 */
export async function putOffIndexes(client: pg.Client, table: ExistingTable): Promise<void> {
  // The OID may have belonged to a table that does not exist any more.
  await client.query(
    'delete from pgquorum.later_index l where l.relation = $1::regclass or not exists (select from pg_class c ' +
      'where c.oid = l.relation)',
    [quoteTable(table)],
  );
  for (const { name, definition } of table.indexes.filter(isVectorIndex)) {
    await client.query(definition);
    await client.query(`drop index ${quoteTable({ schema: table.schema, name })}`);
    await client.query(
      'insert into pgquorum.later_index (relation, name, definition) values ($1::regclass, $2, $3)',
      [quoteTable(table), name, definition],
    );
  }
}

/** Returns the stored definitions for the table on this node. */
export async function laterIndexes(client: pg.Client, table: TableName): Promise<LaterIndex[]> {
  const { rows } = await client.query<LaterIndex>(
    'select l.name, l.definition from pgquorum.later_index l where l.relation = to_regclass($1) order by l.name',
    [quoteTable(table)],
  );
  return rows;
}

/** Returns true if the index is stored here, to be built later. `table` must be quoted. */
export async function isPutOff(
  client: pg.Client,
  { table, name }: { readonly table: string; readonly name: string },
): Promise<boolean> {
  const { rows } = await client.query(
    'select from pgquorum.later_index l where l.relation = to_regclass($1) and l.name = $2',
    [table, name],
  );
  return rows.length > 0;
}

/** Builds the stored indexes. May be repeated. No other process may do this at the same time. */
export async function buildLaterIndexes(client: pg.Client, table: TableName): Promise<void> {
  // The definitions were read with this search path. All names in them are qualified or belong to the system.
  await client.query('set search_path = pg_catalog');
  for (const index of await laterIndexes(client, table)) await build(client, table, index);
}

/**
 * Builds the stored indexes if the table is still empty, because then they cost nothing. So a detached table is the
 * same as on the other nodes. Must run in a transaction that has locked the table.
 */
export async function indexIfEmpty(client: pg.Client, table: TableName): Promise<void> {
  await client.query('set local search_path = pg_catalog');
  const later = await laterIndexes(client, table);
  if (later.length === 0) return;
  const { rows } = await client.query(`select from ${quoteTable(table)} limit 1`);
  if (rows.length === 0) for (const index of later) await build(client, table, index, 'in transaction');
}

async function build(
  client: pg.Client,
  table: TableName,
  { name, definition }: LaterIndex,
  how?: 'in transaction',
): Promise<void> {
  const index = { table: quoteTable(table), schema: table.schema, name, statement: definition };
  const { rows } = await client.query(
    `select from pg_index i where i.indrelid = to_regclass($1) and i.indisvalid and i.indisready
       and substring(pg_get_indexdef(i.indexrelid) from ' USING .*') = substring($2 from ' USING .*')`,
    [index.table, definition],
  );
  const work = (): Promise<unknown> =>
    rows.length > 0 ? dropUnfinished(client, index, how) : buildIndex(client, index, how);
  try {
    if (how === undefined) await work();
    else {
      const failure = await attempt(client, work);
      if (failure !== null) throw failure;
    }
  } catch (cause) {
    if (!isOfNothing(cause)) throw cause;
  }
  await client.query(
    'delete from pgquorum.later_index l where l.relation = to_regclass($1) and l.name = $2',
    [index.table, name],
  );
}

/** Somebody has dropped or renamed the column in the meantime, so the index can never be built. */
const isOfNothing = (cause: unknown): boolean => hasCondition(cause, 'undefined_column', 'undefined_object');
