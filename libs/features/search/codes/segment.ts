/**
 * The records of one codebook, in pages. A page has records at its start and their keys at its end. Many records are
 * divided into cells, so that a scan can begin with the most promising ones.
 *
 * Invariant: a record is never moved in place. `rewrite` copies it to another page, and frees the old page. So a scan
 * that has listed the pages finds every record that existed then.
 */
import type { Codebook } from '#core/tables/vector-index.ts';
import { random } from '#core/platform/runtime.ts';
import { pageBytes, type Arena } from './arena.ts';
import { Centroids } from './centroids.ts';
import { field, layoutOf, recordBytes, type Layout } from './kernels.ts';
import type { Pages } from './scanner.ts';

/** Fewer bytes than these are scanned whole. */
const dividedBytesMin = 8 * 2 ** 20;
const samplesPerCell = 40;
/** The share of the records that the first stage of a scan reads. */
const firstStageShare = 1 / 32;
/** Each further stage multiplies the records that were read by this. */
const stageGrowth = 1.5;
/** The nearest cells lie in all directions. If only a few of them gain nothing, that says little of the next. */
const stageCellsMin = 8;

interface Page {
  readonly address: number;
  count: number;
  /** The offset of the key that was added last. */
  keysAt: number;
}

/** Says what happens to the records during a rewrite. */
export interface Rewriting {
  /** Called before a record is copied. Returns false to drop it. */
  keeps(record: number): boolean;
  moved(from: number, to: number): void;
  /** Called for each page whose records are gone. */
  freed(page: number): void;
}

export const pageOf = (record: number): number => record - (record % pageBytes);

export function keyOf({ bytes }: Arena, record: number): Buffer {
  const start = pageOf(record) + bytes.readUInt16LE(record + field.keyOffset);
  return bytes.subarray(start, start + bytes.readUInt16LE(record + field.keyBytes));
}

/** Whether the key of a record is in `keys` from `start` to `end`. */
export function hasKey({ bytes }: Arena, record: number, keys: Buffer, start: number, end: number): boolean {
  const own = pageOf(record) + bytes.readUInt16LE(record + field.keyOffset) - start;
  let at = start;
  while (at < end && bytes[own + at] === keys[at]) at += 1;
  return at === end && end - start === bytes.readUInt16LE(record + field.keyBytes);
}

/** Gathers the keys first, because one conversion to text is much faster than one for each. No key has a zero byte. */
export function keyTextsOf({ bytes }: Arena, records: Uint32Array): string[] {
  const lengthOf = (record: number): number => bytes.readUInt16LE(record + field.keyBytes);
  const gathered = Buffer.allocUnsafe(records.reduce((sum, record) => sum + lengthOf(record) + 1, 0));
  let end = 0;
  for (const record of records) {
    let at = pageOf(record) + bytes.readUInt16LE(record + field.keyOffset);
    for (let left = lengthOf(record); left > 0; left -= 1) gathered[end++] = bytes[at++]!;
    gathered[end++] = 0;
  }
  return gathered.toString().split('\0', records.length);
}

export class Segment implements Disposable {
  codebook: Codebook;
  /** The node has replaced this codebook, perhaps because it fitted badly. So new sources do not share its records. */
  isRetired = false;
  readonly layout: Layout;
  readonly #arena: Arena;
  readonly #size: number;
  readonly #addresses = new Set<number>();
  #centroids: Centroids | null = null;
  /** The pages of each cell. Without centroids there is one cell. */
  #cells: Page[][] = [[]];
  /** Pages whose records wait to be copied into cells. Every scan reads them. */
  #unassigned: Page[] = [];
  #count = 0;
  /** How many more records may be added before the cells are made anew. */
  #addsLeft = 0;

  constructor(arena: Arena, codebook: Codebook) {
    this.codebook = codebook;
    this.layout = layoutOf(codebook);
    this.#arena = arena;
    this.#size = recordBytes(this.layout);
  }

  get count(): number {
    return this.#count;
  }

  get bytes(): number {
    return this.#addresses.size * pageBytes + (this.#centroids?.bytes ?? 0);
  }

  /** How many cells the records are in. 0 while there are none, and while records are moved. */
  get cells(): number {
    return this.#unassigned.length === 0 ? (this.#centroids?.count ?? 0) : 0;
  }

  get needsCells(): boolean {
    return this.#addsLeft <= 0 && this.#count * this.#size >= dividedBytesMin;
  }

  has(record: number): boolean {
    return this.#addresses.has(pageOf(record));
  }

  /** Returns the address of the new record. The record and its key must fit on a page. */
  add(record: Uint8Array, key: Uint8Array): number {
    this.#addsLeft -= 1;
    return this.#append(record, key, null);
  }

  #append(record: Uint8Array, key: Uint8Array, cell: number | null): number {
    const { bytes } = this.#arena;
    const pages = this.#cells[cell ?? this.#centroids?.cellOf(record) ?? 0]!;
    let page = pages.at(-1);
    if (page === undefined || (page.count + 1) * this.#size + key.length > page.keysAt) {
      page = { address: this.#arena.allocate(), count: 0, keysAt: pageBytes };
      pages.push(page);
      this.#addresses.add(page.address);
    }
    const address = page.address + page.count * this.#size;
    page.count += 1;
    page.keysAt -= key.length;
    bytes.set(record, address);
    bytes.set(key, page.address + page.keysAt);
    bytes.writeUInt16LE(page.keysAt, address + field.keyOffset);
    bytes.writeUInt16LE(key.length, address + field.keyBytes);
    this.#count += 1;
    return address;
  }

  /** Lists the pages in the order in which a scan for this query vector should read them, or in any order. */
  plan(query: Uint8Array | null): Pages {
    const hasOrder = query !== null && this.#unassigned.length <= this.#addresses.size / 2;
    const order = hasOrder ? this.#centroids?.order(query) : null;
    const runs = new Uint32Array(2 * this.#addresses.size);
    const stages: number[] = [];
    let end = 0;
    let listed = 0;
    const list = (pages: readonly Page[]): void => {
      for (const { address, count } of pages) {
        runs[end++] = address;
        runs[end++] = count;
        listed += count;
      }
    };
    list(this.#unassigned);
    const inCells = this.#count - listed;
    listed = 0;
    let cells = 0;
    let stageEnd = order == null ? Infinity : firstStageShare * inCells;
    for (const cell of order ?? this.#cells.keys()) {
      list(this.#cells[cell]!);
      if (++cells < stageCellsMin || listed < stageEnd) continue;
      cells = 0;
      stages.push(end);
      stageEnd = stageGrowth * listed;
    }
    return { runs, stages: [...stages, end] };
  }

  /** Copies all records to new pages, and into new cells if these are due. Yields after each short step. */
  *rewrite(rewriting: Rewriting): Generator<void> {
    if (this.needsCells) {
      yield* this.#makeCells();
      return yield* this.#copyUnassigned(null, rewriting);
    }
    for (const [cell, pages] of this.#cells.entries()) {
      this.#unassigned = pages.splice(0);
      yield* this.#copyUnassigned(cell, rewriting);
    }
  }

  *#makeCells(): Generator<void> {
    const pages = this.#cells.flat();
    const count = Math.round(Math.sqrt(this.#count));
    const sample = Array.from({ length: samplesPerCell * count }, () => {
      const page = pages[Math.floor(random() * pages.length)]!;
      return page.address + Math.floor(random() * page.count) * this.#size;
    }).filter((record, at) => at === 0 || Number.isFinite(this.#arena.floats[(record + field.base) >>> 2]));
    using unfinished = new DisposableStack();
    const centroids = unfinished.use(new Centroids(this.#arena, this.layout, sample.slice(0, count)));
    yield* centroids.train(sample);
    unfinished.move();
    this.#centroids?.[Symbol.dispose]();
    this.#centroids = centroids;
    this.#unassigned = this.#cells.flat();
    this.#cells = Array.from({ length: centroids.count }, () => []);
    this.#addsLeft = this.#count;
  }

  *#copyUnassigned(cell: number | null, rewriting: Rewriting): Generator<void> {
    const arena = this.#arena;
    while (this.#unassigned.length > 0) {
      const { address, count } = this.#unassigned.pop()!;
      for (let record = address; record < address + count * this.#size; record += this.#size)
        if (rewriting.keeps(record))
          rewriting.moved(
            record,
            this.#append(arena.bytes.subarray(record, record + this.#size), keyOf(arena, record), cell),
          );
      this.#count -= count;
      this.#addresses.delete(address);
      rewriting.freed(address);
      arena.free(address);
      yield;
    }
  }

  [Symbol.dispose](): void {
    for (const address of this.#addresses) this.#arena.free(address);
    this.#addresses.clear();
    this.#centroids?.[Symbol.dispose]();
  }
}
