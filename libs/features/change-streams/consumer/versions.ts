/**
 * Stores the `order` (the version as sortable text) of the last change of each row. A consumer uses it to drop repeated
 * and older changes.
 */

export interface VersionStore {
  get(collection: string, key: string): Promise<string | null | undefined> | string | null | undefined;
  /** Called after the handler has returned, so a change is never dropped before it was handled. */
  set(collection: string, key: string, order: string): unknown;
}

/** Remembers at least the `rows` rows that were changed last, and at most twice as many. */
export class MemoryVersions implements VersionStore {
  readonly #rows: number;
  #recent = new Map<string, string>();
  #older = new Map<string, string>();

  constructor(rows = 100_000) {
    if (!(rows >= 1)) throw new RangeError(`MemoryVersions needs room for at least one row, not ${rows}`);
    this.#rows = rows;
  }

  get(collection: string, key: string): string | undefined {
    const row = `${collection}\0${key}`;
    return this.#recent.get(row) ?? this.#older.get(row);
  }

  set(collection: string, key: string, order: string): void {
    this.#recent.set(`${collection}\0${key}`, order);
    if (this.#recent.size >= this.#rows) {
      this.#older = this.#recent;
      this.#recent = new Map();
    }
  }
}
