/**
 * Builds the SQL that ranks rows by a text. Pure.
 *
 * The ranking functions of Postgres do not know which words are rare, so in a search text "file" would count as much as
 * "urlparse". They also parse the text of every row that matches, and most rows have some word of the search text. So
 * each word is looked up in the index separately. The lookup parses no text, and shows how rare the word is. Only the
 * rows with the rarest words are then parsed, and ranked by BM25.
 *
 * All counts come from rows that meet the conditions of the search. So a score reveals nothing about other rows.
 */
import type { CollectionDefinition, CollectionTable } from '#core/tables/definition.ts';
import { languageSql, wordsOfTable } from '#core/tables/indexes.ts';
import { keyEqualsSql } from '#core/tables/key-sql.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import type { Bind } from '#core/rows/index.ts';
import type { SearchRequest } from './request.ts';

/** If a text has more distinct words than this, only the longest are used. */
const wordsMax = 64;
/** At most this many rows are looked up for each word. A word that occurs in more rows counts little anyway. */
const rowsPerWordMax = 10_000;
/**
 * The number of rows whose text is parsed and ranked, or twice the number that the search asks for if that is more.
 * Parsing takes most of the time.
 */
const rankedRows = 400;
/** The usual parameters of BM25: how soon a repeated word stops counting, and how much a long text loses. */
const k1 = 1.2;
const b = 0.75;
/**
 * Matches a line of dashes, including the characters between them that `websearch_to_tsquery` skips. That function
 * would read each dash as a negation, and fail at more than 32.
 */
const dashes = /-(?:[\s\p{Cc}!&|()<]*-){2,}/gu;

interface Ranking {
  readonly request: SearchRequest;
  /** SQL conditions that the rows must meet, on the table's alias `t`. */
  readonly conditions: readonly string[];
  readonly bind: Bind;
}

/** Returns a query with the columns `key0`, `key1`, … and `relevance`. */
export function rankedSql(
  { table, definition }: { readonly table: CollectionTable; readonly definition: CollectionDefinition },
  { request: { text, textMatch, exact, k }, conditions, bind }: Ranking,
): string {
  const search = definition.textSearch!;
  const source = quoteTable({ schema: table.schema, name: table.table });
  const words = wordsOfTable(table, search, 't.');
  const asked = `${languageSql(search)}, ${bind(textMatch === 'all' ? text!.replace(dashes, ' ') : text)}::text`;
  const keys = table.key.map((_, at) => `key${at}`).join(', ');
  const ofRow = table.key.map(({ name }, at) => `t.${quoteName(name)} as key${at}`).join(', ');
  const atMost = (rows: number): string => `limit ${bind(exact ? null : rows)}::int`;
  // The lookup whose `word` is null finds the rows that have all words, however common each of them is.
  const lookUps =
    textMatch === 'all'
      ? `select null::text as word, websearch_to_tsquery(${asked}) as query`
      : `select word, array_to_tsvector(array[word])::text::tsquery as query from asked
        union all select null, plainto_tsquery(${asked}) where (select count(*) from asked) > 1`;
  // `offset 0` keeps each lookup a separate subquery, even when it has no limit.
  return `with asked as materialized (
      select lexeme as word from unnest(to_tsvector(${asked}))
      order by length(lexeme) desc, lexeme collate "C" limit ${wordsMax}
    ), found as materialized (
      select l.word, r.* from (${lookUps}) l, lateral (select ${ofRow} from ${source} t
        where ${[`${words} @@ l.query`, ...conditions].join(' and ')} ${atMost(rowsPerWordMax)} offset 0) r
    ), weights as materialized (
      select a.word, coalesce(ln(1 + (select count(distinct (${keys})) from found)::float8 / n.rows), 1) as weight
      from asked a left join (select word, count(*) as rows from found group by word) n using (word)
    ), chosen as (
      select ${keys} from found left join weights using (word) group by ${keys}
      order by bool_or(word is null) desc, sum(weight::numeric) desc, ${keys} ${atMost(Math.max(rankedRows, 2 * k))}
    ), parsed as materialized (
      select ${ofRow}, ${words} as words from chosen c join ${source} t on ${isRow(table, 'c')}
    )
    select ${keys}, coalesce((
        select sum(w.weight * ${k1 + 1} * cardinality(u.positions) / (cardinality(u.positions) + ${k1} * p.lengthy))
        from unnest(p.words) u join weights w on w.word = u.lexeme), 0)::float4 as relevance
    from (select *, ${1 - b} + ${b} * length(words)::float8 / greatest(1, avg(length(words)) over ()) as lengthy
      from parsed) p`;
}

/** SQL: the row `t` has the key that `alias` has in `key0`, `key1`, …. */
export const isRow = (table: CollectionTable, alias: string): string =>
  keyEqualsSql(table, 't', (at) => `${alias}.key${at}`);
