/** Moves the sequences of a table beyond the restored rows, so that the next insert finds its number unused. */
import type pg from 'pg';
import { quoteName, quoteTable, type TableName } from '#core/postgres/identifier.ts';
import { inspectTable } from '#core/ddl/index.pg.ts';
import { isRanged, openEnd } from '#core/ddl/index.ts';

/**
 * Removes the upper limit of sequences that the dump limits to the range of the dumped node. The restored rows have
 * values from the ranges of all nodes. Must run in a transaction.
 */
export async function openRanges(client: pg.Client, table: TableName): Promise<void> {
  for (const { sequence } of (await inspectTable(client, '', table)).table!.columns)
    if (sequence !== null && isRanged({ increment: BigInt(sequence.increment), max: BigInt(sequence.max) }))
      await client.query(`alter sequence ${quoteTable(sequence)} maxvalue ${openEnd(sequence.type)}`);
}

export interface UsedNumber {
  /** The SQL name of the sequence. */
  readonly sequence: string;
  readonly highest: string;
}

/**
 * For each sequence of `table`, returns the highest number that is used in the tables `from`. These tables have some of
 * the columns of `table`. Must run in a transaction.
 */
export async function usedNumbers(
  client: pg.Client,
  table: TableName,
  from: readonly {
    readonly name: string;
    readonly columns: readonly string[];
    /** Maps a column of `table` to its name in this table, if the names differ. */
    readonly nameOf?: (column: string) => string;
  }[],
): Promise<UsedNumber[]> {
  const used: UsedNumber[] = [];
  for (const { name, baseType, sequence } of (await inspectTable(client, '', table)).table!.columns) {
    if (sequence === null || !/^int[248]$/.test(baseType)) continue;
    for (const source of from.filter(({ columns }) => columns.includes(name))) {
      const column = quoteName(source.nameOf?.(name) ?? name);
      const { rows } = await client.query<{ highest: string | null }>(
        `select max(${column})::text as highest from ${source.name} where ${column} <= $1::bigint`,
        [sequence.max],
      );
      const { highest } = rows[0]!;
      if (highest !== null) used.push({ sequence: quoteTable(sequence), highest });
    }
  }
  return used;
}

/**
 * Advances each sequence past the used numbers. A sequence moves by a multiple of its increment, so each node keeps its
 * share of the numbers. It moves `margin` extra steps, because users may call `nextval` at the same time.
 */
export async function advanceSequences(
  client: pg.Client,
  used: readonly UsedNumber[],
  margin: number,
): Promise<void> {
  for (const { sequence, highest } of used)
    await client.query(
      `select setval(s.seqrelid, least(s.seqmax,
         q.last_value + (ceil(($2::numeric - q.last_value) / s.seqincrement) + $3) * s.seqincrement)::bigint)
       from ${sequence} q, pg_sequence s where s.seqrelid = $1::regclass and s.seqincrement > 0
         and $2::numeric <= s.seqmax
         and ($2::numeric > q.last_value or $2::numeric = q.last_value and not q.is_called)`,
      [sequence, highest, margin],
    );
}
