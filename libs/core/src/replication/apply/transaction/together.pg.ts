/**
 * Writes the rows of several tables in one statement. Postgres checks foreign keys at the end of a statement, so this
 * succeeds where no order of the tables does: for example, an order refers to its first line, and the line to its
 * order. The origin wrote these rows in several steps, but only the last state of each row is replicated.
 *
 * The apply transaction tries this after a foreign key has refused its usual statements.
 */
import type { RowImage } from '../../../model/changes/change.ts';
import { arrayOf } from '../../../postgres/binary-array.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import type { CollectionStatements } from '../target/collection-statements.pg.ts';
import { AttemptUnfit } from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { matchColumns, valuesFor } from '../target/target.pg.ts';
import { arraysOf, parametersMax } from './row-writes.pg.ts';
import * as sql from './statements.ts';

/** The rows of one collection. */
export interface TableRows {
  readonly statements: CollectionStatements;
  readonly gone: readonly (readonly string[])[];
  readonly images: readonly RowImage[];
}

interface Part {
  readonly text: string;
  readonly values: readonly unknown[];
}

/** Sends the statement, and the checks that no trigger or foreign key has changed its result. */
export function writeTogether({ client }: ApplySession, tables: readonly TableRows[]): Promise<unknown>[] {
  const removing = tables.filter(({ gone }) => gone.length > 0);
  const removals = removing.map(({ statements, gone }) => ({
    text: sql.deleteRowsSql(statements.table),
    values: statements.keyArrays(gone),
  }));
  const upserts = tables.flatMap(upsertsOf);
  // Removals come first, because they may free unique values.
  const { text, values } = asOneStatement([...removals, ...upserts]);
  if (values.length > parametersMax) throw new AttemptUnfit('the rows do not fit into one statement');
  const written = client.query<{ counts: number[] }>(text, [...values]).then(
    ({ rows }) => {
      if (removing.some(({ gone }, at) => rows[0]!.counts[at] !== gone.length))
        throw new AttemptUnfit('a trigger has prevented a delete');
    },
    (cause: unknown) => {
      // Rules are not supported in such a statement.
      throw hasCondition(cause, 'any_integrity_constraint_violation', 'feature_not_supported')
        ? new AttemptUnfit('the rows do not fit together', { cause })
        : cause;
    },
  );
  const compared = upserts.map(async (upsert) => {
    const differing = await client.query(upsert.compare, [...upsert.values]);
    if (differing.rows.length > 0)
      throw new AttemptUnfit('a trigger or foreign key has changed a written row');
  });
  return [written, ...compared];
}

function upsertsOf({ statements, images }: TableRows): (Part & { readonly compare: string })[] {
  // Turn off `otherUnique`: the upsert for such tables has a `with` of its own, which cannot be nested.
  const table = { ...statements.table, otherUnique: false };
  return [...Map.groupBy(images, (row) => row.table)].map(([image, rows]) => {
    const columns = matchColumns(statements.table, image);
    const rowValues = rows.map((row) => valuesFor(columns, row));
    return columns.some(({ goesAlone }) => goesAlone)
      ? {
          text: sql.upsertValuesSql(table, columns, rowValues.length, 'upsert'),
          compare: sql.compareValuesSql(table, columns, rowValues.length),
          values: rowValues.flat(),
        }
      : {
          text: sql.upsertRowsSql(table, columns, 'upsert'),
          compare: sql.compareRowsSql(table, columns),
          values: arraysOf(rowValues, columns).map(({ elementOid, values }) => arrayOf(elementOid, values)),
        };
  });
}

const quotedOrParameter = /"[^"]*"|'[^']*'|\$(\d+)/g;

/**
 * Joins the parts as CTEs of one statement. They run in the given order, because their counts are read in that order.
 */
function asOneStatement(parts: readonly Part[]): Part {
  let before = 0;
  const named = parts.map(({ text, values }, at) => {
    const shifted = text.replace(quotedOrParameter, (all, number?: string) =>
      number === undefined ? all : `$${Number(number) + before}`,
    );
    before += values.length;
    return `part${at} as (${shifted} returning 1)`;
  });
  const counts = parts.map((_, at) => `(select count(*)::integer from part${at})`);
  return {
    text: `with ${named.join(',\n')} select array[${counts.join(', ')}] as counts`,
    values: parts.flatMap(({ values }) => values),
  };
}
