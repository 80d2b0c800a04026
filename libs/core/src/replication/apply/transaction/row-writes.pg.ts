/** Writes the rows of a batch, and detects whether a user's trigger changed them. */
import type { RowImage } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { arrayOf, type ColumnArray } from '../../../postgres/binary-array.ts';
import { binaryRows } from '../target/copy-format.ts';
import { shortHash, type CollectionStatements } from '../target/collection-statements.pg.ts';
import { missingColumns } from '../target/missing-column.ts';
import * as sql from './statements.ts';
import { matchColumns, valuesFor } from '../target/target.pg.ts';
import type { TargetColumn } from '../target/target-table.ts';

/** The protocol counts parameters in 16 bits. */
const parametersMax = 60_000;

/**
 * How rows are written. `copy`: insert rows that do not exist here, the cheapest way. `upsert`: check for existing
 * rows. `replace`: delete and insert in one statement, so that rows can exchange unique values in any order.
 */
export type RowWriting = 'copy' | 'upsert' | 'replace';

export class RowWrites {
  private readonly statements: CollectionStatements;
  /** Whether a user's trigger or rule could change what is written. */
  private readonly userTriggers: boolean;
  private readonly replacing: boolean;

  constructor(
    statements: CollectionStatements,
    { userTriggers, replacing }: { readonly userTriggers: boolean; readonly replacing: boolean },
  ) {
    this.statements = statements;
    this.userTriggers = userTriggers;
    this.replacing = replacing;
  }

  /**
   * A rule can make a statement do nothing. Its plan then depends on no table, and would still do nothing after the
   * rule was dropped. So a statement has another name while there are rules or triggers of users.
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

  /** Sends the statements. Adds the pending answers to `sent`. */
  upsertAll(images: readonly RowImage[], sent: Promise<unknown>[]): void {
    for (const [image, rows] of Map.groupBy(images, (row) => row.table))
      this.upsert(matchColumns(this.statements.table, image), rows, sent);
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
    const given = rows.map((row) => valuesFor(columns, row));
    if (!columns.some((column) => column.goesAlone)) {
      const arrays = columns.map((column, at): ColumnArray => ({
        elementOid: column.typeOid,
        values: given.map((values) => values[at]!),
      }));
      sent.push(
        session.runBulk(
          this.statements.named(
            `${this.named(this.replacing ? 'repr' : table.otherUnique ? 'updr' : 'upsr')} ${signature.length} ` +
              `${shortHash(signature)}`,
          ),
          sql.upsertRowsSql(table, columns, this.replacing),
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
    const perStatement = Math.max(1, Math.floor(parametersMax / columns.length));
    for (let at = 0; at < rows.length; at += perStatement) {
      const some = given.slice(at, at + perStatement);
      const values = some.flat();
      sent.push(
        session.client.query(sql.upsertValuesSql(table, columns, some.length, this.replacing), values),
      );
      if (this.userTriggers)
        sent.push(this.compare(sql.compareValuesSql(table, columns, some.length), values));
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
