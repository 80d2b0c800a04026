/** Turns the rows that a slot sends into entries of an archive. It reads no table, and buffers no rows. */
import type pg from 'pg';
import { versionKeyName } from '#core/tables/key-sql.ts';
import { readKeyText, Tuple, type Relation } from '#core/changelog/index.ts';
import { receivable, receivedSql, type TypeShape } from '#core/replication/index.ts';
import { readTypeShape } from '#core/replication/index.pg.ts';
import type { TableImage } from '#core/model/changes/change.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { conflictsLabel, partEntry, receivedEntry, versionsLabel, type ArchiveEntry } from './files.ts';
import type { ArchivedTable } from './shape.pg.ts';

interface Followed {
  readonly table: ArchivedTable;
  readonly image: TableImage;
  readonly keyAt: readonly number[];
  /**
   * False if the replica identity is an index other than the primary key. The WAL then does not show whether an update
   * has changed the key.
   */
  readonly showsFormerKey: boolean;
  readonly hasNamed: boolean;
}

/**
 * Decoders for pgquorum's own tables whose rows carry information about the commit that writes them. Only pgquorum's
 * role can write these tables.
 */
const notes = new Map<string, (tuple: Tuple) => ArchiveEntry | null>([
  ['transaction_writers', (tuple) => partEntry(tuple.at(0) as Buffer, tuple.at(1) as Buffer)],
  ['heartbeat', (tuple) => (tuple.has(2) ? receivedEntry(tuple.at(2) as Buffer) : null)],
]);

const namesMax = 10_000;

const labelOf = ({ kind, collection }: ArchivedTable): string =>
  ({ rows: collection, versions: versionsLabel(collection), conflicts: conflictsLabel })[kind];

const cannot = (why: string): PgquorumError => new PgquorumError('position_lost', why);

export class RowDecoder {
  readonly #client: pg.Client;
  readonly #tables: readonly ArchivedTable[];
  readonly #followed = new Map<number, Followed>();
  readonly #notes = new Map<number, (tuple: Tuple) => ArchiveEntry | null>();
  /** The names of catalog objects, by type and oid. */
  readonly #names = new Map<string, Buffer>();
  /**
   * The collections in which the current transaction wrote a row whose previous key is unknown (`#unsure`), and those
   * in which it wrote a tombstone (`#deleting`).
   */
  readonly #unsure = new Set<string>();
  readonly #deleting = new Set<string>();

  constructor(client: pg.Client, tables: readonly ArchivedTable[]) {
    this.#client = client;
    this.#tables = tables;
  }

  /**
   * Registers a table that the slot announces. Ignores tables that the snapshot did not have, even if they reuse the
   * name of a table in the snapshot.
   */
  describe(relation: Relation): void {
    const note = relation.schema === 'pgquorum' ? notes.get(relation.name) : undefined;
    if (note !== undefined) this.#notes.set(relation.id, note);
    const table = this.#tables.find(({ oid }) => oid === relation.id);
    if (table === undefined) return;
    const names = ({ columns }: Relation | ArchivedTable) => JSON.stringify(columns.map(({ name }) => name));
    if (names(relation) !== names(table)) throw cannot(`the columns of ${labelOf(table)} were changed`);
    const keyColumns = table.kind === 'versions' ? table.keyColumns.map(versionKeyName) : table.keyColumns;
    const keyAt = keyColumns.map((key) => table.columns.findIndex(({ name }) => name === key));
    const columns = table.columns.map(({ name, type }, at) => ({ name, type, isKey: keyAt.includes(at) }));
    this.#followed.set(relation.id, {
      table,
      image: { collection: labelOf(table), columns },
      keyAt,
      showsFormerKey: keyAt.every((at) => relation.columns[at]!.isKey),
      hasNamed: table.columns.some(({ named }) => named !== null),
    });
  }

  /** Returns null for a row that is not archived. Returns a promise only if the table has columns like regclass. */
  decode(relationId: number, tuple: Tuple): ArchiveEntry | Promise<ArchiveEntry> | null {
    const followed = this.#followed.get(relationId);
    if (followed === undefined) return this.#notes.get(relationId)?.(tuple) ?? null;
    const { table, image, keyAt, showsFormerKey } = followed;
    const values = tuple.values();
    if (values === null) throw cannot(`a column of ${image.collection} has a type without a binary format`);
    if (tuple.incomplete && !showsFormerKey) this.#unsure.add(table.collection);
    if (table.kind === 'versions' && isOwnTombstone(image, values)) this.#deleting.add(table.collection);
    const former = showsFormerKey && tuple.before instanceof Tuple ? tuple.before : tuple;
    const formerKey = keyAt.map((at) => readKeyText(image.columns[at]!.type, former.at(at) as Buffer));
    const entry: ArchiveEntry = { kind: 'row', row: { table: image, values }, formerKey };
    return followed.hasNamed ? this.#putNames(table, values).then(() => entry) : entry;
  }

  /**
   * Throws if the transaction may have changed the key of a row without the WAL showing the old key. Changing a key
   * always leaves a tombstone, so a transaction without a tombstone has changed no key.
   */
  commit(): void {
    for (const collection of this.#unsure)
      if (this.#deleting.has(collection))
        throw cannot(
          `a row of ${collection} may have got another key, which the WAL does not show, because the replica ` +
            'identity of the table is not its primary key',
        );
    this.#unsure.clear();
    this.#deleting.clear();
  }

  /** Replaces the oids of catalog objects by their names, because oids differ in the database that is restored into. */
  async #putNames({ columns }: ArchivedTable, values: (Buffer | null | undefined)[]): Promise<void> {
    for (const [at, { named }] of columns.entries()) {
      const value = values[at];
      if (named === null || !value) continue;
      const key = `${named} ${value.toString('hex')}`;
      if (this.#names.size > namesMax) this.#names.clear();
      if (!this.#names.has(key)) {
        const shape = await this.#shapeOf(named);
        // A restore has no search path, so the name must have its schema.
        const { rows } = await this.#client.query<{ name: string }>(
          `select case when set_config('search_path', 'pg_catalog', true) is not null
             then (${receivedSql(shape, `$1::${named}`, named)})::text end as name`,
          [receivable(shape, value)],
        );
        this.#names.set(key, Buffer.from(rows[0]!.name, 'utf8'));
      }
      values[at] = this.#names.get(key);
    }
  }

  async #shapeOf(type: string): Promise<TypeShape | null> {
    const { rows } = await this.#client.query<{ oid: number }>('select $1::regtype::oid as oid', [type]);
    return readTypeShape(this.#client, rows[0]!.oid);
  }
}

function isOwnTombstone({ columns }: TableImage, values: readonly (Buffer | null | undefined)[]): boolean {
  const isSet = (column: string): boolean =>
    values[columns.findIndex(({ name }) => name === column)]?.[0] === 1;
  return isSet('deleted') && !isSet('applied');
}
