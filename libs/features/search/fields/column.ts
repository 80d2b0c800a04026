/**
 * The tags (values.ts) of one field on one node, for the records of a store. The tags of a page of records lie side by
 * side in a **chunk**, so that a scan tests sixteen at once. A page without a chunk has only unknown tags.
 *
 * Invariant: a chunk serves one page, and is never used for another. Its memory goes back to the arena, which keeps it
 * for the scans that have begun. So whatever happens to a column, a scan reads the right tags or unknown ones.
 */
import { ArenaFull, pageBytes, type Arena } from '../codes/arena.ts';
import { pageOf } from '../codes/segment.ts';
import type { CodeStore, RecordData } from '../codes/store.ts';
import { noRowTag, Tagger, unknownTag } from './values.ts';

/** Scans read the tags of a page in groups of this many. */
const tagsAtOnce = 32;

const chunkBytes = (recordBytes: number): number =>
  4 * tagsAtOnce * Math.ceil(Math.floor(pageBytes / recordBytes) / tagsAtOnce);

/** The memory that all columns of a gateway share. They take only what no codes need. */
export class ColumnBudget {
  readonly arena: Arena;
  /** The longest unused column comes first. */
  readonly columns = new Set<TagColumn>();
  readonly #bytesMax: number;

  constructor(arena: Arena, bytesMax: number) {
    this.arena = arena;
    this.#bytesMax = bytesMax;
  }

  get bytes(): number {
    return this.columns.values().reduce((sum, { bytes }) => sum + bytes, 0);
  }

  /** Whether a column of this size would fit if all others gave way. */
  couldHold(bytes: number): boolean {
    return bytes <= Math.min(this.#bytesMax, this.bytes + this.arena.freeBytes);
  }

  /** Returns the address of a page, if necessary at the cost of other columns. Null if there is none to be had. */
  allocate(wanting: TagColumn): number | null {
    while (this.bytes + pageBytes > this.#bytesMax || this.arena.freeBytes < pageBytes)
      if (!this.dropOne(wanting)) return null;
    try {
      return this.arena.allocate();
    } catch (cause) {
      if (cause instanceof ArenaFull) return null;
      throw cause;
    }
  }

  /** Drops the longest unused column that has memory. Returns false if there is none. */
  dropOne(except?: TagColumn): boolean {
    const unused = this.columns.values().find((column) => column !== except && column.bytes > 0);
    unused?.[Symbol.dispose]();
    return unused !== undefined;
  }
}

export class TagColumn implements RecordData {
  readonly tagger = new Tagger();
  readonly #budget: ColumnBudget;
  readonly #store: CodeStore;
  /** By the address of a page of records. */
  readonly #chunks = new Map<number, number>();
  /** The pages that hold the chunks, each with the number of its chunks that are in use. */
  readonly #pages = new Map<number, number>();
  /** Where the next chunk goes. 0 if it needs a new page. */
  #next = 0;

  /**
   * The present records begin as having no row. Those of deleted rows stay so, and pass no test. A column that does not
   * fit is disposed of at once.
   */
  constructor(budget: ColumnBudget, store: CodeStore) {
    this.#budget = budget;
    this.#store = store;
    const pages = store.pages();
    if (
      store.isDisposed ||
      !budget.couldHold(pages.reduce((sum, page) => sum + chunkBytes(page.recordBytes), 0))
    )
      return;
    budget.columns.add(this);
    store.recordData.add(this);
    for (const { address, count, recordBytes } of pages) {
      const first = this.#addChunk(address, recordBytes) >>> 2;
      if (first !== 0) budget.arena.words.fill(noRowTag, first, first + count);
    }
  }

  get bytes(): number {
    return this.#pages.size * pageBytes;
  }

  get isDisposed(): boolean {
    return !this.#budget.columns.has(this);
  }

  noteUse(): void {
    if (this.#budget.columns.delete(this)) this.#budget.columns.add(this);
  }

  /** The address of the tags of a page, or 0. */
  chunkOf(page: number): number {
    return this.#chunks.get(page) ?? 0;
  }

  /** A column that finds no memory for the tag is disposed of. */
  set(record: number, recordBytes: number, tag: number): void {
    const page = pageOf(record);
    const chunk = this.chunkOf(page) || (tag === unknownTag ? 0 : this.#addChunk(page, recordBytes));
    if (chunk !== 0) this.#budget.arena.words[(chunk >>> 2) + (record - page) / recordBytes] = tag;
  }

  onMoved(from: number, to: number, recordBytes: number): void {
    const page = pageOf(from);
    const chunk = this.chunkOf(page);
    if (chunk !== 0)
      this.set(to, recordBytes, this.#budget.arena.words[(chunk >>> 2) + (from - page) / recordBytes]!);
  }

  onFreed(page: number): void {
    const chunk = this.chunkOf(page);
    if (chunk === 0) return;
    this.#chunks.delete(page);
    const own = pageOf(chunk);
    const used = this.#pages.get(own)! - 1;
    this.#pages.set(own, used);
    if (used > 0) return;
    this.#pages.delete(own);
    this.#budget.arena.free(own);
    if (pageOf(this.#next) === own) this.#next = 0;
  }

  #addChunk(page: number, recordBytes: number): number {
    if (this.isDisposed) return 0;
    const size = chunkBytes(recordBytes);
    const fits = this.#next % pageBytes > 0 && (this.#next % pageBytes) + size <= pageBytes;
    const chunk = fits ? this.#next : this.#budget.allocate(this);
    if (chunk === null) {
      this[Symbol.dispose]();
      return 0;
    }
    this.#next = chunk + size;
    this.#budget.arena.bytes.fill(unknownTag, chunk, this.#next);
    this.#chunks.set(page, chunk);
    this.#pages.set(pageOf(chunk), (this.#pages.get(pageOf(chunk)) ?? 0) + 1);
    return chunk;
  }

  [Symbol.dispose](): void {
    this.#budget.columns.delete(this);
    this.#store.recordData.delete(this);
    for (const page of this.#pages.keys()) this.#budget.arena.free(page);
    this.#pages.clear();
    this.#chunks.clear();
  }
}
