/** The description of a collection's table on the target node, for building statements. Pure. */
import type { Column } from '../../../postgres/columns.pg.ts';
import type { StampedTable } from '../../../tables/unversioned-rows.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import type { RowImage, TableImage } from '../../../model/changes/change.ts';
import { receivedSql, type TypeShape } from './type-shape.ts';

export interface TargetColumn extends Column<'name' | 'sqlType' | 'modifier'> {
  /** Type name without schema, as in a TableImage. For a domain, the name of its base type. */
  readonly type: string;
  readonly typeOid: number;
  /** The type's binary output function, schema-qualified. */
  readonly send: string;
  /**
   * True for arrays and composites, whose values are sent as one parameter each, not in one array per column. Postgres
   * has no arrays of arrays, and `unnest` splits composites into columns. Also true for a tsquery, which needs
   * `parameterSql`.
   */
  readonly goesAlone: boolean;
  readonly generated: boolean;
  /** `generated always as identity`, outside the key. No update may assign it: see `renumberRowsSql`. */
  readonly isFixed: boolean;
  /** What to write if the table on the origin lacks this column. */
  readonly missing: Missing;
  /** Set if binary values of this type must be changed for this node. */
  readonly shape: TypeShape | null;
  /**
   * Set if values arrive as text because they name database objects (namesObjectsSql). Maps each such text in the
   * current transaction to its binary value on this node.
   */
  readonly named: Map<string, Buffer> | null;
}

/** SQL: the value of the column that is passed as the parameter with this number. */
export const parameterSql = ({ shape, sqlType }: TargetColumn, number: number): string =>
  receivedSql(shape, `$${number}::${sqlType}`, sqlType);

/**
 * The value of a column that an incoming row lacks. `fill`: a constant, which is the same on all nodes that add the
 * column with the same statement. `drift`: the value cannot be known, which is schema drift.
 */
export type Missing =
  /** `value` is in binary format. Without it, the default of the column gives the value. */
  | { readonly kind: 'fill'; readonly sql: string; readonly value?: Buffer | null }
  | { readonly kind: 'drift'; readonly why: string };

export interface TargetTable extends StampedTable {
  readonly columns: readonly TargetColumn[];
  /** The epoch of the collection that has these columns: see tables/epoch.ts. */
  readonly epoch: number;
  /** A fingerprint of the table's columns, to detect that the table was altered. See columnsFingerprintSql. */
  readonly columnsFingerprint: string;
  /** Whether rows can be added by `copy`. */
  readonly copyable: boolean;
  /**
   * Whether the table has a unique index besides the key, or equal keys can be spelled differently (1.0 and 1.00).
   * Partial indexes and indexes on expressions do not count.
   */
  readonly otherUnique: boolean;
  /** The deferrable unique constraints. `same` is an SQL condition: the rows `t` and `o` violate the constraint. */
  readonly deferrable: readonly { readonly name: string; readonly same: string }[];
  /**
   * Whether the losers of conflicts are kept as siblings: they stay open until a user resolves them, and are sent to
   * other nodes.
   */
  readonly keepsSiblings: boolean;
}

/* The functions below decide the value of a column that exists here but not on the origin of a row. */

/** Literals with casts, as pg_get_expr prints them. They have the same value on every node and at any time. */
const constant = /^\(?(?:-?\d[\d.]*|true|false|null|e?'(?:[^']|'')*'|array\[\])\)?(?:::[\w ."()[\],]+)*$/i;

type ColumnFacts = Column<'identity' | 'notNull' | 'defaultSql'>;

export function whenMissing({ identity, notNull, defaultSql }: ColumnFacts): Missing {
  if (identity !== '') return { kind: 'drift', why: 'which is an identity column on this node' };
  if (defaultSql !== null)
    return constant.test(defaultSql)
      ? { kind: 'fill', sql: defaultSql }
      : { kind: 'drift', why: 'whose default on this node has a different value on each node' };
  return notNull
    ? { kind: 'drift', why: 'which does not allow nulls on this node' }
    : { kind: 'fill', sql: 'null' };
}

/**
 * Like `whenMissing`, for clusters that replicate schema changes. The origin wrote the row before it added the column.
 * So on the origin the row has the value from `add column`, whatever the default is now. The catalog keeps that value
 * until the table is rewritten. If it is not known, the row is fetched again when the origin has the column
 * (drift-recovery.pg.ts).
 */
export function whenAdded(column: ColumnFacts & Column<'added' | 'named'>, isRewritten: boolean): Missing {
  const byDefault = whenMissing(column);
  const { added } = column;
  if (added === null || column.named)
    return isRewritten || column.notNull || column.named
      ? { kind: 'drift', why: 'whose value there is not known yet' }
      : { kind: 'fill', sql: 'null', value: null };
  const differs = column.defaultSql !== null && byDefault.kind === 'drift';
  return differs ? byDefault : { kind: 'fill', sql: added.sql, value: Buffer.from(added.hex, 'hex') };
}

type Completion = { readonly image: TableImage; readonly values: readonly (Buffer | null)[] } | null;
const completions = new WeakMap<
  TableImage,
  { readonly table: TargetTable; readonly completion: Completion }
>();

/** Adds the columns that the row lacks and whose values `whenAdded` knows. Returns the row itself if there are none. */
export function withAddedColumns(table: TargetTable, row: RowImage): RowImage {
  let known = completions.get(row.table);
  if (known?.table !== table) {
    const added = table.columns.flatMap(({ name, type, generated, missing }) =>
      generated ||
      missing.kind !== 'fill' ||
      missing.value === undefined ||
      row.table.columns.some((column) => column.name === name)
        ? []
        : [{ column: { name, type, isKey: false }, value: missing.value }],
    );
    const image = { ...row.table, columns: [...row.table.columns, ...added.map(({ column }) => column)] };
    known = {
      table,
      completion: added.length === 0 ? null : { image, values: added.map(({ value }) => value) },
    };
    completions.set(row.table, known);
  }
  const { completion } = known;
  return completion === null
    ? row
    : { table: completion.image, values: [...row.values, ...completion.values] };
}

/** The columns of `table` that are not among the given ones, without generated columns. */
export const missingColumns = (table: TargetTable, present: readonly TargetColumn[]): TargetColumn[] =>
  table.columns.filter(
    (column) => !column.generated && !present.some((presentColumn) => presentColumn.name === column.name),
  );

/** Throws `schema_drift` if a row with these columns cannot be completed. */
export function checkMissing(table: TargetTable, present: readonly TargetColumn[]): void {
  for (const { name, missing } of missingColumns(table, present))
    if (missing.kind === 'drift')
      throw new PgquorumError(
        'schema_drift',
        `the table on the origin of the change has no column ${name} of ${table.schema}.${table.table}, ` +
          `${missing.why}`,
      );
}

/** Describes a row that has these columns of the table. */
export const imageWith = (
  { collection, key }: TargetTable,
  columns: readonly TargetColumn[],
): TableImage => ({
  collection,
  columns: columns.map(({ name, type }) => ({ name, type, isKey: key.some((part) => part.name === name) })),
});
