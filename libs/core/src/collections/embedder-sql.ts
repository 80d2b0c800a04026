/**
 * The SQL that tracks which rows need an embedding from the embedder, whichever client has written them. Pure.
 *
 * A row waits for its embedding if it has a text, and a vector column that the embedder fills is null. The row itself
 * thus shows whether it waits, so this fact is replicated, backed up and restored with the row. A trigger sets the
 * vector columns to null when the text changes. So no row ever has the embedding of another text.
 *
 * pgquorum.embedding_queue is only an index of the rows that wait. Each node keeps its own, also for the rows that
 * replication writes. Invariant: once the node has scanned the table, each row that waits has an entry.
 */
import {
  quoteName,
  quoteNameInBody,
  quoteTable,
  quoteText,
  quoteTextInBody,
} from '../postgres/identifier.ts';
import { metadataColumn, tableNameOf, type CollectionTable, type Embedded } from './definition.ts';
import { textTriggerName } from './guard-trigger.ts';
import { keyColumnsSql, sameKeySql } from './key-sql.ts';

/** The table must have an embedder. */
const embeddedOf = (table: CollectionTable): Embedded => table.embedded!;

/** The column that has the text to embed, or the metadata column if the text is a field of the metadata. */
export const textColumnOf = (table: CollectionTable): string =>
  embeddedOf(table).text.column ?? metadataColumn(table) ?? '';

/** SQL: the text of the row with this alias. */
export function textSql(table: CollectionTable, alias: string): string {
  const path = embeddedOf(table).text.field?.split('.');
  const column = `${alias}.${quoteNameInBody(textColumnOf(table))}`;
  const text =
    path === undefined ? `${column}::text` : `${column} #>> array[${path.map(quoteTextInBody).join(', ')}]`;
  return `((${text}) collate "C")`;
}

/** SQL: whether the row with this alias has a text but lacks an embedding. */
export function waitsSql(table: CollectionTable, alias: string): string {
  const lacking = embeddedOf(table).columns.map(({ name }) => `${alias}.${quoteNameInBody(name)} is null`);
  return `((${lacking.join(' or ')}) and ${textSql(table, alias)} ~ E'[^ \\t-\\r]')`;
}

const relationSql = (table: CollectionTable): string =>
  `${quoteTextInBody(quoteTable(tableNameOf(table)))}::regclass`;

const sourcesSql = (table: CollectionTable): string =>
  `pgquorum.text_sources(${relationSql(table)}, ${quoteTextInBody(textColumnOf(table))},
    ${embeddedOf(table).text.field !== undefined})`;

/**
 * SQL: whether the table still has the columns of the embedder. Writes must work even if the owner of the table has
 * dropped these columns.
 */
export function hasColumnsSql(table: CollectionTable): string {
  const vectors = embeddedOf(table).columns.map(({ name: column, vectorType, dimension }) => {
    const wanted = quoteTextInBody(JSON.stringify({ column, vectorType, dimension }));
    return `pgquorum.has_vectors(${relationSql(table)}, ${wanted})`;
  });
  return [`${sourcesSql(table)} is not null`, ...vectors].join('\n    and ');
}

export const textFunctionName = ({ collection }: Pick<CollectionTable, 'collection'>): string =>
  `pgquorum.${quoteName(`watch_text_${collection}`)}`;

/**
 * Creates or replaces the trigger that removes an embedding when its text changes, unless the statement also sets a new
 * embedding. The statements wait for open transactions that have written to the table. If the text is a generated
 * column, the trigger compares its source columns instead, because Postgres computes it only after BEFORE triggers.
 */
export function textTriggerStatements(table: CollectionTable, ownRole: string): string[] {
  const name = textFunctionName(table);
  if (table.embedded === undefined) return [`drop function if exists ${name}() cascade`];
  const removals = table.embedded.columns.map((column) => {
    const [before, after] = ['old', 'new'].map((row) => `${row}.${quoteNameInBody(column.name)}`);
    return `  if row(${after})::record *= row(${before})::record then ${after} := null; end if;`;
  });
  return [
    `create or replace function ${name}() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $body$
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = ${quoteText(ownRole)} then return new; end if;
  if not (${hasColumnsSql(table)}) then return new; end if;
  if cardinality(${sourcesSql(table)}) = 0 then
    if ${textSql(table, 'new')} is not distinct from ${textSql(table, 'old')} then return new; end if;
  elsif not exists (select from to_jsonb(old) o, to_jsonb(new) n, unnest(${sourcesSql(table)}) s
    where o -> s <> n -> s) then return new;
  end if;
${removals.join('\n')}
  return new;
end
$body$`,
    `comment on function ${name}() is 'Removes an embedding of collection ${table.collection} when its text changes.'`,
    `revoke execute on function ${name}() from public`,
    `create or replace trigger ${quoteName(textTriggerName)} before update on ${quoteTable(tableNameOf(table))}
      for each row execute function ${name}()`,
    `alter table ${quoteTable(tableNameOf(table))} enable always trigger ${quoteName(textTriggerName)}`,
  ];
}

/** SQL: the text and the shard of the key `k`. */
export type KeySql = Readonly<Record<'text' | 'shard', string>>;

/**
 * The part of a trigger function that maintains pgquorum.embedding_queue. Whether a key needs an embedding is read from
 * the table, not from the transition tables, because the triggers of nested statements run in any order. A new text
 * clears the error of a queue entry.
 */
export function queueStatements(
  table: CollectionTable,
  event: 'insert' | 'update' | 'delete',
  key: KeySql,
): string {
  const rows = { insert: ['new_rows'], update: ['old_rows', 'new_rows'], delete: ['old_rows'] }[event];
  const waiting = rows.map((transitionTable) => `from ${transitionTable} r where ${waitsSql(table, 'r')}`);
  const [first, second] = waiting.map(
    (from) => `select ${keyColumnsSql(table, 'r.')}, ${textSql(table, 'r')} as __text ${from}`,
  );
  const changed =
    second === undefined ? first : `(${first} except ${second}) union all (${second} except ${first})`;
  const collection = quoteText(table.collection);
  return `  if ${hasColumnsSql(table)} then
    if ${waiting.map((from) => `exists (select ${from})`).join(' or ')} then
      with touched as materialized (
        select ${key.text} as key, ${key.shard} as shard, (select ${waitsSql(table, 't')}
          from ${quoteTable(tableNameOf(table))} t where ${sameKeySql(table, 't', 'k')}) as waits
        from (select distinct ${keyColumnsSql(table)} from (${changed}) changed) k
      ), done as (
        delete from pgquorum.embedding_queue q where q.collection = ${collection}
          and q.key = any (array(select u.key from touched u where u.waits is not true))
      )
      insert into pgquorum.embedding_queue (collection, key, shard)
      select ${collection}, u.key, u.shard from touched u where u.waits
      on conflict (collection, key) do update set due_at = excluded.due_at, failures = 0, error = null;
    end if;
  end if;\n`;
}
