/**
 * Refuses a `textSearch` that a node cannot support: the language or the column does not exist there, or the column
 * contains no text.
 */
import type pg from 'pg';
import { invalid } from '../platform/requests/fields.ts';
import { quoteTable } from '../postgres/identifier.ts';
import { hasCondition, type Condition } from '../postgres/sqlstate.ts';
import type { CollectionDefinition, CollectionTable, TextSearch } from './definition.ts';
import { wordsOfTable } from './indexes.ts';

/** There is no such column, there is no such language, or `to_tsvector` does not accept the type. */
const refusals: readonly Condition[] = ['undefined_column', 'undefined_object', 'undefined_function'];

export async function checkTextSearch(
  client: pg.ClientBase,
  table: CollectionTable,
  definition: CollectionDefinition,
): Promise<void> {
  if (definition.textSearch === undefined) return;
  const words = wordsOfTable(table, definition.textSearch, '');
  try {
    await client.query(
      `select ${words} from ${quoteTable({ schema: table.schema, name: table.table })} limit 0`,
    );
  } catch (cause) {
    throw refusedText(cause, definition);
  }
}

/** For a column of the wrong type, Postgres names the type but not the column. */
const reasonOf = (cause: unknown, textSearch: TextSearch): string =>
  hasCondition(cause, 'undefined_function') && 'column' in textSearch
    ? `the column "${textSearch.column}" is not a text column`
    : (cause as Error).message;

/**
 * Converts an error that Postgres reports because of `textSearch` into an error for the caller. Other errors are
 * returned unchanged.
 */
export const refusedText = (cause: unknown, { textSearch }: CollectionDefinition): unknown =>
  textSearch !== undefined && hasCondition(cause, ...refusals)
    ? invalid(`textSearch: ${reasonOf(cause, textSearch)}`)
    : cause;
