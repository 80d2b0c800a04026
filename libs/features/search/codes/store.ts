/**
 * The codes of one collection in a gateway's memory, from the logs of all nodes that the gateway asks.
 *
 * One reading of one node's log is a source, and has a bit. A record has the bits of all sources that had an entry with
 * its key and its digest, which identifies the vector. So replicas share one record, although each node has its own
 * codebook: the record is in the segment of the codebook that brought it first.
 *
 * Invariant: a source keeps all its records until it is closed. Outdated entries leave when a new source, which has
 * read the log again, replaces the old one.
 */
import { codeBytes, type Codebook } from '#core/tables/vector-index.ts';
import { TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import type { FieldTest } from '../fields/narrowing.ts';
import { pageBytes, type Arena } from './arena.ts';
import { CellTrust } from './cell-trust.ts';
import { encodeQuery, field, hasBits, recordBytes } from './kernels.ts';
import type { QueryVector } from './query-vector.ts';
import { lateStage, type ScanGoal, type TestedPages } from './scanner.ts';
import { hasKey, keyOf, keyTextsOf, Segment } from './segment.ts';

/** Searches wait for the end of a time slice, so it is short. */
const sliceMs = 2;
/** So many records of a segment are enough to plan a search by how many pass a test. */
const sampledRecords = 2000;
/** The hash table has this many parts, which grow one by one, so that no step takes long. */
const tableParts = 64;

export interface Source {
  readonly bit: number;
  readonly segment: Segment;
  /** Keys that do not fit on a page. They are candidates of every search. */
  readonly longKeys: Set<string>;
}

/** Something that is kept for each record, and must therefore know where the records go. */
export interface RecordData extends Disposable {
  onMoved(from: number, to: number, recordBytes: number): void;
  onFreed(page: number): void;
}

/** A test of columns (fields/column.ts). */
type ColumnTest = FieldTest<{ chunkOf(page: number): number }>;

/** The keys with the lowest estimates, in that order. */
export interface Candidates {
  readonly keys: readonly string[];
  readonly estimates: ArrayLike<number>;
  /** The standard deviation of each estimate. */
  readonly deviations: readonly number[];
  /** The scan has read no further entry with a lower estimate. */
  readonly bound: number;
  /** If it has left out cells, it has made sure only up to this estimate that they promise little. */
  readonly judgedUpTo: number;
  /** How many codes the gateway has compared. Null if Postgres did. */
  readonly compared: number | null;
  /** After a trial, the keys that it has found in the cells that an early stop would have left out. */
  readonly late: ReadonlySet<string> | null;
}

/** The addresses of the records of some keys. They are valid while the store has this number of `moves`. */
interface Located {
  readonly source: Source;
  readonly moves: number;
  readonly records: ReadonlyMap<Segment, Uint32Array>;
}

/** The offsets in an entry as log.pg.ts reads it. The key follows, and then the code. Numbers are big-endian. */
const packed = { digest: 0, base: 8, scale: 16, keyBytes: 24, key: 28 };

/** FNV-1a, with a final mix, because the table uses the lowest bits. */
function hashOf(bytes: Uint8Array, start: number, end: number): number {
  let hash = 0x81_1c_9d_c5;
  for (let at = start; at < end; at += 1) hash = Math.imul(hash ^ bytes[at]!, 0x01_00_01_93);
  return (hash ^ (hash >>> 15)) >>> 0;
}

/** The position of the next zero byte. For short texts, a loop is faster than `indexOf`. */
export function endOfText(packed: Buffer, start: number): number {
  let end = start;
  while (packed[end]! > 0) end += 1;
  return end;
}

/** Returns the hashes of these keys, each of which ends with a zero byte. */
export async function hashesOf(keys: Buffer): Promise<Uint32Array> {
  const hashes: number[] = [];
  const slice = new TimeSlice(sliceMs);
  for (let start = 0; start < keys.length;) {
    if (hashes.length % 1024 === 0 && slice.isOver) await slice.next();
    const end = endOfText(keys, start);
    hashes.push(hashOf(keys, start, end));
    start = end + 1;
  }
  return new Uint32Array(hashes);
}

export class CodeStore implements Disposable {
  /** Null while there are no cells. New cells must earn it anew. */
  trust: CellTrust | null = null;
  /** It ends with the store. */
  readonly recordData = new Set<RecordData>();
  readonly #arena: Arena;
  /** By the id of the codebook. */
  readonly #segments = new Map<string, Segment>();
  readonly #sources = new Set<Source>();
  /** The bits of closed sources that records may still have. */
  #closedBits = 0;
  /** Finds records by the hash of their key. The field `next` chains the records of a bucket. */
  readonly #table = Array.from({ length: tableParts }, () => ({ buckets: new Uint32Array(1), count: 0 }));
  #tableBytes = 0;
  /** Counts the records that were moved or dropped. */
  #moves = 0;
  readonly #located = new WeakMap<Uint32Array, Located>();
  #working = 0;
  readonly #disposed = new AbortController();

  constructor(arena: Arena) {
    this.#arena = arena;
  }

  get bytes(): number {
    return this.#segments.values().reduce((sum, { bytes }) => sum + bytes, this.#tableBytes);
  }

  get records(): number {
    return this.#segments.values().reduce((sum, { count }) => sum + count, 0);
  }

  get cells(): number {
    return this.#segments.values().reduce((sum, { cells }) => sum + cells, 0);
  }

  get needsRewrite(): boolean {
    return this.#closedBits !== 0 || this.#segments.values().some(({ needsCells }) => needsCells);
  }

  /** Returns null if all bits are taken. */
  open(codebook: Codebook): Source | null {
    const taken = this.#sources.values().reduce((bits, { bit }) => bits | bit, this.#closedBits);
    if (taken === -1) return null;
    const segment = this.#segments.get(codebook.id) ?? new Segment(this.#arena, codebook);
    segment.isRetired = false;
    this.#segments.set(codebook.id, segment);
    const source = { bit: ~taken & (taken + 1), segment, longKeys: new Set<string>() };
    this.#sources.add(source);
    return source;
  }

  retire({ id }: Codebook): void {
    const segment = this.#segments.get(id);
    if (segment !== undefined) segment.isRetired = true;
  }

  close(source: Source): void {
    if (this.#sources.delete(source)) this.#closedBits |= source.bit;
  }

  /** Throws `ArenaFull` if the entries do not fit. The store is then disposed of. */
  add(source: Source, entries: Buffer): Promise<void> {
    return this.#inSlices(this.#addAll(source, entries));
  }

  *#addAll(source: Source, entries: Buffer): Generator<void> {
    const { bit, segment, longKeys } = source;
    const size = codeBytes(segment.codebook);
    const record = Buffer.alloc(recordBytes(segment.layout));
    for (let at = 0; at < entries.length && this.#sources.has(source); yield) {
      const entry = at;
      const codeAt = entry + packed.key + entries.readUInt32BE(entry + packed.keyBytes);
      at = codeAt + size;
      const hash = hashOf(entries, entry + packed.key, codeAt);
      if (this.#share(bit, hash, entries, entry + packed.digest)) continue;
      const key = entries.subarray(entry + packed.key, codeAt);
      if (record.length + key.length > pageBytes) {
        longKeys.add(key.toString());
        continue;
      }
      record.writeInt32LE(bit, field.sources);
      record.writeFloatLE(entries.readDoubleBE(entry + packed.base), field.base);
      record.writeFloatLE(entries.readDoubleBE(entry + packed.scale), field.scale);
      record.writeUInt32LE(hash, field.keyHash);
      entries.copy(record, field.digest, entry + packed.digest, entry + packed.digest + 8);
      entries.copy(record, field.code, codeAt, at);
      if (!hasBits(segment.layout)) record.subarray(field.code).swap32();
      this.#link(segment.add(record, key));
    }
  }

  /** Gives the bit to the record with this digest. Returns false if there is none. The digest covers the key too. */
  #share(bit: number, hash: number, entries: Buffer, digestAt: number): boolean {
    for (let record = this.#firstOf(hash); record !== 0; record = this.#word(record, field.next)) {
      const isSame =
        this.#word(record, field.digest) === entries.readUInt32LE(digestAt) &&
        this.#word(record, field.digest + 4) === entries.readUInt32LE(digestAt + 4);
      if (!isSame || this.#segmentOf(record).isRetired) continue;
      this.#arena.words[(record + field.sources) >>> 2]! |= bit;
      return true;
    }
    return false;
  }

  /** Drops the records of closed sources, and makes the cells that are due. Only one call may run at a time. */
  async rewrite(): Promise<void> {
    const closed = this.#closedBits;
    const keeps = (record: number): boolean => {
      this.#moves += 1;
      this.#unlink(record);
      return (this.#arena.words[(record + field.sources) >>> 2]! &= ~closed) !== 0;
    };
    const freed = (page: number): void => this.recordData.forEach((data) => data.onFreed(page));
    for (const [id, segment] of this.#segments) {
      const { needsCells } = segment;
      if (needsCells) this.trust = null;
      const size = recordBytes(segment.layout);
      const moved = (from: number, to: number): void => {
        this.#link(to);
        for (const data of this.recordData) data.onMoved(from, to, size);
      };
      if (closed !== 0 || needsCells) await this.#inSlices(segment.rewrite({ keeps, moved, freed }));
      if (needsCells) this.trust = new CellTrust();
      if (segment.count > 0 || this.#sources.values().some((source) => source.segment === segment)) continue;
      segment[Symbol.dispose]();
      this.#segments.delete(id);
    }
    this.#closedBits &= ~closed;
  }

  /**
   * Scans the records of a source. `among` limits the scan to the keys with these hashes, or to the records that pass
   * a test. Returns null if the source is closed meanwhile.
   */
  async nearest(
    source: Source,
    queryFor: (codebook: Codebook) => QueryVector,
    goal: ScanGoal,
    among: Uint32Array | ColumnTest | null,
  ): Promise<Candidates | null> {
    const arena = this.#arena;
    using _ = arena.read();
    const listed = among !== null && 'length' in among ? await this.#locate(source, among) : null;
    if (!this.#sources.has(source)) return null;
    const segments = [...this.#segments.values()]
      .filter(({ count }) => count > 0)
      .sort((a, b) => b.count - a.count);
    const queries = segments.map(({ codebook }) => queryFor(codebook));
    const parts = segments.map((segment, at) => {
      const { layout, codebook } = segment;
      const query = encodeQuery(queries[at]!, layout, codebook.vectors.dimension);
      if (among === null) return { layout, query, ...segment.plan(goal.enough && query) };
      if ('kind' in among) return { layout, query, ...tested(segment, among) };
      return { layout, query, records: listed!.get(segment) ?? new Uint32Array() };
    });
    const scanned = await arena.scan({ ...goal, parts, sources: source.bit });
    const { addresses, estimates, stages, isPartial, compared } = scanned;
    if (!this.#sources.has(source)) return null;

    const spreads = queries.map((query) => (query.kind === 'signs' ? query.spread : 0));
    const keys = keyTextsOf(arena, addresses);
    // A record that was moved during the scan is in no segment.
    const spreadOf = (record: number): number =>
      spreads[segments.findIndex((segment) => segment.has(record))] ?? Math.max(...spreads);
    const deviations: number[] = [];
    for (const record of addresses) {
      const spread = segments.length === 1 ? spreads[0]! : spreadOf(record);
      deviations.push(spread * arena.floats[(record + field.scale) >>> 2]!);
    }
    const judgedUpTo = isPartial ? estimates[goal.enough!.best - 1]! : Infinity;
    return {
      keys,
      estimates,
      deviations,
      judgedUpTo,
      compared,
      late: goal.enough?.isTrial ? new Set(keys.filter((_key, at) => stages[at] === lateStage)) : null,
      bound: keys.length < goal.count ? Infinity : estimates.at(-1)!,
    };
  }

  pages(): { readonly address: number; readonly count: number; readonly recordBytes: number }[] {
    return [...this.#segments.values()].flatMap((segment) => {
      const { runs } = segment.plan(null);
      const size = recordBytes(segment.layout);
      return Array.from({ length: runs.length / 2 }, (_, at) => ({
        address: runs[2 * at]!,
        count: runs[2 * at + 1]!,
        recordBytes: size,
      }));
    });
  }

  /** Estimates the share of the records that pass a test. */
  sharePassing(test: ColumnTest): number {
    let passing = 0;
    for (const segment of this.#segments.values())
      if (segment.count > 0)
        passing += segment.count * this.#arena.scanner.sharePassing(tested(segment, test), sampledRecords);
    return passing / Math.max(1, this.records);
  }

  /** Visits the records of all sources that have the key with these bytes. */
  forRecordsOf(
    keys: Buffer,
    { start, end }: { readonly start: number; readonly end: number },
    visit: (record: number, recordBytes: number) => void,
  ): void {
    if (this.isDisposed) return;
    const hash = hashOf(keys, start, end);
    for (let record = this.#firstOf(hash); record !== 0; record = this.#word(record, field.next))
      if (this.#word(record, field.keyHash) === hash && hasKey(this.#arena, record, keys, start, end))
        visit(record, recordBytes(this.#segmentOf(record).layout));
  }

  /**
   * Finds the records of these keys, by their hashes alone. A further candidate does no harm. This takes longer than
   * the scan, so the result is kept until a record moves. It lacks the records that are added later.
   */
  async #locate(source: Source, hashes: Uint32Array): Promise<Located['records']> {
    const moves = this.#moves;
    const known = this.#located.get(hashes);
    if (known?.source === source && known.moves === moves) return known.records;
    const found = new Map<Segment, number[]>();
    const slice = new TimeSlice(sliceMs);
    for (let at = 0; at < hashes.length; at += 1) {
      if (at % 1024 === 0) {
        if (slice.isOver) await slice.next();
        if (!this.#sources.has(source)) break;
      }
      const hash = hashes[at]!;
      for (let record = this.#firstOf(hash); record !== 0; record = this.#word(record, field.next)) {
        if (this.#word(record, field.keyHash) !== hash) continue;
        const segment = this.#segmentOf(record);
        if (!found.has(segment)) found.set(segment, []);
        found.get(segment)!.push(record);
      }
    }
    // The processor reads ascending addresses faster.
    const records = new Map(found.entries().map(([segment, own]) => [segment, new Uint32Array(own).sort()]));
    this.#located.set(hashes, { source, moves, records });
    return records;
  }

  #segmentOf(record: number): Segment {
    for (const segment of this.#segments.values()) if (segment.has(record)) return segment;
    throw new Error(`the record of the key ${keyOf(this.#arena, record).toString()} is in no segment`);
  }

  #word(record: number, offset: number): number {
    return this.#arena.words[(record + offset) >>> 2]!;
  }

  #firstOf(hash: number): number {
    const { buckets } = this.#table[hash % tableParts]!;
    return buckets[bucketOf(hash, buckets)]!;
  }

  #link(record: number): void {
    const part = this.#table[this.#word(record, field.keyHash) % tableParts]!;
    this.#chain(record, part.buckets);
    if (++part.count <= part.buckets.length) return;
    const old = part.buckets;
    this.#arena.charge(old.byteLength);
    this.#tableBytes += old.byteLength;
    part.buckets = new Uint32Array(2 * old.length);
    for (let chained of old)
      while (chained !== 0) {
        const next = this.#word(chained, field.next);
        this.#chain(chained, part.buckets);
        chained = next;
      }
  }

  #chain(record: number, buckets: Uint32Array): void {
    const bucket = bucketOf(this.#word(record, field.keyHash), buckets);
    this.#arena.words[(record + field.next) >>> 2] = buckets[bucket]!;
    buckets[bucket] = record;
  }

  #unlink(record: number): void {
    const hash = this.#word(record, field.keyHash);
    const part = this.#table[hash % tableParts]!;
    const next = this.#word(record, field.next);
    part.count -= 1;
    let before = this.#firstOf(hash);
    if (before === record) {
      part.buckets[bucketOf(hash, part.buckets)] = next;
      return;
    }
    while (this.#word(before, field.next) !== record) before = this.#word(before, field.next);
    this.#arena.words[(before + field.next) >>> 2] = next;
  }

  /** Lets other work run between the steps. A step that fails leaves the store in disorder, so that ends the store. */
  async #inSlices(steps: Generator<void>): Promise<void> {
    const slice = new TimeSlice(sliceMs);
    this.#working += 1;
    try {
      this.#disposed.signal.throwIfAborted();
      for (const _ of steps) {
        if (!slice.isOver) continue;
        await slice.next();
        this.#disposed.signal.throwIfAborted();
      }
    } catch (cause) {
      this[Symbol.dispose]();
      throw cause;
    } finally {
      this.#working -= 1;
    }
  }

  /** Whether records are being added or moved. */
  get isBusy(): boolean {
    return this.#working > 0;
  }

  get isDisposed(): boolean {
    return this.#disposed.signal.aborted;
  }

  [Symbol.dispose](): void {
    this.#disposed.abort();
    this.#sources.clear();
    for (const data of this.recordData) data[Symbol.dispose]();
    for (const segment of this.#segments.values()) segment[Symbol.dispose]();
    this.#segments.clear();
    this.#arena.charge(-this.#tableBytes);
    this.#tableBytes = 0;
  }
}

function tested(segment: Segment, whole: ColumnTest): TestedPages {
  const { runs } = segment.plan(null);
  const withChunks = (test: ColumnTest): TestedPages['test'] => {
    if (test.kind !== 'tags') return { kind: test.kind, parts: test.parts.map(withChunks) };
    const column = new Uint32Array(runs.length / 2);
    for (let run = 0; run < column.length; run += 1) column[run] = test.column.chunkOf(runs[2 * run]!);
    return { ...test, column };
  };
  return { runs, recordBytes: recordBytes(segment.layout), test: withChunks(whole) };
}

const bucketOf = (hash: number, buckets: Uint32Array): number => (hash / tableParts) & (buckets.length - 1);
