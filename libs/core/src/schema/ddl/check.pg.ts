/**
 * Checks what a statement would do, by running it on an empty copy of the table. The copy disappears with the
 * transaction, so nothing is changed and nobody has to wait.
 */
import type pg from 'pg';
import { dryRun } from '../../postgres/transaction.pg.ts';
import { readCollection, type CollectionRow } from '../../collections/catalog.pg.ts';
import { tableNameOf } from '../../collections/definition.ts';
import { isOfDefinition } from '../../collections/indexes.ts';
import { declaredFacts, describeTableSql } from '../../postgres/columns.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { sqlStateOf } from '../../postgres/sqlstate.ts';
import { isAboutValues } from './nodes.pg.ts';
import { checkShapes, refused, type TableShape } from './rules.ts';
import { parseDdl, sqlOf, type DdlStatement, type RelationName } from './statement.ts';
import { whyNotMerged } from '../tables/merged-columns.pg.ts';

const copy = 'pg_temp.pgquorum_ddl';
const copyName = { schema: 'pg_temp', name: 'pgquorum_ddl' };

const shapeSql = `select coalesce(${describeTableSql(`'${copy}'::regclass`, declaredFacts)}, '[]') as columns,
  (select coalesce(jsonb_agg(pg_get_constraintdef(c.oid) order by 1), '[]') from pg_constraint c
  where c.conrelid = '${copy}'::regclass and c.contype in ('p', 'u', 'x', 'f')) as "unique"`;

/**
 * Returns the collection as this node knows it. Throws `ddl_refused` with the reason if the statement is not allowed.
 */
export async function checkDdl(
  client: pg.ClientBase,
  { collection: name, statement: text }: { readonly collection: string; readonly statement: string },
): Promise<{ readonly statement: DdlStatement; readonly collection: CollectionRow }> {
  const statement = await parseDdl(text);
  const collection = await readCollection(client, name);
  if (collection === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
  if (statement.kind === 'drop-index') await checkIndex(client, collection, statement);
  else {
    checkTable(collection, statement.table);
    await tryOnCopy(client, collection, statement);
  }
  return { statement, collection };
}

function checkTable({ name, table }: CollectionRow, named: RelationName): void {
  if (named.name !== table.table || (named.schema !== null && named.schema !== table.schema))
    throw refused(`the table of collection ${name} is ${table.schema}.${table.table}`);
}

async function tryOnCopy(
  client: pg.ClientBase,
  collection: CollectionRow,
  statement: DdlStatement & { kind: 'alter' | 'create-index' },
): Promise<void> {
  const table = quoteTable(tableNameOf(collection.table));
  await dryRun(client, async () => {
    await client.query(`create temporary table pgquorum_ddl (like ${table} including all) on commit drop`);
    const before = await readShape(client);
    await run(client, sqlOf(statement, copyName));
    checkShapes(
      before,
      await readShape(client),
      collection,
      statement.kind === 'alter' ? statement.converted : [],
    );
    const reason = await whyNotMerged(client, copyName, collection.definition.conflicts);
    if (reason !== null) throw refused(`${reason}; first change the counters or groups of the collection`);
  });
}

const readShape = async (client: pg.ClientBase): Promise<TableShape> =>
  (await client.query<TableShape & pg.QueryResultRow>(shapeSql)).rows[0]!;

/**
 * Runs the statement on the empty copy, so errors are normally about names and types. But an expression in the
 * statement may read values from elsewhere, and the error message must not show them.
 */
async function run(client: pg.ClientBase, text: string): Promise<void> {
  try {
    // Use the extended protocol, in which the server refuses a text with more than one statement.
    await client.query({ text, values: [], queryMode: 'extended' } as pg.QueryConfig);
  } catch (cause) {
    const sqlstate = sqlStateOf(cause);
    if (sqlstate === null) throw cause;
    const detail = isAboutValues(sqlstate)
      ? `a value in the statement is refused (SQLSTATE ${sqlstate})`
      : (cause as Error).message.replaceAll('pgquorum_ddl', 'the table');
    throw new PgquorumError('ddl_refused', detail, { cause });
  }
}

export interface FoundIndex {
  readonly valid: boolean;
  /** The index belongs to the table of the collection, and not to a constraint. */
  readonly ours: boolean;
}

export async function findIndex(
  client: pg.ClientBase,
  { table }: CollectionRow,
  index: string,
): Promise<FoundIndex | null> {
  const { rows } = await client.query<FoundIndex>(
    `select i.indisvalid and i.indisready as valid, i.indrelid = to_regclass($2)
      and not exists (select from pg_constraint c where c.conindid = i.indexrelid) as ours
     from pg_index i join pg_class r on r.oid = i.indexrelid join pg_namespace n on n.oid = r.relnamespace
     where n.nspname = $1 and r.relname = $3`,
    [table.schema, quoteTable({ schema: table.schema, name: table.table }), index],
  );
  return rows[0] ?? null;
}

async function checkIndex(
  client: pg.ClientBase,
  collection: CollectionRow,
  { index, ifExists }: DdlStatement & { kind: 'drop-index' },
): Promise<void> {
  const { name, table, definition } = collection;
  if (index.schema !== null && index.schema !== table.schema)
    throw refused(`indexes of collection ${name} are in schema ${table.schema}`);
  const found = await findIndex(client, collection, index.name);
  if (found === null) {
    if (ifExists) return;
    throw refused(`there is no index ${index.name}`);
  }
  if (!found.ours)
    throw refused(`index ${index.name} does not belong to table ${table.table}, or belongs to a constraint`);
  if (definition.attached === undefined && isOfDefinition(table, index.name))
    throw refused(`index ${index.name} is part of the collection's definition`);
}
