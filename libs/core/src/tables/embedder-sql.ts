/**
 * The SQL that tracks which rows need an embedding from the embedder, whichever client has written them. Pure.
 *
 * A row waits for its embedding if it has a text, and a vector column that the embedder fills is null. The row itself
 * thus shows whether it waits, so this fact is replicated, backed up and restored with the row. A trigger sets the
 * vector columns to null when the text changes. So no row ever has the embedding of another text.
 *
 * pgquorum.embedding_queue is only an index of the rows that wait. Each node keeps its own, also for the rows that
 * replication writes. Invariant: once the node has scanned the table, each row that waits has an entry.
 *
 * The embedder's own write gives way to every concurrent write of a user, so it may never last in a row that is written
 * all the time. For such a row, each replica gets the embedding as an offer, in pgquorum.embedding_offer. The trigger
 * adds it to each update that leaves the text alone. All concurrent writes then have the embedding, whichever wins.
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
import { keyFormats } from './key-types.ts';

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

export const digestSql = (text: string): string => `encode(sha256(convert_to(${text}, 'UTF8')), 'base64')`;

/** SQL: whether the row with this alias has a text that is not blank. */
export const hasTextSql = (table: CollectionTable, alias: string): string =>
  `${textSql(table, alias)} ~ E'[^ \\t-\\r]'`;

/** SQL: whether the row with this alias has a text but lacks an embedding. */
export function waitsSql(table: CollectionTable, alias: string): string {
  const lacking = embeddedOf(table).columns.map(({ name }) => `${alias}.${quoteNameInBody(name)} is null`);
  return `((${lacking.join(' or ')}) and ${hasTextSql(table, alias)})`;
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

/** The setting lists the hashes of the embeddings that this transaction has taken from offers. */
const takenSql = `current_setting('pgquorum.taken_offers', true)`;
/**
 * Each offer that a transaction takes copies the setting, so their number is limited. The other rows go on waiting for
 * the embedder or for the next update.
 */
export const offersTakenMax = 500;
const digestLength = 44;

/**
 * SQL: whether a vector column has changed only because the trigger has taken an offer. A table with merged columns
 * must not count that as a change by the user, which could win against a concurrent change of the text.
 */
export const isFromOfferSql = (before: string, after: string): string =>
  `(${before} is null and ${takenSql} <> '' and strpos(${takenSql}, ${digestSql(`${after}::text`)}) > 0)`;

function takeOfferSql(table: CollectionTable, name: string, oldKey: string): string {
  const column = quoteNameInBody(name);
  return `  if old.${column} is null and new.${column} is null then
    select o.digest, o.embedding into __offer from pgquorum.embedding_offer o
    where o.collection = ${quoteText(table.collection)} and o.key = ${oldKey}
      and o.column_name = ${quoteTextInBody(name)};
    if found and __offer.digest = ${digestSql(textSql(table, 'old'))}
      and octet_length(concat(${takenSql})) < ${offersTakenMax * digestLength} then
      new.${column} := __offer.embedding;
      perform set_config('pgquorum.taken_offers', concat(${takenSql}, ${digestSql('__offer.embedding')}), true);
    end if;
  end if;`;
}

/**
 * Creates or replaces the trigger that removes an embedding when its text changes, unless the statement also sets a new
 * embedding. The statements wait for open transactions that have written to the table. If the text is a generated
 * column, the trigger compares its source columns instead, because Postgres computes it only after BEFORE triggers.
 * `oldKey` is the SQL for the text of the key of the row `old`.
 */
export function textTriggerStatements(
  table: CollectionTable,
  { ownRole, oldKey }: Readonly<Record<'ownRole' | 'oldKey', string>>,
): string[] {
  const name = textFunctionName(table);
  if (table.embedded === undefined) return [`drop function if exists ${name}() cascade`];
  const removals = table.embedded.columns.map((column) => {
    const [before, after] = ['old', 'new'].map((row) => `${row}.${quoteNameInBody(column.name)}`);
    return `    if row(${after})::record *= row(${before})::record then ${after} := null; end if;`;
  });
  return [
    `create or replace function ${name}() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off${keyFormats(table.key.map(({ type }) => type))} as $body$
declare
  __has_new_text boolean;
  __offer record;
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = ${quoteText(ownRole)} then return new; end if;
  if not (${hasColumnsSql(table)}) then return new; end if;
  if cardinality(${sourcesSql(table)}) = 0 then
    __has_new_text := ${textSql(table, 'new')} is distinct from ${textSql(table, 'old')};
  else
    __has_new_text := exists (select from to_jsonb(old) o, to_jsonb(new) n, unnest(${sourcesSql(table)}) s
      where o -> s <> n -> s);
  end if;
  if __has_new_text then
${removals.join('\n')}
    return new;
  end if;
${table.embedded.columns.map((column) => takeOfferSql(table, column.name, oldKey)).join('\n')}
  return new;
end
$body$`,
    `comment on function ${name}() is 'Keeps the embeddings of collection ${table.collection} true to their texts.'`,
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
 *
 * A serializable transaction reads neither the table nor the queue, because that would make unrelated transactions
 * fail (trigger.ts). It queues all these keys, and `checkEntries` later removes those that need no embedding.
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
  const isSerializable = `(current_setting('transaction_isolation') = 'serializable')`;
  return `  if ${hasColumnsSql(table)} then
    if ${waiting.map((from) => `exists (select ${from})`).join(' or ')} then
      with touched as materialized (
        select ${key.text} as key, ${key.shard} as shard,
          case when ${isSerializable} then true else (
            select ${waitsSql(table, 't')}
            from ${quoteTable(tableNameOf(table))} t where ${sameKeySql(table, 't', 'k')}) end as waits
        from (select distinct ${keyColumnsSql(table)} from (${changed}) changed) k
      ), done as (
        delete from pgquorum.embedding_queue q where not ${isSerializable} and q.collection = ${collection}
          and q.key = any (array(select u.key from touched u where u.waits is not true))
      )
      insert into pgquorum.embedding_queue (collection, key, shard)
      select ${collection}, u.key, u.shard from touched u where u.waits
      on conflict (collection, key) do update set due_at = excluded.due_at, failures = 0, error = null;
    end if;
  end if;\n`;
}
