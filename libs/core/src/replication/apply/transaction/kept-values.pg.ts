/**
 * Reads, from the local rows, the values that deltas have left out. Usually nobody needs these values, because an
 * update of the other columns keeps them. Call it while the rows are locked, and before anything is written.
 */
import { keyText, type KeyTexts, type RowDelta, type RowImage } from '../../../model/changes/change.ts';
import type { CollectionStatements } from '../target/collection-statements.pg.ts';
import { matchColumns } from '../target/target.pg.ts';
import { keptValuesSql } from './statements.ts';

/**
 * The size of a batch says nothing about the size of the values that it left out, so these values have a limit of their
 * own.
 */
const keptBytesMax = 32 * 1024 * 1024;

/** Rows that have the same table and leave out the same columns can share a statement. */
export function groupByColumns<T>(items: readonly T[], rowOf: (item: T) => RowDelta): T[][] {
  const leftOut = (item: T): string =>
    rowOf(item)
      .values.map((value) => (value === undefined ? 1 : 0))
      .join('');
  return [...Map.groupBy(items, (item) => rowOf(item).table).values()].flatMap((group) => [
    ...Map.groupBy(group, leftOut).values(),
  ]);
}

/** Completes the deltas to whole rows. Rows beyond `bytesMax` are missing in the result. */
export async function completeRows<T extends { readonly key: KeyTexts; readonly row: RowDelta }>(
  statements: CollectionStatements,
  deltas: readonly T[],
  bytesMax = keptBytesMax,
): Promise<Map<T, RowImage>> {
  const { session, table } = statements;
  const width = table.key.length;
  const whole = new Map<T, RowImage>();
  let bytesLeft = bytesMax;
  for (const group of groupByColumns(deltas, ({ row }) => row)) {
    const { table: image, values } = group[0]!.row;
    const kept = matchColumns(table, image).filter((_, at) => values[at] === undefined);
    const { rows } = await session.client.query<unknown[]>({
      text: keptValuesSql(table, kept),
      values: [...statements.keyArrays(group.map(({ key }) => key)), bytesLeft],
      rowMode: 'array',
    });
    const found = new Map(
      rows.map((row) => [keyText(row.slice(0, width) as string[]), row.slice(width) as (Buffer | null)[]]),
    );
    for (const value of [...found.values()].flat()) bytesLeft -= value?.length ?? 0;
    for (const delta of group) {
      const local = found.get(keyText(delta.key))?.values();
      if (local === undefined) continue;
      const filled = delta.row.values.map((value) => (value === undefined ? local.next().value! : value));
      whole.set(delta, { table: image, values: filled });
    }
  }
  return whole;
}
