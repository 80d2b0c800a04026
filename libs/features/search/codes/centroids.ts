/**
 * The centres of the cells into which many records are divided, found by k-means. A centroid is a record without a key,
 * so the kernels compare it like any other.
 */
import { pageBytes, type Arena } from './arena.ts';
import { field, hasBits, recordBytes, type Layout } from './kernels.ts';

const rounds = 5;

export class Centroids implements Disposable {
  readonly count: number;
  readonly #arena: Arena;
  readonly #layout: Layout;
  readonly #perPage: number;
  /** Pairs of the address of a page and its number of centroids. */
  readonly #runs: Uint32Array;

  /** Begins with copies of these records. */
  constructor(arena: Arena, layout: Layout, records: readonly number[]) {
    this.count = records.length;
    this.#arena = arena;
    this.#layout = layout;
    this.#perPage = Math.floor(pageBytes / recordBytes(layout));
    this.#runs = new Uint32Array(2 * Math.ceil(this.count / this.#perPage));
    try {
      for (let run = 0; run < this.#runs.length; run += 2)
        this.#runs.set(
          [arena.allocate(), Math.min(this.#perPage, this.count - (run / 2) * this.#perPage)],
          run,
        );
    } catch (cause) {
      this[Symbol.dispose]();
      throw cause;
    }
    for (const [cell, record] of records.entries()) {
      const address = this.#addressOf(cell);
      arena.bytes.copyWithin(address, record, record + recordBytes(layout));
      arena.words[(address + field.sources) >>> 2] = 1;
      arena.words[(address + field.next) >>> 2] = cell;
    }
  }

  get bytes(): number {
    return (this.#runs.length / 2) * pageBytes;
  }

  cellOf(record: Uint8Array): number {
    return this.#cellAt(this.#arena.scanner.nearest(this.#layout, record, this.#runs));
  }

  /** All cells, the most promising first. Null if an estimate is not a number. */
  order(query: Uint8Array): Uint32Array | null {
    const runs = this.#runs;
    const { addresses } = this.#arena.scanner.scan({
      parts: [{ layout: this.#layout, query, runs, stages: [runs.length] }],
      sources: 1,
      count: this.count,
      enough: null,
    });
    return addresses.length < this.count ? null : addresses.map((address) => this.#cellAt(address));
  }

  /** Moves each centroid to the mean of the records that are nearest to it. Yields after each short step. */
  *train(records: readonly number[]): Generator<void> {
    const size = recordBytes(this.#layout);
    for (let round = 0; round < rounds; round += 1) {
      const members = Array.from({ length: this.count }, (): number[] => []);
      for (const record of records) {
        members[this.cellOf(this.#arena.bytes.subarray(record, record + size))]!.push(record);
        yield;
      }
      for (const [cell, own] of members.entries()) {
        // A few hundred records give the mean well enough.
        if (own.length > 0) this.#writeMean(this.#addressOf(cell), own.slice(0, 500));
        yield;
      }
    }
  }

  #writeMean(centroid: number, records: readonly number[]): void {
    const { bytes, floats } = this.#arena;
    const end = recordBytes(this.#layout);
    const average = (offset: number): void => {
      const sum = records.reduce((total, record) => total + floats[(record + offset) >>> 2]!, 0);
      floats[(centroid + offset) >>> 2] = sum / records.length;
    };
    average(field.base);
    average(field.scale);
    if (!hasBits(this.#layout)) {
      for (let offset: number = field.code; offset < end; offset += 4) average(offset);
      return;
    }
    for (let offset: number = field.code; offset < end; offset += 1)
      for (let bit = 0; bit < 8; bit += 1) {
        let ones = 0;
        for (const record of records) ones += (bytes[record + offset]! >> bit) & 1;
        if (2 * ones > records.length) bytes[centroid + offset]! |= 1 << bit;
        if (2 * ones < records.length) bytes[centroid + offset]! &= ~(1 << bit);
      }
  }

  #addressOf(cell: number): number {
    return (
      this.#runs[2 * Math.floor(cell / this.#perPage)]! + (cell % this.#perPage) * recordBytes(this.#layout)
    );
  }

  #cellAt(address: number): number {
    return this.#arena.words[(address + field.next) >>> 2]!;
  }

  [Symbol.dispose](): void {
    for (let run = 0; run < this.#runs.length; run += 2)
      if (this.#runs[run] !== 0) this.#arena.free(this.#runs[run]!);
    this.#runs.fill(0);
  }
}
