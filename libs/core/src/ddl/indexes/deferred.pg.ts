/**
 * Vector indexes of attached tables, on nodes that get their rows from other nodes. These indexes are built after the
 * rows have arrived, because adding rows to an existing index one after the other takes many times as long. When attach
 * creates a table, it stores the definitions of the indexes in the same transaction. The attach job builds them later.
 * If the table is detached before that, the definitions stay stored.
 *
 * If the owner has created the table on a node, the indexes there stay as they are.
 */
import type pg from 'pg';
import { quoteTable, type TableName } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { attempt } from '../../postgres/transaction.pg.ts';
import { reconcileIndexes, type ReconcileOptions } from './reconcile.pg.ts';
import type { PresentIndex } from './wanted.ts';

/**
 * Stores the definitions of the indexes. Must run in the transaction that has created the table. Creates each index
 * once while the table is empty, to check that this is possible.
 */
export async function deferIndexes(
  client: pg.Client,
  table: TableName,
  indexes: readonly PresentIndex[],
): Promise<void> {
  // Delete the definitions that dropped tables have left behind. A dropped table may have had the OID of the new one.
  await client.query(
    `delete from pgquorum.deferred_index d
     where d.relation = $1::regclass or not exists (select from pg_class c where c.oid = d.relation)`,
    [quoteTable(table)],
  );
  for (const index of indexes) {
    const { name, statement } = index;
    await reconcileIndexes(client, table, [index, { kind: 'absent', name }], { inTransaction: true });
    await client.query(
      'insert into pgquorum.deferred_index (relation, name, definition) values ($1::regclass, $2, $3)',
      [quoteTable(table), name, statement],
    );
  }
}

export async function deferredIndexes(client: pg.Client, table: TableName): Promise<PresentIndex[]> {
  const { rows } = await client.query<PresentIndex>(
    `select 'present' as kind, d.name, d.definition as statement from pgquorum.deferred_index d
     where d.relation = to_regclass($1) order by d.name`,
    [quoteTable(table)],
  );
  return rows;
}

/** Builds the deferred indexes of the table. May be repeated. No other process may do this at the same time. */
export async function buildDeferredIndexes(
  client: pg.Client,
  table: TableName,
  { inTransaction = false, monitor }: ReconcileOptions = {},
): Promise<void> {
  // The definitions were read with this search path. All names in them are qualified or belong to the system.
  await client.query(`set ${inTransaction ? 'local ' : ''}search_path = pg_catalog`);
  for (const [done, index] of (await deferredIndexes(client, table)).entries()) {
    const build = (): Promise<unknown> =>
      // Accept any name, because the owner may have built the same index by hand.
      reconcileIndexes(client, table, [{ ...index, anyName: true }], {
        inTransaction,
        monitor: monitor && { ...monitor, onProgress: async (share) => monitor.onProgress?.(done + share) },
      });
    const failure = inTransaction ? await attempt(client, build) : await failureOf(build);
    if (failure !== null && !hasCondition(failure, 'undefined_column', 'undefined_object')) throw failure;
    await client.query(
      'delete from pgquorum.deferred_index d where d.relation = to_regclass($1) and d.name = $2',
      [quoteTable(table), index.name],
    );
  }
}

const failureOf = (work: () => Promise<unknown>): Promise<unknown> =>
  work().then(
    () => null,
    (cause: unknown) => cause,
  );

/**
 * Builds the deferred indexes if the table is still empty, because then they cost nothing. So a detached table is the
 * same as on the other nodes. Must run in a transaction that has locked the table.
 */
export async function buildDeferredIfEmpty(client: pg.Client, table: TableName): Promise<void> {
  if ((await deferredIndexes(client, table)).length === 0) return;
  const { rows } = await client.query(`select from ${quoteTable(table)} limit 1`);
  if (rows.length === 0) await buildDeferredIndexes(client, table, { inTransaction: true });
}
