/** Adapts the triggers of a table to the embedder of its collection, and checks that the embedder fits the table. */
import type pg from 'pg';
import { confirmedSql } from '../../changelog/index.pg.ts';
import {
  definedInTable,
  embeddingColumn,
  isEmbeddedAlike,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
  type EmbeddedColumn,
} from '../../tables/definition.ts';
import { textColumnOf, textTriggerStatements } from '../../tables/embedder-sql.ts';
import { keyTextSql } from '../../tables/trigger.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { quoteTable, quoteText } from '../../postgres/identifier.ts';
import { runAll } from './own-tables.pg.ts';

/** The parts of the embedder on which the triggers depend. The endpoint and the model are not among these parts. */
const watchedIn = ({ embedded }: CollectionTable): string | undefined =>
  embedded && JSON.stringify([embedded.text, embedded.columns.map(({ name }) => name)]);

const isPending = ({ embedded }: CollectionTable): boolean =>
  embedded?.columns.some(({ embedder }) => embedder.isPending) ?? false;

/**
 * Updates the triggers, in the transaction that changes the definition. The node then scans the table for rows that
 * need an embedding.
 */
export async function followEmbedder(
  client: pg.Client,
  {
    before,
    after,
    role,
  }: { readonly before: CollectionTable; readonly after: CollectionTable; readonly role: string },
): Promise<void> {
  const started = (after.embedded?.columns ?? []).filter(
    (column) => !isEmbeddedAlike(column, before.embedded?.columns),
  );
  if (isPending(before) && !isPending(after))
    await client.query('update pgquorum.embedding_scan set problem = null where collection = $1', [
      after.collection,
    ]);
  if (started.length === 0 && watchedIn(before) === watchedIn(after)) return;
  const tables = [
    'embedding_scan',
    'embedding_offer',
    ...(after.embedded === undefined ? ['embedding_queue'] : []),
  ];
  await runAll(client, [
    ...textTriggerStatements(after, { ownRole: role, oldKey: keyTextSql(after, 'old.') }),
    ...tables.map((name) => `delete from pgquorum.${name} where collection = ${quoteText(after.collection)}`),
    ...started.flatMap((column) => startStatements(after, column)),
  ]);
}

function startStatements(table: CollectionTable, { name, embedder }: EmbeddedColumn): string[] {
  const collection = quoteText(table.collection);
  const column = quoteText(name);
  // Every node has had the embedder while it was pending. So this node was restored (create/restored-embedders.pg.ts).
  if (!embedder.isPending)
    return [
      `update pgquorum.reconciled r set unwatched = r.unwatched || ${column}::text from pgquorum.node n
       where r.collection = ${collection} and not ${confirmedSql}`,
    ];
  if (name === embeddingColumn(table)) return [];
  // A cancelled move may have used this column name for another model. A restored loser must not have its vector.
  return [
    `update pgquorum.conflict c set loser_row = c.loser_row || jsonb_build_object(${column}, null), applied = true
     where c.collection = ${collection} and c.loser_row ->> ${column} is not null`,
  ];
}

const columnsSql = `select a.name, a."notNull", format_type(pgquorum.base_type(a."typeOid"), null) as type
  from ${columnsFrom('notNull', 'typeOid')} a where a.relation = to_regclass($1)`;

export async function checkEmbedder(
  client: pg.ClientBase,
  original: CollectionTable,
  definition: CollectionDefinition,
): Promise<void> {
  const table = { ...original, embedded: undefined, ...definedInTable(definition) };
  if (table.embedded === undefined) return;
  const { rows } = await client.query<{ name: string; notNull: boolean; type: string }>(columnsSql, [
    quoteTable(tableNameOf(table)),
  ]);
  const { text, columns } = table.embedded;
  const source = rows.find(({ name }) => name === textColumnOf(table));
  if (text.column === undefined && source === undefined)
    throw invalid(
      'embedder.field: the table has no column for metadata; name the column of the text instead',
    );
  if (source === undefined) throw invalid(`embedder.column: the table has no column ${text.column}`);
  if (text.column !== undefined && !/^(text|character.*|(\w+\.)?citext)$/.test(source.type))
    throw invalid(`embedder.column: ${text.column} has the type ${source.type}, and not a type for texts`);
  const required = rows.find(
    ({ name, notNull }) => notNull && columns.some((column) => column.name === name),
  );
  if (required !== undefined)
    throw invalid(
      `embedder: column ${required.name} must allow nulls, because rows get their embedding later`,
    );
}
