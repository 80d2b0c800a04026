/** The description of a collection's table on the target node, for building statements. Pure. */
import type { StampedTable } from '../../../collections/unversioned-rows.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import type { TypeShape } from './type-shape.ts';

export interface TargetColumn {
  readonly name: string;
  /** Type name without schema, as in a TableImage. For a domain, the name of its base type. */
  readonly type: string;
  readonly typeOid: number;
  /** Schema-qualified and quoted, for casts. */
  readonly sqlType: string;
  /** The type's binary output function, schema-qualified. */
  readonly send: string;
  /**
   * Values of this type are sent as one parameter each. Postgres has no arrays of arrays, and `unnest` splits
   * composites into columns.
   */
  readonly goesAlone: boolean;
  readonly generated: boolean;
  /** What to write if the table on the origin lacks this column. */
  readonly missing: Missing;
  /** Set if binary values of this type contain type oids. */
  readonly shape: TypeShape | null;
  /**
   * Set if values come as text because they name database objects (namesObjectsSql). Maps the texts of the current
   * transaction to the binary values on this node.
   */
  readonly named: Map<string, Buffer> | null;
}

/**
 * Either the column is filled with a constant, which is the same on all nodes that add the column with the same
 * statement. Or its value cannot be known, which is schema drift.
 */
export type Missing =
  { readonly kind: 'fill'; readonly sql: string } | { readonly kind: 'drift'; readonly why: string };

export interface TargetTable extends StampedTable {
  readonly columns: readonly TargetColumn[];
  /** The epoch of the collection that has these columns: see collections/epoch.ts. */
  readonly epoch: number;
  /** See columnsMarkSql. */
  readonly columnsMark: string;
  /** Whether rows can be added by `copy`. */
  readonly copyable: boolean;
  /** Whether the table has unique columns besides its key. */
  readonly otherUnique: boolean;
  /** Whether losers stay open as siblings here and are published to other nodes. */
  readonly keepsSiblings: boolean;
}

/* Decides the value of a column that exists here but not on the origin of a row. */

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
