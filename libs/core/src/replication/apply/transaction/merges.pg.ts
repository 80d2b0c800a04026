/** Completes the merges that a batch has planned (plan-merge.ts). Call it while the rows are locked. */
import type { RowDelta } from '../../../model/changes/change.ts';
import type { NodeNumber } from '../../../model/clocks/dot.ts';
import { jsonbArray } from '../../../postgres/binary-array.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import type { CollectionStatements } from '../target/collection-statements.pg.ts';
import { ConcurrentLocalWrite } from '../target/outcomes.ts';
import { imageWith } from '../target/target-table.ts';
import { completeRows } from './kept-values.pg.ts';
import type { Planned } from './key-work.ts';
import { chosenValues, withMerge } from './plan-merge.ts';
import { drawSql } from './statements.ts';

/** Adds each merge to the writes of its key. Returns the plans, in which these merges are now the winners. */
export async function completeMerges(
  statements: CollectionStatements,
  planned: readonly Planned[],
): Promise<Planned[]> {
  const pending = planned.filter(({ merge }) => merge !== undefined);
  if (pending.length === 0) return [...planned];
  const [drawn, rows] = await awaitAll([
    statements.session.run<{ number: NodeNumber; counter: number }>('draw', drawSql, [
      pending.length,
      jsonbArray(pending.map(({ merge }) => JSON.stringify(merge!.seen))),
    ]),
    rowsOf(statements, pending),
  ]);
  const completed = new Map(
    pending.map((plannedKey, at): [Planned, Planned] => {
      const { number: origin, counter } = drawn.rows[at]!;
      const { plan, write, row } = withMerge(
        { plan: plannedKey.plan, merge: plannedKey.merge! },
        plannedKey.work.writes,
        {
          row: rows[at]!,
          dot: { origin, counter },
        },
      );
      plannedKey.work.writes.push(write);
      return [plannedKey, { ...plannedKey, plan, rows: [...plannedKey.rows, row], isOwn: true }];
    }),
  );
  return planned.map((plannedKey) => completed.get(plannedKey) ?? plannedKey);
}

/** Returns the merged rows. Reads from the table only missing keys, and counters to which a merge adds an amount. */
async function rowsOf(
  statements: CollectionStatements,
  pending: readonly Planned[],
): Promise<(RowDelta | null)[]> {
  const { table } = statements;
  const written = table.columns.filter(({ generated }) => !generated);
  const image = imageWith(table, written);
  const chosen = pending.map(({ merge, rows, work: { key } }) => {
    const row = chosenValues(merge!, rows, image);
    const isWanted = (at: number): boolean => {
      const { name, isKey } = row!.table.columns[at]!;
      return row!.values[at] === undefined && (isKey || merge!.amounts.has(name));
    };
    const values = row?.values.map((_, at) => (isWanted(at) ? undefined : null)) ?? [];
    return {
      row,
      isWanted,
      query: values.includes(undefined) && { key, row: { table: row!.table, values } },
    };
  });
  const found = await completeRows(
    statements,
    chosen.flatMap(({ query }) => query || []),
  );
  return chosen.map(({ row, isWanted, query }) => {
    if (query === false) return row;
    const local = found.get(query);
    if (local === undefined) throw new ConcurrentLocalWrite('the row of a merge is gone');
    return { ...local, values: row!.values.map((value, at) => (isWanted(at) ? local.values[at] : value)) };
  });
}
