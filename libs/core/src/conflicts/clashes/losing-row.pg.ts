/**
 * Deletes the row that loses a clash, in the transaction of the caller. The rows that refer to it are deleted too, or
 * are made to refer to the row that stays. All of these are ordinary writes of this node.
 *
 * Each row that is deleted, or loses its reference, is kept as an open conflict of the kind `clash`. No other node
 * would create that record, because the delete or update has seen the row, and so is not concurrent with it. So the
 * record is replicated. It stays open even if the key is written again.
 *
 * This file performs the actions of the foreign keys itself, for two reasons. First, the session disables foreign keys
 * if its role may do so. Second, Postgres's own actions would not save the deleted rows as conflicts.
 */
import { listCollections, type CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { foreignKeyColumns, foreignKeysFrom, refersSql, type ForeignKey } from '../../tables/foreign-keys.ts';
import { hasJsonKeySql, inVersions, isVersionOfSql } from '../../tables/key-sql.ts';
import { columnsSql, rowTextsSql, type RowTexts, type TableColumn } from '../../tables/row-statements.ts';
import { keyPartTextsSql, versionTable } from '../../tables/trigger.ts';
import { keyText, type KeyTexts } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { conflictColumns, conflictId, type ConflictJson } from '../../model/changes/conflict-record.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import type { ApplySession } from '../../replication/index.pg.ts';

export interface Loss {
  readonly collection: string;
  readonly losing: KeyTexts;
  readonly staying: KeyTexts;
  /** All columns of the row that stays. */
  readonly stayingRow: RowTexts;
  readonly merges: boolean;
  readonly decidedBy: string;
}

export interface LossCounts {
  /**
   * The number of rows that are kept as conflicts: the losing row, and the referring rows that were deleted or lost
   * their reference.
   */
  readonly conflicts: number;
  /** Rows that now refer to the row that stays. */
  readonly moved: number;
}

/** Limits the rows that are saved as conflicts, because they are all held in memory. */
const keptMax = { rows: 10_000, bytes: 64 * 1024 * 1024 };
const rowsPerRead = 100;

export const notResolvable = (why: string): PgquorumError => new PgquorumError('not_resolvable', why);

export const needsReplicaRole = (): PgquorumError =>
  notResolvable(
    'the rows that refer to the deleted row can only stay if pgquorum may switch off foreign keys; as a superuser, ' +
      'run "grant set on parameter session_replication_role to <the role of pgquorum>" on each node',
  );

const tableOf = ({ schema, table }: CollectionTable): string => quoteTable({ schema, name: table });
/** SQL: the row of `alias` has one of the keys in this parameter, a JSON array of key texts. */
const amongSql = ({ key }: CollectionTable, alias: string, parameter = '$1'): string =>
  `(${key.map(({ name }) => `${alias}.${quoteName(name)}`).join(', ')}) in (
    select ${key.map(({ type }, at) => `(k ->> ${at})::${type}`).join(', ')}
    from jsonb_array_elements(${parameter}::jsonb) k)`;
const keyTextsSql = ({ key }: CollectionTable, alias: string): string =>
  `array[${keyPartTextsSql({ key }, `${alias}.`, ' collate "C"')}]`;

/** Collection -> key as text -> key. */
type Keys = Map<string, Map<string, KeyTexts>>;

/** Adds the keys to `all`. Returns those that were not there yet. */
function addKeys(all: Keys, collection: string, keys: readonly KeyTexts[]): KeyTexts[] {
  const known = all.get(collection) ?? new Map<string, KeyTexts>();
  const added = keys.filter((key) => !known.has(keyText(key)));
  for (const key of added) known.set(keyText(key), key);
  if (known.size > 0) all.set(collection, known);
  return added;
}

const jsonOf = (keys: ReadonlyMap<string, KeyTexts>): string => JSON.stringify([...keys.values()]);

export class LosingRow {
  readonly #session: ApplySession;
  readonly #loss: Loss;
  readonly #collections: ReadonlyMap<string, CollectionRow>;
  readonly #foreignKeys: readonly ForeignKey[];
  readonly #deleted: Keys = new Map();
  readonly #kept: Keys = new Map();
  readonly #resets: { readonly foreignKey: ForeignKey; readonly keys: readonly KeyTexts[] }[] = [];

  private constructor(
    session: ApplySession,
    loss: Loss,
    catalog: { readonly collections: readonly CollectionRow[]; readonly foreignKeys: readonly ForeignKey[] },
  ) {
    this.#session = session;
    this.#loss = loss;
    this.#collections = new Map(catalog.collections.map((collection) => [collection.name, collection]));
    this.#foreignKeys = catalog.foreignKeys;
  }

  /** Locks the losing row, so that no new reference to it can be written on this node. */
  static async lock(session: ApplySession, loss: Loss): Promise<LosingRow> {
    const { client } = session;
    const collections = await listCollections(client);
    const found = await client.query<ForeignKey>(
      `select ${foreignKeyColumns} from ${foreignKeysFrom} order by f.oid`,
    );
    const row = new LosingRow(session, loss, { collections, foreignKeys: found.rows });
    const table = row.#table(loss.collection);
    await client.query(`select from ${tableOf(table)} t where ${amongSql(table, 't')} for update`, [
      JSON.stringify([loss.losing]),
    ]);
    return row;
  }

  async remove(): Promise<LossCounts> {
    const { collection, losing, merges } = this.#loss;
    this.#keep(collection, addKeys(this.#deleted, collection, [losing]));
    let moved = 0;
    for (const foreignKey of this.#referringTo(collection)) {
      const differing = await this.#differing(foreignKey);
      if (merges || differing.length === 0) moved += await this.#move(foreignKey, differing);
      else await this.#follow(foreignKey, [losing]);
    }
    const records = await this.#readRecords();
    await this.#write();
    for (const [name, group] of Map.groupBy(records, (record) => record.collection))
      await this.#store(name, group);
    return { conflicts: records.length, moved };
  }

  #table(collection: string): CollectionTable {
    return this.#collections.get(collection)!.table;
  }

  #referringTo(collection: string): ForeignKey[] {
    return this.#foreignKeys.filter(({ parent }) => parent === collection);
  }

  #keep(collection: string, keys: readonly KeyTexts[]): void {
    addKeys(this.#kept, collection, keys);
    if ([...this.#kept.values()].reduce((sum, { size }) => sum + size, 0) > keptMax.rows) throw tooMuch();
  }

  /** The columns of a foreign key in which a reference to the losing row differs from one to the row that stays. */
  async #differing({ columns, parent }: ForeignKey): Promise<ForeignKey['columns']> {
    const { losing, stayingRow } = this.#loss;
    // A change has no generated columns, so a row that no node has applied lacks them.
    const unknown = columns.find((column) => stayingRow[column.parent] === undefined);
    if (unknown !== undefined)
      throw notResolvable(
        `the row that should stay has no ${unknown.parent} yet; change or delete the other row by SQL`,
      );
    const table = this.#table(parent);
    const differs = columns.map(
      (column) =>
        `p.${quoteName(column.parent)} is distinct from ($2::jsonb ->> ${quoteText(column.parent)})::${column.type}`,
    );
    const { rows } = await this.#session.client.query<{ differs: boolean[] }>(
      `select array[${differs.join(', ')}] as differs from ${tableOf(table)} p where ${amongSql(table, 'p')}`,
      [JSON.stringify([losing]), JSON.stringify(stayingRow)],
    );
    return columns.filter((_, at) => rows[0]!.differs[at]);
  }

  /** Locks the rows that refer to these parents, and returns their keys: at most `keptMax.rows` + 1. */
  async #referring(foreignKey: ForeignKey, parents: readonly KeyTexts[]): Promise<KeyTexts[]> {
    const { client } = this.#session;
    const parent = this.#table(foreignKey.parent);
    const from = `${foreignKey.table} c join ${tableOf(parent)} p on ${refersSql(foreignKey, 'c', 'p')}
      where ${amongSql(parent, 'p')}`;
    const values = [JSON.stringify(parents)];
    const child = this.#collections.get(foreignKey.collection ?? '');
    if (child === undefined) {
      if ((await client.query(`select from ${from} limit 1`, values)).rows.length === 0) return [];
      throw notResolvable(
        `rows of ${foreignKey.table}, which is not replicated, refer to a row that would be deleted`,
      );
    }
    if (child.map !== undefined)
      throw notResolvable(
        `no node is sure to have all rows of ${child.name} that refer to ${parent.collection}`,
      );
    const { rows } = await client.query<{ key: string[] }>(
      `select ${keyTextsSql(child.table, 'c')} as key from ${from} limit ${keptMax.rows + 1} for update of c`,
      values,
    );
    const { collection, staying } = this.#loss;
    if (child.name === collection && rows.some(({ key }) => keyText(key) === keyText(staying)))
      throw notResolvable(
        `the row that should stay refers to a row that would be deleted, by ${foreignKey.name}`,
      );
    return rows.map(({ key }) => key);
  }

  /** Finds the rows that are deleted, or lose their reference, when these parents are deleted. */
  async #follow(foreignKey: ForeignKey, parents: readonly KeyTexts[]): Promise<void> {
    const keys = await this.#referring(foreignKey, parents);
    if (keys.length === 0) return;
    const collection = foreignKey.collection!;
    this.#keep(collection, keys);
    if (foreignKey.onDelete === 'n' || foreignKey.onDelete === 'd') {
      this.#resets.push({ foreignKey, keys });
      return;
    }
    const added = addKeys(this.#deleted, collection, keys);
    if (added.length > 0) for (const next of this.#referringTo(collection)) await this.#follow(next, added);
  }

  /** Points the rows that refer to the losing row at the row that stays. Returns their number. */
  async #move(foreignKey: ForeignKey, columns: ForeignKey['columns']): Promise<number> {
    const { losing, stayingRow } = this.#loss;
    if ((await this.#referring(foreignKey, [losing])).length === 0) return 0;
    // Both rows have the same referenced value, so the referring rows need no update. But the foreign key must be
    // disabled, or it would act between the delete of one row and the insert of the other.
    if (columns.length === 0) {
      if (this.#session.replicaRole) return 0;
      throw needsReplicaRole();
    }
    const further = this.#referringTo(foreignKey.collection!).find((next) =>
      next.columns.some(({ parent }) => columns.some(({ name }) => name === parent)),
    );
    if (further !== undefined)
      throw notResolvable(
        `${further.name} refers to the columns of ${foreignKey.table} that a merge would change`,
      );
    if (columns.some(({ parent }) => stayingRow[parent] === null))
      throw notResolvable(`the row that should stay has null in a column to which ${foreignKey.name} refers`);
    const parent = this.#table(foreignKey.parent);
    const set = columns.map(
      (column) => `${quoteName(column.name)} = ($2::jsonb ->> ${quoteText(column.parent)})::${column.type}`,
    );
    const { rowCount } = await this.#session.client.query(
      `update ${foreignKey.table} c set ${set.join(', ')} from ${tableOf(parent)} p
       where ${refersSql(foreignKey, 'c', 'p')} and ${amongSql(parent, 'p')}`,
      [JSON.stringify([losing]), JSON.stringify(stayingRow)],
    );
    return rowCount!;
  }

  /** Builds the conflict records from the rows as they are now. `#store` adds the winning versions. */
  async #readRecords(): Promise<ConflictJson[]> {
    const { client } = this.#session;
    const records: ConflictJson[] = [];
    let bytes = 0;
    for (const [collection, kept] of this.#kept) {
      const table = this.#table(collection);
      const { rows: columns } = await client.query<TableColumn>(columnsSql, [table.schema, table.table]);
      const keys = [...kept.values()];
      for (let at = 0; at < keys.length; at += rowsPerRead) {
        const batch = keys.slice(at, at + rowsPerRead);
        const { rows } = await client.query<ConflictJson>(loserSql(table, columns), [JSON.stringify(batch)]);
        if (rows.length < batch.length) throw notResolvable(`rows of ${collection} have no versions yet`);
        bytes += JSON.stringify(rows).length;
        if (bytes > keptMax.bytes) throw tooMuch();
        records.push(...rows.map((row) => this.#record(collection, row)));
      }
    }
    return records;
  }

  #record(collection: string, row: ConflictJson): ConflictJson {
    const { losing, staying, decidedBy, collection: clashed } = this.#loss;
    const key = keyText(row.key_texts);
    const dot = { origin: row.loser_origin as NodeNumber, counter: Number(row.loser_counter) };
    return {
      ...row,
      id: conflictId(collection, key, dot),
      collection,
      key,
      kind: 'clash',
      state: 'open',
      decided_by: decidedBy,
      reason: `row ${keyText(losing)} of ${clashed} had the unique value of row ${keyText(staying)}, which stays`,
    };
  }

  /**
   * Sets the references to null or to their default, as the foreign keys say, and deletes the rows. One statement
   * deletes from all tables, because foreign keys are checked at the end of a statement.
   */
  async #write(): Promise<void> {
    const { client } = this.#session;
    for (const { foreignKey, keys } of this.#resets) {
      const value = foreignKey.onDelete === 'n' ? 'null' : 'default';
      const set = foreignKey.columns.flatMap(({ name, isReset }) =>
        isReset ? `${quoteName(name)} = ${value}` : [],
      );
      const table = this.#table(foreignKey.collection!);
      await client.query(`update ${tableOf(table)} t set ${set.join(', ')} where ${amongSql(table, 't')}`, [
        JSON.stringify(keys),
      ]);
    }
    const deletes = [...this.#deleted.keys()].map((collection, at) => {
      const table = this.#table(collection);
      return `d${at} as (delete from ${tableOf(table)} t where ${amongSql(table, 't', `$${at + 1}`)})`;
    });
    await client.query(`with ${deletes.join(', ')} select`, [...this.#deleted.values()].map(jsonOf));
  }

  /** Inserts the conflict records, each with the current version of its key as the winner. */
  async #store(collection: string, records: readonly ConflictJson[]): Promise<void> {
    const table = this.#table(collection);
    const ofVersion: Readonly<Record<string, string>> = {
      winner_hlc: 'v.hlc',
      winner_origin: 'v.origin',
      winner_counter: 'v.counter',
      state_hlc: 'v.hlc',
      state_origin: 'v.origin',
    };
    const match = hasJsonKeySql(inVersions(table), 'v', 'r.key_texts');
    const { rowCount } = await this.#session.client.query(
      `insert into pgquorum.conflict (${conflictColumns.join(', ')}, applied)
       select ${conflictColumns.map((name) => ofVersion[name] ?? `r.${name}`).join(', ')}, false
       from jsonb_populate_recordset(null::pgquorum.conflict, $1::jsonb) r
       join ${versionTable(table)} v on ${match}
       where (v.origin, v.counter) <> (r.loser_origin, r.loser_counter)
       on conflict (id) do update set applied = false`,
      [JSON.stringify(records)],
    );
    if (rowCount !== records.length)
      throw notResolvable(`a trigger or a rule of ${collection} prevents the write`);
  }
}

const tooMuch = (): PgquorumError =>
  notResolvable(
    `more than ${keptMax.rows} rows or ${keptMax.bytes / 1024 / 1024} MiB refer to the row that would be deleted`,
  );

const loserSql = (table: CollectionTable, columns: readonly TableColumn[]): string =>
  `select ${keyTextsSql(table, 't')} as key_texts, v.shard, v.epoch::text as loser_epoch,
    v.hlc::text as loser_hlc, v.origin as loser_origin, v.counter::text as loser_counter, v.clock as loser_clock,
    false as loser_deleted, v.request as loser_request, v.crdt as loser_crdt, ${rowTextsSql(columns, 't')} as loser_row
   from ${tableOf(table)} t join ${versionTable(table)} v on ${isVersionOfSql(table, 'v', 't')}
   where ${amongSql(table, 't')}`;
