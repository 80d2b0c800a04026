/**
 * Searches through the asynchronous index (collections/vector-index.ts). Each index entry has the key of a row and a
 * "code": the row's vector, possibly quantized. The index returns candidates, nearest code first. An entry counts only
 * if its row still has that code and passes the filter. The rows' own vectors then rank the candidates.
 * pgquorum.search_near does the same for SQL. Pure.
 */
import {
  embeddingColumn,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
  type Quantization,
} from '../../collections/definition.ts';
import { keyEqualsSql } from '../../collections/key-sql.ts';
import {
  candidatesPower,
  codeFunction,
  fetchedSql,
  nearestFunction,
} from '../../collections/vector-index.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import type { Bind } from './filter.ts';
import type { SearchRequest } from './request.ts';

/** The edition of the asynchronous index that serves the searches of a node. */
export interface Entries {
  readonly edition: number;
  readonly quantization: Quantization;
  /** With binary quantization: how many candidates a search for ten rows needs. */
  readonly candidates: number;
}

/** A search without a filter reads at most this many entries for each candidate, since entries may be outdated. */
export const readPerCandidate = 8;

/**
 * Returns how many candidates a search needs. `share` is the fraction of the rows that pass the filter. If fewer rows
 * pass, fewer candidates are needed, because fewer rows have a code that only seems near. See
 * bench/vector-index.bench.ts.
 */
export function entryCandidates(
  { k, candidates: asked }: Pick<SearchRequest, 'k' | 'candidates'>,
  { quantization, candidates }: Entries,
  share = 1,
): number {
  if (asked !== null) return Math.max(k, asked);
  if (quantization !== 'binary') return share < 1 ? k : Math.ceil(1.2 * k) + 4;
  return Math.ceil(Math.max(2 * k, candidates * (Math.max(k, 10) / 10) ** 0.75 * share ** candidatesPower));
}

export interface EntryScan {
  readonly entries: Entries;
  /** SQL: the vector to search near. */
  readonly target: string;
  /** The columns to return from the row `t`, and the conditions on it. */
  readonly taken: string;
  readonly conditions: readonly string[];
  /** Returns the SQL for the distance of a vector to the target. */
  readonly distanceOf: (vector: string) => string;
  /** The query reads at most `read` entries, and takes the first `wanted` that are current and pass the filter. */
  readonly read: number;
  readonly wanted: number;
  /**
   * If the query finds fewer distinct rows than this, it returns no rows. With so few candidates, the truly nearest
   * rows may be missing.
   */
  readonly least: number;
  readonly bind: Bind;
}

/** SQL: the candidates with their distances. A row may have the same entry more than once. */
export function candidatesSql(
  { table, definition }: { readonly table: CollectionTable; readonly definition: CollectionDefinition },
  { entries, target, taken, conditions, distanceOf, read, wanted, least, bind }: EntryScan,
): string {
  const { edition, quantization } = entries;
  const order = ['distance', ...table.key.map((_, at) => `key${at}`)].join(', ');
  const equals = quantization === 'binary' || definition.vectorType === 'bit' ? '=' : 'operator(public.=)';
  // `offset 0` forces this order: find the row by its primary key, test the filter, and only then fetch the vector.
  const passing = `select ${taken}, ${distanceOf('w.vector')} as distance
    from ${nearestFunction(edition)}(${target}, ${bind(read)}::int) e,
      lateral (select * from ${quoteTable(tableNameOf(table))} t
        where ${keyEqualsSql(table, 't', (at) => `e.key${at}`)} offset 0) t,
      lateral (select ${fetchedSql(definition, `t.${quoteName(embeddingColumn(table)!)}`)} as vector
        where ${['true', ...conditions].join(' and ')} offset 0) w
    where ${codeFunction(edition)}(w.vector) ${equals} e.code limit ${bind(wanted)}::int`;
  return `select * from (select *, count(*) over () as found
    from (select distinct on (${order}) * from (${passing}) c order by ${order}) c) c
    where found >= ${bind(least)}::int`;
}
