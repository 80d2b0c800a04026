/**
 * Locks one key, reads its row and version, and writes it. Used to restore and to resolve conflicts. The writes are
 * ordinary writes of this node: they get new versions, and are replicated.
 *
 * Locks are taken in the same order as by users' writes: row, then version. A row that does not exist cannot be locked.
 * So an insert here may wait for a user's insert, while that user waits for the version which is locked here. Therefore
 * the transaction must set a `lock_timeout` shorter than `deadlock_timeout`, so that a deadlock aborts this transaction
 * and not the user's. Since a missing row is not locked, a user may also insert it first. Then that row is not
 * overwritten, and the transaction starts again.
 */
import type pg from 'pg';
import { type CollectionTable, embeddingColumn } from '../../tables/definition.ts';
import {
  advanceDotSql,
  columnsSql,
  deleteRowSql,
  insertRowSql,
  lockRowSql,
  lockVersionSql,
  touchTombstoneSql,
  updateRowSql,
  type RowTexts,
  type TableColumn,
} from '../../tables/row-statements.ts';
import type { VersionColumns } from '../../model/versioning/version-view.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { sqlState } from '../../postgres/sqlstate.ts';
import { splitNumber } from '../../tables/embedder.ts';

export type { RowTexts };

export interface LockedVersion extends VersionColumns {
  readonly epoch: string;
  readonly deleted: boolean;
  readonly request: string | null;
  readonly crdt: unknown;
  readonly shard: number;
}

/**
 * Another transaction inserted the row after it was found to be missing. Has the SQLSTATE of a serialization failure,
 * so that the transaction is repeated.
 */
class WrittenMeanwhile extends Error {
  readonly code = sqlState('serialization_failure');
  constructor() {
    super('another transaction inserted the row at the same time');
  }
}

const keptFromWriting = (): PgquorumError =>
  new PgquorumError('not_resolvable', 'a trigger of the table prevents the write of the row');

export class LockedKey {
  readonly client: pg.ClientBase;
  readonly table: CollectionTable;
  readonly columns: readonly TableColumn[];
  readonly #texts: string;
  /** The row and the version when they were locked. Null if there was none. */
  readonly row: RowTexts | null;
  readonly version: LockedVersion | null;

  private constructor(
    locked: Pick<LockedKey, 'client' | 'table' | 'columns' | 'row' | 'version'> & { readonly texts: string },
  ) {
    this.client = locked.client;
    this.table = locked.table;
    this.columns = locked.columns;
    this.row = locked.row;
    this.version = locked.version;
    this.#texts = locked.texts;
  }

  static async lock(
    client: pg.ClientBase,
    table: CollectionTable,
    key: readonly string[],
  ): Promise<LockedKey> {
    const texts = JSON.stringify(key);
    const { rows: columns } = await client.query<TableColumn>(columnsSql, [table.schema, table.table]);
    const lockRow = async () =>
      (await client.query<{ row: RowTexts }>(lockRowSql(table, columns), [texts])).rows[0]?.row ?? null;
    let row = await lockRow();
    const version = (await client.query<LockedVersion>(lockVersionSql(table), [texts])).rows[0] ?? null;
    // A live version without a row: another transaction inserted the row after the first statement's snapshot. Lock the
    // row again.
    if (row === null && version?.deleted === false) row = await lockRow();
    return new LockedKey({ client, table, columns, texts, row, version });
  }

  /** Returns the current version of the key. Null if the key was never written on this node. */
  async versionNow(): Promise<LockedVersion | null> {
    return (
      (await this.client.query<LockedVersion>(lockVersionSql(this.table), [this.#texts])).rows[0] ?? null
    );
  }

  /**
   * Writes a whole row, whether one exists or not. Columns that are not named keep their value, or get their default.
   */
  async put(texts: RowTexts): Promise<void> {
    const row = Object.fromEntries(Object.entries(texts).filter(([name]) => !this.#isOfOtherModel(name)));
    if (this.row !== null) return this.patch(row);
    const written = await this.client.query(insertRowSql(this.table, this.#named(row)), [
      JSON.stringify(row),
    ]);
    if (written.rowCount === 1) return;
    const found = await this.client.query(lockRowSql(this.table, this.columns), [this.#texts]);
    throw found.rowCount === 0 ? keptFromWriting() : new WrittenMeanwhile();
  }

  /**
   * Updates the named columns of the existing row. If no column is named, the row is written unchanged, which still
   * makes a new version.
   */
  async patch(columns: RowTexts): Promise<void> {
    const text = updateRowSql(this.table, this.#named(columns), this.columns);
    const written = await this.client.query(text, [this.#texts, JSON.stringify(columns)]);
    if (written.rowCount !== 1) throw keptFromWriting();
  }

  async remove(): Promise<void> {
    if (this.row !== null) await this.client.query(deleteRowSql(this.table), [this.#texts]);
    else if (this.version !== null) await this.#touchTombstone();
    else
      throw new PgquorumError(
        'not_resolvable',
        'the key has no version on this node, so there is nothing to keep or delete',
      );
  }

  /** Makes a new version of a key that stays deleted. */
  async #touchTombstone(): Promise<void> {
    await this.client.query(advanceDotSql(this.table), [this.#texts]);
    await this.client.query(touchTombstoneSql(this.table), [this.#texts]);
  }

  /**
   * Whether the column holds vectors of another model, and so must not be written back. A row from before a change of
   * the model may have a vector column that was dropped since. The embedder fills the remaining vector columns.
   */
  #isOfOtherModel(name: string): boolean {
    const present = embeddingColumn(this.table);
    if (present === null || name === present) return false;
    if (this.table.embedded?.columns.some((column) => column.name === name)) return true;
    return (
      splitNumber(name).stem === splitNumber(present).stem &&
      !this.columns.some((column) => column.name === name)
    );
  }

  #named(row: RowTexts): TableColumn[] {
    const missing = Object.keys(row).find((name) => !this.columns.some((column) => column.name === name));
    if (missing !== undefined)
      throw new PgquorumError('not_resolvable', `the table no longer has a column ${missing}`);
    return this.columns.filter((column) => Object.hasOwn(row, column.name));
  }
}
