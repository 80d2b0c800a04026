/** Calculates how many bytes states need, so that no statement reads more than fits into memory. */
import type pg from 'pg';
import { hasGivenKeySql, inVersions, isVersionOfSql, keyedBy } from '../../tables/key-sql.ts';
import { keyTextSql } from '../../tables/trigger.ts';
import type { KeyTexts } from '../../model/changes/change.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { binarySql, type PublishedCollection } from './catalog.pg.ts';

/** Types whose length Postgres knows without decompressing the value. */
const measured = new Set(['text', 'varchar', 'bpchar', 'bytea']);

/**
 * SQL expression for the bytes of the state with version v and row t. Compressed values of types that are not in
 * `measured` have to be decompressed to measure them.
 */
export function stateSizeSql(source: PublishedCollection): string {
  const { collection, columns } = source;
  const values = columns.map((column) => {
    const { name, type } = column;
    const value = `t.${quoteName(name)}`;
    if (measured.has(type)) return `coalesce(octet_length(${value}), 0)`;
    return `coalesce(case when pg_column_compression(${value}) is null then pg_column_size(${value}) else
      octet_length(${binarySql(source, column, 't')}) end, 0)`;
  });
  const key = keyTextSql(inVersions(keyedBy(source)), 'v.');
  const losers = `coalesce((select sum(octet_length(c.loser_row::text)) from pgquorum.conflict c
    where c.collection = ${quoteText(collection)} and c.key = ${key} and c.state = 'open'), 0)`;
  const requests = `coalesce((select sum(80 + octet_length(coalesce(r.clock::text, ''))) from pgquorum.request r
    where r.collection = ${quoteText(collection)} and r.key = ${key}), 0)`;
  return [...values, losers, requests].join(' + ');
}

/**
 * SQL query for keys that are given as one array of texts for each key column. For each key that has a version, it
 * returns the texts k0, k1 and so on, its `place` in the arrays, and the `bytes` of its state.
 */
export function keySizesSql(source: PublishedCollection): string {
  const { keyColumns } = source;
  const keyed = keyedBy(source);
  const names = keyColumns.map((_, at) => `k${at}`).join(', ');
  return `select k.*, ${stateSizeSql(source)} as bytes
    from unnest(${keyColumns.map((_, at) => `$${at + 1}::text[]`).join(', ')}) with ordinality k(${names}, place)
      join pgquorum.${quoteName(`version_${source.collection}`)} v on ${hasGivenKeySql(inVersions(keyed), 'v', 'k')}
      left join ${quoteTable({ schema: source.schema, name: source.table })} t on ${isVersionOfSql(keyed, 'v', 't')}`;
}

/**
 * Splits `wanted` into parts, in the same order, so that the states of a part need at most `bytesMax` bytes. A larger
 * state gets a part of its own. Keys without a version count as zero bytes.
 */
export async function partsBySize<T extends { readonly key: KeyTexts }>(
  client: pg.Client,
  source: PublishedCollection,
  wanted: readonly T[],
  bytesMax: number,
): Promise<T[][]> {
  if (wanted.length < 2) return [[...wanted]];
  const { rows } = await client.query<{ place: number; bytes: string }>(
    `select s.place::int as place, s.bytes::text as bytes from (${keySizesSql(source)}) s`,
    source.keyColumns.map((_, at) => wanted.map(({ key }) => key[at])),
  );
  const sizes = new Map(rows.map(({ place, bytes }) => [place - 1, Number(bytes)]));
  const parts: T[][] = [];
  let left = 0;
  for (const [at, item] of wanted.entries()) {
    const bytes = sizes.get(at) ?? 0;
    if (parts.length === 0 || bytes > left) {
      parts.push([]);
      left = bytesMax;
    }
    parts.at(-1)!.push(item);
    left -= bytes;
  }
  return parts;
}
