/** Writes the rows of a batch, and detects whether a user's trigger changed them. */
import type { RowDelta, RowImage } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { columnsFrom, type Column } from '../../../postgres/columns.pg.ts';
import { arrayOf, type ColumnArray } from '../../../postgres/binary-array.ts';
import { quoteName, quoteTable } from '../../../postgres/identifier.ts';
import { throwIfRefused } from '../../../postgres/refusal.ts';
import { shortHash, type CollectionStatements } from '../target/collection-statements.pg.ts';
import { binaryRows } from '../target/copy-format.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { missingColumns, type TargetColumn, type TargetTable } from '../target/target-table.ts';
import { matchColumns, valuesFor } from '../target/target.pg.ts';
import { groupByColumns } from './kept-values.pg.ts';
import * as sql from './statements.ts';

/** The most parameters in one statement. The protocol counts parameters in 16 bits. */
export const parametersMax = 60_000;

/** For this many keys or more, `copy` is cheaper than a prepared statement. */
export const copyKeysMin = 16;

/**
 * How rows are written. `copy`: insert rows that do not exist here, the cheapest way. `upsert`: check for existing
 * rows. `replace`: delete and insert in one statement, so that rows can exchange unique values in any order.
 * `together`: write all tables in one statement, so that rows can refer to each other (together.pg.ts).
 */
export type RowWriting = 'copy' | 'upsert' | 'replace' | 'together';

export class RowWrites {
  private readonly statements: CollectionStatements;
  /** Whether a user's trigger or rule could change what is written. */
  private readonly userTriggers: boolean;
  private readonly overwrite: sql.Overwrite;

  constructor(
    statements: CollectionStatements,
    { userTriggers, overwrite }: { readonly userTriggers: boolean; readonly overwrite: sql.Overwrite },
  ) {
    this.statements = statements;
    this.userTriggers = userTriggers;
    this.overwrite = overwrite;
  }

  /**
   * Returns the name for a prepared statement. A rule can make a statement do nothing. The cached plan then depends on
   * no table, and would still do nothing after the rule was dropped. So a statement gets another name while the table
   * has rules or triggers of users.
   */
  private named(statement: string): string {
    return this.userTriggers ? `${statement}!` : statement;
  }

  async remove(keys: readonly (readonly string[])[]): Promise<void> {
    const { table } = this.statements;
    const arrays = this.statements.keyArrays(keys);
    const deleted = await this.statements.run(this.named('delr'), sql.deleteRowsSql(table), arrays);
    if (deleted.rowCount === keys.length) return;
    // A lower count is correct if a cascade deleted the rows first. It is an error if a trigger suppressed the delete.
    const left = await this.statements.run('lockd', sql.lockRowsToDeleteSql(table), arrays);
    if (left.rows.length > 0)
      throw new PgquorumError(
        'schema_drift',
        `a trigger or rule on ${table.schema}.${table.table} prevents replication from deleting rows`,
      );
  }

  /** Sends rows whose keys do not exist here, in key order. Adds the pending answers to `sent`. */
  copyAll(images: readonly RowImage[], sent: Promise<unknown>[]): void {
    const { session, table } = this.statements;
    for (const [image, rows] of Map.groupBy(images, (row) => row.table)) {
      const columns = matchColumns(table, image);
      sent.push(
        session.copy(sql.copyRowsSql(table, columns), binaryRows(rows.map((row) => valuesFor(columns, row)))),
      );
    }
  }

  /**
   * Writes the columns that no update may assign. Call it before the other columns are written. If foreign keys act,
   * the transaction fails instead of changing a value, because they would treat that as a delete.
   */
  renumberAll(
    rows: readonly RowDelta[],
    { acting }: { readonly acting: boolean },
    sent: Promise<unknown>[],
  ): void {
    const { session, table } = this.statements;
    if (!table.columns.some(({ isFixed }) => isFixed)) return;
    for (const [image, group] of Map.groupBy(rows, (row) => row.table)) {
      const all = matchColumns(table, image);
      const isSent = (_: unknown, at: number): boolean =>
        all[at]!.isFixed || table.key.some(({ name }) => name === all[at]!.name);
      const columns = all.filter(isSent);
      if (columns.length === table.key.length) continue;
      const rowValues = group.map(({ values }) => values.filter(isSent) as Buffer[]);
      const name = this.statements.named(
        `${this.named('renumber')} ${shortHash(columns.map(({ name }) => name).join(' '))}`,
      );
      const renumbered = session.runBulk(
        name,
        sql.renumberRowsSql(table, columns),
        arraysOf(rowValues, columns),
      );
      sent.push(
        renumbered.then(({ rowCount }) => {
          if (!acting || rowCount === 0) return;
          throw new PgquorumError(
            'schema_drift',
            `replication cannot change an identity column of ${table.schema}.${table.table}, because foreign keys ` +
              'would act: alter the column with "set generated by default"',
          );
        }),
      );
    }
  }

  /** Sends upserts for these rows, without waiting. Adds the pending answers to `sent`. */
  upsertAll(images: readonly RowImage[], sent: Promise<unknown>[]): void {
    for (const [image, rows] of Map.groupBy(images, (row) => row.table))
      this.upsert(matchColumns(this.statements.table, image), rows, sent);
  }

  /** Updates the columns that the deltas contain. Their rows must be locked. Adds the pending answers to `sent`. */
  updateAll(deltas: readonly RowDelta[], sent: Promise<unknown>[]): void {
    const { session, table } = this.statements;
    for (const rows of groupByColumns(deltas, (row) => row)) {
      const { table: image, values: first } = rows[0]!;
      const all = matchColumns(table, image);
      const isSent = (_: unknown, at: number): boolean => first[at] !== undefined && !all[at]!.isFixed;
      const columns = all.filter(isSent);
      if (columns.length === table.key.length) continue;
      const rowValues = rows.map(({ values }) =>
        valuesFor(columns, { values: values.filter(isSent) as (Buffer | null)[] }),
      );
      if (columns.some((column) => column.goesAlone)) {
        for (const batch of inStatements(rowValues, columns))
          sent.push(
            throwIfRefused(
              session.client.query(sql.updateColumnsSql(table, columns, batch.length), batch.flat()),
            ),
          );
        continue;
      }
      const signature = columns.map(({ name }) => name).join(' ');
      const name = this.statements.named(`delta ${signature.length} ${shortHash(signature)}`);
      sent.push(
        throwIfRefused(
          session.runBulk(name, sql.updateColumnsSql(table, columns, null), arraysOf(rowValues, columns)),
        ),
      );
    }
  }

  private upsert(
    columns: readonly TargetColumn[],
    rows: readonly RowImage[],
    sent: Promise<unknown>[],
  ): void {
    const { session, table } = this.statements;
    const signature = [...columns, null, ...missingColumns(table, columns)]
      .map((column) => column?.name ?? '')
      .join(' ');
    const rowValues = rows.map((row) => valuesFor(columns, row));
    if (!columns.some((column) => column.goesAlone)) {
      const arrays = arraysOf(rowValues, columns);
      sent.push(
        session.runBulk(
          this.statements.named(`${this.named(this.overwrite)} ${signature.length} ${shortHash(signature)}`),
          sql.upsertRowsSql(table, columns, this.overwrite),
          arrays,
        ),
      );
      if (this.userTriggers)
        sent.push(
          this.compare(
            sql.compareRowsSql(table, columns),
            arrays.map(({ elementOid, values }) => arrayOf(elementOid, values)),
          ),
        );
      return;
    }
    for (const batch of inStatements(rowValues, columns)) {
      const values = batch.flat();
      sent.push(
        session.client.query(sql.upsertValuesSql(table, columns, batch.length, this.overwrite), values),
      );
      if (this.userTriggers)
        sent.push(this.compare(sql.compareValuesSql(table, columns, batch.length), values));
    }
  }

  /**
   * Checks whether a user's trigger changed what was written. Nodes would then hold different rows under the same
   * version.
   */
  private async compare(text: string, values: readonly (Buffer | null)[]): Promise<void> {
    const { session, table } = this.statements;
    const differing = await session.client.query(text, [...values]);
    if (differing.rows.length > 0)
      throw new PgquorumError(
        'schema_drift',
        `a trigger or rule on ${table.schema}.${table.table} changes the rows that replication writes`,
      );
  }
}

type Values = readonly (Buffer | null)[];

export const arraysOf = (rows: readonly Values[], columns: readonly TargetColumn[]): ColumnArray[] =>
  columns.map((column, at) => ({ elementOid: column.typeOid, values: rows.map((values) => values[at]!) }));

/** Divides rows that need one parameter per value, so that no statement has more than `parametersMax` parameters. */
function* inStatements(rows: readonly Values[], columns: readonly TargetColumn[]): Generator<Values[]> {
  const perStatement = Math.max(1, Math.floor(parametersMax / columns.length));
  for (let at = 0; at < rows.length; at += perStatement) yield rows.slice(at, at + perStatement);
}

/*
 * Rows of one transaction may exchange unique values, but Postgres checks a unique index row by row. Usually such rows
 * are deleted and inserted in one statement. That is not possible if the delete would trigger the action of a foreign
 * key. Then each row first gets a temporary value that no other row has, and then its real value, in the same
 * transaction.
 */

interface IndexedColumn extends Column<'name' | 'type'> {
  readonly index: number;
  /** The column's type. For a domain it is the type that the domain is made from. */
  readonly base: string;
  readonly length: number;
  readonly nullable: boolean;
}

/**
 * Lists the columns of the unique and exclusion indexes of the table $1, except the key columns $2. For an index on an
 * expression, pg_depend has the columns.
 */
const columnsSql = `select i.indexrelid::int as index, a.name, a.type,
    format_type(coalesce(nullif(t.typbasetype, 0), t.oid), null) as base,
    greatest(a.modifier, t.typtypmod) - 4 as length,
    not (a."notNull" or t.typnotnull or i.indnullsnotdistinct) as nullable
  from pg_index i
    cross join lateral (
      select k.attnum from unnest(i.indkey::int2[]) with ordinality k(attnum, place) where k.place <= i.indnkeyatts
      union
      select d.refobjsubid from pg_depend d
      where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid and d.refobjid = i.indrelid) c
    join ${columnsFrom('type', 'typeOid', 'modifier', 'notNull', 'generated', 'identity')} a
      on a.relation = i.indrelid and a.number = c.attnum and a.generated = '' and a.identity <> 'a'
    join pg_type t on t.oid = a."typeOid"
  where i.indrelid = $1::regclass and (i.indisunique or i.indisexclusion) and a.name <> all($2::text[])
  order by i.indexrelid, a.number`;

/**
 * SQL: a temporary value for the column that probably no other row has. If another row has it, the transaction fails
 * and is retried later. Null if the type is not supported.
 */
function freeValue({ type, base, length, nullable }: IndexedColumn): string | null {
  if (nullable) return 'null';
  const cast = (value: string): string => `(${value})::${type}`;
  switch (base) {
    case 'smallint':
      return cast('16384 + floor(random() * 16383)');
    case 'integer':
    case 'bigint':
    case 'numeric':
    case 'double precision':
    case 'real':
      return cast('1073741824 + floor(random() * 1073741823)');
    case 'text':
    case 'character varying':
    case 'character':
    case 'citext':
      return cast(`left(gen_random_uuid()::text, ${length > 0 ? length : 36})`);
    case 'uuid':
      return 'gen_random_uuid()';
    case 'date':
    case 'timestamp without time zone':
    case 'timestamp with time zone':
      return cast(`timestamp '3000-01-01' + floor(random() * 1000000) * interval '1 day'`);
    default:
      return null;
  }
}

/** The assignments of an update that gives rows temporary unique values. Null if no column can take such a value. */
export async function freeAssignments(session: ApplySession, table: TargetTable): Promise<string | null> {
  const { rows } = await session.client.query<IndexedColumn>(columnsSql, [
    quoteTable({ schema: table.schema, name: table.table }),
    table.key.map(({ name }) => name),
  ]);
  const chosen = new Map<string, string>();
  for (const columns of Map.groupBy(rows, ({ index }) => index).values()) {
    const free = columns.flatMap((column) => {
      const value = freeValue(column);
      return value === null ? [] : [{ name: column.name, value }];
    });
    const best = free.find(({ value }) => value === 'null') ?? free[0];
    if (best !== undefined) chosen.set(best.name, best.value);
  }
  return chosen.size === 0
    ? null
    : [...chosen].map(([name, value]) => `${quoteName(name)} = ${value}`).join(', ');
}
