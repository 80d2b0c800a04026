/**
 * Creates the tables of pgquorum's own collections on a joining node, including what users have added to them on other
 * nodes. Columns must exist before the first row. Everything else is created when all rows are there, because a
 * constraint may refer to another collection, or may not hold for old rows.
 *
 * Grants are not copied. Row-level security is not copied either, because it may depend on grants.
 */
import type pg from 'pg';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { tableNameOf, type CollectionTable } from '../../tables/definition.ts';
import type { ExistingTable } from './existing-table.ts';
import { isBuiltSeparately } from '../../tables/indexes.ts';
import { inspectTable } from './inspect-table.pg.ts';
import { deferredIndexes } from '../indexes/deferred.pg.ts';
import { reconcileIndexes, type ReconcileOptions } from '../indexes/reconcile.pg.ts';
import { createLikeStatements, isVectorIndex } from './table-ddl.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteName, quoteTable, type TableName } from '../../postgres/identifier.ts';
import { attempt } from '../../postgres/transaction.pg.ts';

export interface Addition {
  /** `reference`: a foreign key. */
  readonly kind: 'constraint' | 'index' | 'reference';
  readonly table: TableName;
  readonly name: string;
  readonly statement: string;
}

/**
 * Returns the statements that create the table with its columns, key and comments. Must run in a transaction on the
 * node that has the table.
 */
export async function tableLike(like: pg.Client, table: CollectionTable): Promise<string[]> {
  return createLikeStatements(await inspect(like, table));
}

/**
 * Returns the constraints, indexes and foreign keys, in an order in which they can be created. Must run in a
 * transaction.
 */
export async function additionsOf(
  peer: pg.Client,
  collections: readonly CollectionRow[],
): Promise<Addition[]> {
  const additions: Addition[] = [];
  const references: Addition[] = [];
  for (const { table } of collections) {
    const found = await inspect(peer, table);
    const target = quoteTable(found);
    const constraint = (
      kind: Addition['kind'],
      { name, definition }: { name: string; definition: string },
    ): Addition => ({
      kind,
      table: tableNameOf(table),
      name,
      statement: `alter table ${target} add constraint ${quoteName(name)} ${definition}`,
    });
    additions.push(
      ...found.constraints.map((tableConstraint) => constraint('constraint', tableConstraint)),
      ...found.indexes
        .filter(({ name }) => !isBuiltSeparately(table, name))
        .map(({ name, definition }): Addition => {
          return { kind: 'index', table: tableNameOf(table), name, statement: definition };
        }),
    );
    references.push(...found.foreignKeys.map((foreignKey) => constraint('reference', foreignKey)));
  }
  return [...additions, ...references];
}

/**
 * Returns the vector indexes of attached tables. The owner creates these tables on a joining node without vector
 * indexes, so that rows can be copied fast. Must run in a transaction.
 */
export async function vectorIndexesOf(
  peer: pg.Client,
  collections: readonly CollectionRow[],
): Promise<Addition[]> {
  const additions: Addition[] = [];
  for (const { table } of collections) {
    const { table: found } = await inspectTable(peer, '', { schema: table.schema, name: table.table });
    if (found === null) continue; // the owner has dropped the table there
    // A partitioned table is created with its indexes, because Postgres cannot build them concurrently there.
    const built = found.kind === 'p' ? [] : found.indexes.filter(isVectorIndex);
    const indexes = built.map(({ name, definition }) => ({ name, statement: definition }));
    // If attach has created the table, some indexes may not be built yet.
    for (const { name, statement } of [...indexes, ...(await deferredIndexes(peer, found))])
      additions.push({ kind: 'index', table: tableNameOf(table), name, statement });
  }
  return additions;
}

async function inspect(client: pg.Client, table: CollectionTable): Promise<ExistingTable> {
  const { table: found } = await inspectTable(client, '', { schema: table.schema, name: table.table });
  if (found !== null) return found;
  throw new PgquorumError('schema_drift', `the table of collection ${table.collection} no longer exists`);
}

/** Creates the constraint or index. Returns false, and does nothing, if the table has it already. */
export async function createAddition(
  client: pg.Client,
  { kind, table, name, statement }: Addition,
  options?: ReconcileOptions,
): Promise<boolean> {
  if (kind === 'index')
    return reconcileIndexes(client, table, [{ kind: 'present', name, statement }], options);
  const { rows } = await client.query(
    'select from pg_constraint where conrelid = $1::regclass and conname = $2',
    [quoteTable(table), name],
  );
  if (rows.length === 0) await client.query(statement);
  return rows.length === 0;
}

/** Sends the statements together, so they cost one round trip. If one fails, the rest do not run. */
export async function runAll(client: pg.Client, statements: readonly string[]): Promise<void> {
  // The line break comes before the semicolon, because a statement may end with a `--` comment.
  if (statements.length > 0) await client.query(statements.join('\n;'));
}

/**
 * Tries to create the tables and their additions on a database that is to join, and returns what fails. `client` must
 * be in a transaction that is rolled back afterwards. `like` must be in a transaction on the node that has the tables.
 */
export async function tryTables(
  client: pg.Client,
  like: pg.Client,
  collections: readonly CollectionRow[],
): Promise<string[]> {
  const problems: string[] = [];
  const isMade = async (what: string, statements: readonly string[]): Promise<boolean> => {
    const failure = await attempt(client, () => runAll(client, statements));
    if (failure !== null)
      problems.push(
        `${what} cannot be created in the same way as on the other nodes: ${(failure as Error).message}`,
      );
    return failure === null;
  };
  const made: CollectionRow[] = [];
  for (const collection of collections) {
    const { table } = collection;
    const target = quoteTable({ schema: table.schema, name: table.table });
    if (await isMade(`the table ${target}`, await tableLike(like, table))) made.push(collection);
  }
  for (const { kind, name, table, statement } of await additionsOf(like, made))
    await isMade(`${kind} ${quoteName(name)} of ${quoteTable(table)}`, [statement]);
  return problems;
}
