/** Decides the value of a column that exists here but not on the origin of a row. Pure. */
import { PgquorumError } from '../../../platform/errors/error.ts';
import type { Missing, TargetColumn, TargetTable } from './target-table.ts';

/** Literals with casts, as pg_get_expr prints them. They have the same value on every node and at any time. */
const constant = /^\(?(?:-?\d[\d.]*|true|false|null|e?'(?:[^']|'')*'|array\[\])\)?(?:::[\w ."()[\],]+)*$/i;

export interface ColumnFacts {
  readonly identity: boolean;
  readonly notNull: boolean;
  /** Null if there is no default. */
  readonly defaultSql: string | null;
}

export function whenMissing({ identity, notNull, defaultSql }: ColumnFacts): Missing {
  if (identity) return { kind: 'drift', why: 'which is an identity column on this node' };
  if (defaultSql !== null)
    return constant.test(defaultSql)
      ? { kind: 'fill', sql: defaultSql }
      : { kind: 'drift', why: 'whose default on this node has a different value on each node' };
  return notNull
    ? { kind: 'drift', why: 'which does not allow nulls on this node' }
    : { kind: 'fill', sql: 'null' };
}

/** The columns of `table` that are not among the given ones, without generated columns. */
export const missingColumns = (table: TargetTable, given: readonly TargetColumn[]): TargetColumn[] =>
  table.columns.filter((column) => !column.generated && !given.some((one) => one.name === column.name));

/** Throws `schema_drift` if a row with these columns cannot be completed. */
export function checkMissing(table: TargetTable, given: readonly TargetColumn[]): void {
  for (const { name, missing } of missingColumns(table, given))
    if (missing.kind === 'drift')
      throw new PgquorumError(
        'schema_drift',
        `the table on the origin of the change has no column ${name} of ${table.schema}.${table.table}, ` +
          `${missing.why}`,
      );
}
