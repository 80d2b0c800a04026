/**
 * Handles rows from an origin whose table lacks a column that exists here. The column gets its default, as it would on
 * the origin. But a value that is already stored here must not be overwritten by a write that knew the row but not the
 * column: nobody intended that, and no conflict record would keep the value.
 */
import type { TableImage } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { sameDot } from '../../../model/clocks/dot.ts';
import type { CollectionStatements } from '../target/collection-statements.pg.ts';
import type { Planned } from './key-work.ts';
import { checkMissing, missingColumns } from '../target/missing-column.ts';
import { holdingSql } from './statements.ts';
import { matchColumns } from '../target/target.pg.ts';
import type { TargetColumn } from '../target/target-table.ts';

export class IncompleteRows {
  readonly #statements: CollectionStatements;
  readonly #known = new Map<TableImage, readonly TargetColumn[]>();

  constructor(statements: CollectionStatements) {
    this.#statements = statements;
  }

  /** Throws `schema_drift` if rows with these columns cannot be written here. */
  note(image: TableImage): void {
    if (this.#known.has(image)) return;
    const { table } = this.#statements;
    const columns = matchColumns(table, image);
    checkMissing(table, columns);
    this.#known.set(image, missingColumns(table, columns));
  }

  /**
   * Call this while the rows are locked. A row that loses a conflict may be overwritten, because its record keeps it.
   */
  async check(winners: readonly Planned[]): Promise<void> {
    if ([...this.#known.values()].every((missing) => missing.length === 0)) return;
    const keys = new Map<readonly TargetColumn[], (readonly string[])[]>();
    for (const { work, local, plan } of winners) {
      const { row, version } = plan.winner!;
      if (local === undefined || local.version.deleted || version.deleted || row.kind !== 'incoming')
        continue;
      if (plan.newLosers.some(({ loser }) => sameDot(loser.version.dot, local.version.dot))) continue;
      const missing = this.#known.get(work.writes[row.at]!.row!.table)!;
      if (missing.length === 0) continue;
      keys.set(missing, [...(keys.get(missing) ?? []), work.key]);
    }
    for (const [missing, some] of keys) await this.#checkKeys(missing, some);
  }

  async #checkKeys(missing: readonly TargetColumn[], keys: readonly (readonly string[])[]): Promise<void> {
    const { session, table } = this.#statements;
    const { rowCount } = await session.client.query(
      holdingSql(table, missing),
      this.#statements.keyArrays(keys),
    );
    if ((rowCount ?? 0) > 0)
      throw new PgquorumError(
        'schema_drift',
        `the table on the origin of the change has no column ${missing.map(({ name }) => name).join(', ')}, but ` +
          `${table.schema}.${table.table} on this node has values in it`,
      );
  }
}
