/**
 * Reads the parts of a dump with `copy`, and computes their digests on the way. A backup and the comparison after a
 * restore read in the same way, so equal rows give equal digests.
 */
import type { Readable } from 'node:stream';
import { crc32 } from 'node:zlib';
import type pg from 'pg';
import { tableNameOf, type CollectionTable } from '#core/tables/definition.ts';
import { versionKeyName } from '#core/tables/key-sql.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { describeTable } from '#core/postgres/columns.pg.ts';
import { copyOut } from '#core/postgres/driver/copy-out.pg.ts';
import { quoteName, quoteTable, quoteText } from '#core/postgres/identifier.ts';
import { sharedTables, type CopiedTable, type DumpPart } from '../format/manifest.ts';

export type PartShape = Pick<CopiedTable, 'columns' | 'digestColumns'>;

/** The columns of a version that a restore does not change. The digest covers only them and the key. */
const lastingColumns = ['hlc', 'origin', 'counter', 'deleted', 'crdt'];

function relationOf(table: CollectionTable, part: DumpPart): string {
  if (part === 'rows') return quoteTable(tableNameOf(table));
  return part === 'versions' ? versionTable(table) : sharedTables[part];
}

export async function shapeOf(client: pg.Client, table: CollectionTable, part: DumpPart): Promise<PartShape> {
  const writable = await describeTable(client, relationOf(table, part), ['name'], { writableOnly: true });
  const columns = writable.map(({ name }) => name);
  if (part !== 'versions') return { columns, digestColumns: columns.length };
  const first = [...table.key.map(({ name }) => versionKeyName(name)), ...lastingColumns];
  return { columns: [...new Set([...first, ...columns])], digestColumns: first.length };
}

const tab = 9;
const digestModulus = 2 ** 48;

/** The number and the digest of the rows that have been read so far. */
export class Tally {
  rows = 0;
  digest = 0;

  add(row: Buffer, { columns, digestColumns }: PartShape): void {
    let end = row.length;
    if (digestColumns < columns.length) {
      end = 0;
      for (let left = digestColumns; left > 0; end++) if (row[end] === tab) left -= 1;
    }
    this.rows += 1;
    this.digest = (this.digest + crc32(end === row.length ? row : row.subarray(0, end))) % digestModulus;
  }
}

export function readPart(
  client: pg.Client,
  { table, part, shape, tally }: { table: CollectionTable; part: DumpPart; shape: PartShape; tally: Tally },
): Readable {
  const columns = shape.columns.map(quoteName).join(', ');
  const relation = relationOf(table, part);
  const where = (condition: string): string => `(select ${columns} from ${relation} where ${condition})`;
  // An attached table may be partitioned. Read only the partitions that it had in the snapshot.
  const source =
    part in sharedTables
      ? where(`collection = ${quoteText(table.collection)}`)
      : part === 'rows' && table.attached !== undefined
        ? where(`tableoid = any ((select pgquorum.tree_of(${quoteText(relation)}::regclass))::oid[])`)
        : `${relation} (${columns})`;
  return copyOut(client, `copy ${source} to stdout`, (row) => tally.add(row, shape));
}

export async function countOpenConflicts(client: pg.Client, collection: string): Promise<number> {
  const { rows } = await client.query<{ count: number }>(
    `select count(*)::float8 as count from pgquorum.conflict c where c.collection = $1 and c.state = 'open'`,
    [collection],
  );
  return rows[0]!.count;
}

/**
 * Disables timeouts, because reading may take hours. Sets `search_path`, because the text of a value must not depend on
 * the settings of the role.
 */
export async function prepareReading(client: pg.Client): Promise<void> {
  await client.query(
    `select set_config('search_path', 'pg_catalog', false), set_config(s.name, '0', false) from pg_settings s
     where s.name in ('statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout');
     set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 5; set tcp_keepalives_count = 3`,
  );
}
