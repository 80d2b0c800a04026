/**
 * The rows of one large transaction, in a temporary file. SQLite keeps a few megabytes of it in memory. The file has no
 * name, so nothing is left of it after a crash.
 */
import type { DatabaseSync, StatementSync } from 'node:sqlite';
import { deserialize, serialize } from 'node:v8';
import type { RowDelta, TableImage } from '../../model/changes/change.ts';

export class SpilledRows {
  readonly #file: DatabaseSync;
  readonly #set: StatementSync;
  readonly #get: StatementSync;
  readonly #size: StatementSync;
  readonly #tables: TableImage[] = [];

  constructor() {
    // node:sqlite is loaded only here, because older versions of Node.js print a warning when it is loaded.
    this.#file = new (process.getBuiltinModule('node:sqlite').DatabaseSync)('');
    this.#file.exec(`pragma journal_mode = off;
      create table held (collection text, key text, image integer, data blob, primary key (collection, key)); begin`);
    this.#set = this.#file.prepare('insert or replace into held values (?, ?, ?, ?)');
    this.#get = this.#file.prepare('select image, data from held where collection = ? and key = ?');
    this.#size = this.#file.prepare(
      'select length(data) as bytes from held where collection = ? and key = ?',
    );
  }

  /** A null `row` means that the key was written, but its row is not known. */
  set(collection: string, key: string, row: RowDelta | null): void {
    if (row === null) return void this.#set.run(collection, key, null, null);
    const known = this.#tables.lastIndexOf(row.table);
    const image = known >= 0 ? known : this.#tables.push(row.table) - 1;
    this.#set.run(collection, key, image, serialize(row.values));
  }

  get(collection: string, key: string): RowDelta | null | undefined {
    const found = this.#get.get(collection, key) as { image: number; data: Uint8Array | null } | undefined;
    if (found === undefined) return undefined;
    if (found.data === null) return null;
    return { table: this.#tables[found.image]!, values: deserialize(found.data) as RowDelta['values'] };
  }

  bytesOf(collection: string, key: string): number {
    return Number(this.#size.get(collection, key)?.['bytes'] ?? 0);
  }

  clear(): void {
    this.#file.exec('delete from held');
  }

  close(): void {
    this.#file.close();
  }
}
