/**
 * Rolls copies of a node's tables forward, from the snapshot of a backup to a restore point of its archive. It repeats
 * the writes exactly as the node made them, so it merges nothing and needs no running cluster. A value that the WAL
 * left out is taken from the previous version of the row.
 */
import type pg from 'pg';
import { readKeyText } from '#core/changelog/index.ts';
import { versionKeyName } from '#core/tables/key-sql.ts';
import { describeTable, fromTextSql, type Column } from '#core/postgres/columns.pg.ts';
import { keyText, type KeyTexts, type RowDelta, type TableImage } from '#core/model/changes/change.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { quoteName } from '#core/postgres/identifier.ts';
import { SendBuffer } from '#core/postgres/send-buffer.ts';
import { binaryRows, receivable, receivedSql, type TypeShape } from '#core/replication/index.ts';
import { readTypeShape, runCopy } from '#core/replication/index.pg.ts';
import type { EarlierArchive } from './earlier.ts';
import { conflictsLabel, versionsLabel, type ArchiveEntry, type RestorePoint } from './files.ts';
import { readAfter, readArchive, readUntil, type ArchiveSource } from './read.ts';

/**
 * The tables that hold the dump of one collection, as quoted names. Each has a unique index on its key (`id` for the
 * conflicts), and no other unique index, foreign key or trigger. Collections may share the table of conflicts.
 */
export interface ReplayTables {
  readonly collection: string;
  readonly keyColumns: readonly string[];
  readonly rows: string;
  readonly versions: string;
  readonly conflicts: string;
  /** The earlier backup that has made the dump, if any. */
  readonly dumpedIn?: string | undefined;
}

export interface ReplayPoint extends RestorePoint {
  /**
   * Commits after the restore point that are replayed too, to complete distributed transactions (restore/complete.ts).
   * Each is identified by the position at which the previous commit ends.
   */
  readonly later?: readonly string[] | undefined;
}

const heldBytesMax = 8 * 1024 * 1024;
/** Approximate memory of a row, without its values. */
const rowBytes = 600;

/** The entries up to the restore point, followed by the entries of the commits that `later` names. */
async function* entriesOf(
  source: ArchiveSource,
  { later = [], ...point }: ReplayPoint,
): AsyncGenerator<readonly ArchiveEntry[]> {
  yield* readArchive(source, point);
  const left = new Set(later);
  if (left.size === 0) return;
  let after = String(point.position);
  for await (const entries of readAfter(source, point)) {
    yield entries.filter((entry) => {
      if (entry.kind === 'row') return left.has(after);
      left.delete(after);
      after = String(entry.point.position);
      return false;
    });
    if (left.size === 0) return;
  }
  throw new PgquorumError(
    'backup_file_missing',
    `a file of the archive of node ${source.node.name} was lost during the restore. Put it back`,
  );
}

/**
 * Replays the archive on the given tables, and skips other collections. After an error the state of the tables is
 * undefined. A dump of an earlier backup is first rolled forward with the `earlier` archives, from that backup's on.
 */
export async function replayArchive(
  client: pg.Client,
  source: ArchiveSource,
  point: ReplayPoint,
  collections: readonly ReplayTables[],
  earlier: readonly EarlierArchive[] = [],
): Promise<void> {
  const byLabel = new Map<string, TableReplay>();
  const follow = ({ collection, keyColumns, rows, versions, conflicts }: ReplayTables): void => {
    byLabel.set(collection, new TableReplay(client, rows, keyColumns));
    byLabel.set(versionsLabel(collection), new TableReplay(client, versions, keyColumns.map(versionKeyName)));
    byLabel.set(`${conflictsLabel} ${collection}`, new TableReplay(client, conflicts, ['id']));
  };
  let heldBytes = 0;
  const flush = async (): Promise<void> => {
    for (const table of byLabel.values()) await table.flush();
    heldBytes = 0;
  };
  const archives = [
    ...earlier.map((archive) => ({ backup: archive.backup, batches: readUntil(archive, archive.until) })),
    { backup: source.backup, batches: entriesOf(source, point) },
  ];
  for (const { backup, batches } of archives) {
    // An archive from before a dump may have rows of an earlier collection with the same name.
    for (const tables of collections) if ((tables.dumpedIn ?? source.backup) === backup) follow(tables);
    for await (const entries of batches)
      for (const entry of entries) {
        if (entry.kind !== 'commit')
          heldBytes += byLabel.get(labelOf(entry.row))?.add(entry.row, entry.formerKey) ?? 0;
        if (heldBytes > heldBytesMax) await flush();
      }
  }
  await flush();
  // The publication does not include deletes, so the archive has only the tombstones in the version table. Delete the
  // rows that have a tombstone.
  for (const { collection, keyColumns, rows, versions } of collections) {
    if (!byLabel.get(versionsLabel(collection))!.wasWritten) continue;
    const same = keyColumns.map((name) => `r.${quoteName(name)} = v.${quoteName(versionKeyName(name))}`);
    await client.query(`delete from ${rows} r using ${versions} v where v.deleted and ${same.join(' and ')}`);
  }
}

function labelOf({ table, values }: RowDelta): string {
  if (table.collection !== conflictsLabel) return table.collection;
  const collection = values[table.columns.findIndex(({ name }) => name === 'collection')];
  return `${conflictsLabel} ${collection?.toString('utf8')}`;
}

type ReplayedColumn = Column<'name' | 'type' | 'named'> & { readonly shape: TypeShape | null };

interface HeldRow {
  readonly values: RowDelta['values'];
  /** The key of the existing row that supplies the values that the WAL left out. */
  readonly formerKey: KeyTexts;
}

let stages = 0;
const buffer = new SendBuffer();

/** Collects the last write of each key of one table, and applies these writes with one statement. */
class TableReplay {
  readonly #client: pg.Client;
  readonly #table: string;
  readonly #keyColumns: readonly string[];
  readonly #held = new Map<string, HeldRow>();
  /**
   * The staging table. It is truncated and reused, because a transaction keeps the locks and files of every table that
   * it has dropped.
   */
  readonly #stage = `pg_temp.pgquorum_replayed_${(stages += 1)}`;
  /** The columns of the table, taken from its first row. They never change within an archive. */
  #image: TableImage | null = null;
  #keyAt: readonly number[] = [];
  #columns: readonly ReplayedColumn[] | null = null;

  constructor(client: pg.Client, table: string, keyColumns: readonly string[]) {
    this.#client = client;
    this.#table = table;
    this.#keyColumns = keyColumns;
  }

  get wasWritten(): boolean {
    return this.#image !== null;
  }

  /** Buffers a write. Returns about how many bytes of memory it takes. */
  add({ table, values }: RowDelta, formerKey: KeyTexts): number {
    if (this.#image === null) {
      this.#image = table;
      this.#keyAt = this.#keyColumns.map((key) => table.columns.findIndex(({ name }) => name === key));
    }
    const key = keyText(this.#keyAt.map((at) => readKeyText(table.columns[at]!.type, values[at]!)));
    const former = values.includes(undefined) ? this.#held.get(keyText(formerKey)) : undefined;
    // The values are copied, because a slice would keep a whole piece of the file in memory.
    const own = values.map((value, at) =>
      value === undefined ? former?.values[at] : value && Buffer.from(value),
    );
    this.#held.set(key, { values: own, formerKey: former?.formerKey ?? formerKey });
    return own.reduce((sum, value) => sum + (value?.length ?? 0), rowBytes);
  }

  async flush(): Promise<void> {
    if (this.#held.size === 0) return;
    const client = this.#client;
    const stage = this.#stage;
    const columns = (this.#columns ??= await this.#readColumns());
    // The staging table stores null for a value that the WAL left out. A domain may forbid null, so `case` turns the
    // domain into its base type.
    const staged = columns.map(({ name, named }, at) =>
      named ? `null::text as c${at}` : `case when true then ${quoteName(name)} end as c${at}`,
    );
    const former = this.#keyAt.map((_, at) => `null::text as k${at}`);
    await client.query(
      `create table if not exists ${stage} as select ${[...staged, ...former].join(', ')}, null::text as kept
        from ${this.#table} with no data`,
    );
    const rows = [...this.#held.values()].map(({ values, formerKey }) => {
      const isDelta = values.includes(undefined);
      const kept = values.map((value) => (value === undefined ? 'k' : '-')).join('');
      const more = [...formerKey, kept].map((text) => (isDelta ? Buffer.from(text, 'utf8') : null));
      return [...values.map((value, at) => (value ? receivable(columns[at]!.shape, value) : null)), ...more];
    });
    await runCopy(client, {
      text: `copy ${stage} from stdin (format binary)`,
      data: binaryRows(rows),
      buffer,
    });
    await this.#write(columns);
    await client.query(`truncate ${stage}`);
    this.#held.clear();
  }

  async #write(columns: readonly ReplayedColumn[]): Promise<void> {
    const names = columns.map(({ name }) => quoteName(name));
    const keys = this.#keyAt.map((at) => names[at]!);
    const same = this.#keyAt.map((at, place) => `p.${names[at]} = s.k${place}::${columns[at]!.type}`);
    const joined = `${this.#stage} s left join lateral (
      select * from ${this.#table} p where s.kept is not null and ${same.join(' and ')} limit 1) p on true`;
    const lacking = await this.#client.query<{ key: string }>(
      `select s.k0 as key from ${joined} where s.kept is not null and p.${keys[0]} is null limit 1`,
    );
    if (lacking.rows.length > 0)
      throw this.#damaged(
        `it changes the row with key ${lacking.rows[0]!.key}, which the dump does not have`,
      );
    const values = columns.map(({ type, named, shape }, at) => {
      const staged = named ? fromTextSql(`s.c${at}`, type) : receivedSql(shape, `s.c${at}`, type);
      return `case when substr(s.kept, ${at + 1}, 1) = 'k' then p.${names[at]} else ${staged} end`;
    });
    const others = names.filter((name) => !keys.includes(name)).map((name) => `${name} = excluded.${name}`);
    await this.#client.query(
      `insert into ${this.#table} as t (${names.join(', ')}) overriding system value select ${values.join(', ')}
        from ${joined} on conflict (${keys.join(', ')})
        do ${others.length === 0 ? 'nothing' : `update set ${others.join(', ')}`}`,
    );
  }

  /** Returns the columns of the table in the order of the archived values. */
  async #readColumns(): Promise<ReplayedColumn[]> {
    const dumped = await describeTable(this.#client, this.#table, ['name', 'type', 'typeOid', 'named']);
    const columns: ReplayedColumn[] = [];
    for (const { name } of this.#image!.columns) {
      const column = dumped.find((candidate) => candidate.name === name);
      if (column === undefined)
        throw this.#damaged(`it has the column ${name}, which the dump does not have`);
      const shape = column.named ? null : await readTypeShape(this.#client, Number(column.typeOid));
      columns.push({ ...column, shape });
    }
    return columns;
  }

  #damaged(how: string): PgquorumError {
    return new PgquorumError(
      'backup_damaged',
      `the archive of ${this.#image!.collection} does not fit its dump: ${how}. Restore to an earlier moment, or ` +
        'use another backup',
    );
  }
}
