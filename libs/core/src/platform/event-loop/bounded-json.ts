/**
 * Parses JSON that a caller has sent. The size of the text says little about the cost: 32 MiB of `{},` take gigabytes
 * of memory. So values are counted before they are parsed. And a large text is parsed in pieces, between which other
 * requests are served.
 *
 * The scan only finds where to cut. `JSON.parse` reads every piece, and decides whether it is valid.
 */
import { PgquorumError } from '../errors/error.ts';
import { invalid } from '../requests/fields.ts';
import { parseLossless, repetitionIn, twice } from '../requests/lossless-json.ts';
import { TimeSlice } from './time-slices.ts';

const valuesPerItem = 50;
const valuesMaxDefault = 5000 * valuesPerItem;
export const valuesMaxOf = ({ batchItemsMax }: { readonly batchItemsMax: number }): number =>
  Math.max(valuesMaxDefault, valuesPerItem * batchItemsMax);

/**
 * In the limit on values, each number of a sparse embedding counts as this fraction of a value. The numbers of a dense
 * embedding do not count.
 */
export const sparseWeight = 1 / 16;
/** The largest dimension of an embedding. A longer list is no embedding, so each of its numbers counts as a value. */
const embeddingLengthMax = 16_000;
const levelsMax = 100;
/** The most fields in one object. Work on all fields of an object cannot be split, so it blocks the event loop. */
const fieldsMax = 50_000;
/**
 * The longest field name. V8 hashes strings of more than 16,383 characters by their length alone, so many long names
 * would collide.
 */
const nameBytesMax = 8192;
const pieceBytes = 64 * 1024;
/** A piece may grow to this size if it ends with an embedding. */
const pieceBytesMax = 2 * 1024 * 1024;

/** How many more values one request may contain. */
export class ValueBudget {
  readonly #max: number;
  #taken = 0;

  constructor(max = valuesMaxDefault) {
    this.#max = max;
  }

  take(count: number): void {
    this.#taken += count;
    if (this.#taken > this.#max)
      throw new PgquorumError(
        'request_too_large',
        `the request has more than ${this.#max} values, without the numbers of dense embeddings`,
      );
  }
}

export interface JsonOptions {
  /** How error messages refer to the JSON text, such as `the body`. */
  readonly name: string;
  readonly budget: ValueBudget;
  /** True if the text is user data, such as metadata, and not a request. Then no list in it counts as an embedding. */
  readonly isData?: boolean;
  /** If true, an object that has the same field name twice is refused. */
  readonly hasUniqueNames?: boolean | undefined;
  readonly slice?: TimeSlice;
}

/** Throws `request_too_large`, or `invalid_request` for malformed JSON and for a repeated name. */
export async function readJsonBytes(bytes: Buffer, options: JsonOptions): Promise<unknown> {
  const { name, slice = new TimeSlice() } = options;
  try {
    const scan = new Scan(bytes, options);
    while (scan.step()) if (slice.isOver) await slice.next();
    return scan.result();
  } catch (cause) {
    if (cause instanceof PgquorumError) throw cause;
    throw new PgquorumError('invalid_request', `${name} is not valid JSON`, { cause });
  }
}

/**
 * The fields on the path from a request to its embeddings. A field `embedding` inside metadata is not treated as an
 * embedding.
 */
const ways = new Set(['params', 'arguments', 'operations', 'searches', 'vectors', 'items', 'embedding']);
const weights = new Map([
  ['embedding', 0],
  ['indices', sparseWeight],
  ['values', sparseWeight],
]);

const quote = 0x22;
const comma = 0x2c;
const colon = 0x3a;
const backslash = 0x5c;
const letterU = 0x75;
const openList = 0x5b;
const closeList = 0x5d;
const openObject = 0x7b;
const closeObject = 0x7d;
/** Refuses bytes that are not UTF-8 instead of replacing them. */
const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const inNumbers = new Uint8Array(256);
for (const byte of Buffer.from('0123456789+-.eE, \t\r\n')) inNumbers[byte] = 1;

type Container = unknown[] | Record<string, unknown>;

/**
 * A list or an object whose closing bracket the scan has not reached yet. The whole text counts as a list of one value.
 */
interface Level {
  readonly isList: boolean;
  readonly start: number;
  readonly mayHaveEmbeddings: boolean;
  /** The byte offset of the first member that is not parsed yet. */
  from: number;
  /**
   * The members before `from`, parsed. Null while the container is small enough to be parsed as a part of one piece.
   */
  value: Container | null;
  /** True if the last member was parsed separately (`#member`). Then only a comma or the closing bracket may follow. */
  isAfterMember: boolean;
  fields: number;
  /** The byte range of the last field name, with its quotes. */
  nameStart: number;
  nameEnd: number;
}

const levelAt = (start: number, isList: boolean, mayHaveEmbeddings: boolean): Level => ({
  isList,
  start,
  mayHaveEmbeddings,
  from: start + 1,
  value: null,
  isAfterMember: false,
  fields: 0,
  nameStart: 0,
  nameEnd: 0,
});

class Scan {
  readonly #bytes: Buffer;
  readonly #options: JsonOptions;
  readonly #levels: Level[];
  #at: number;
  /** The byte range of the last string that was scanned. */
  #text = { start: 0, end: 0 };
  /** Set while the scan is inside a string that is longer than a piece. `value` is the part that is already parsed. */
  #long: { readonly start: number; value: string } | null = null;

  constructor(bytes: Buffer, options: JsonOptions) {
    this.#bytes = bytes;
    this.#options = options;
    const hasByteOrderMark = bytes[0] === 0xef && bytes[1] === 0xbb && bytes[2] === 0xbf;
    this.#at = hasByteOrderMark ? 3 : 0;
    this.#levels = [levelAt(this.#at - 1, true, options.isData !== true)];
    // A request that fits into one piece cannot have too many values, so the scan is skipped.
    if (options.isData !== true && bytes.length <= pieceBytes) this.#at = bytes.length;
  }

  /** Reads about one piece. Returns false at the end of the text. */
  step(): boolean {
    const bytes = this.#bytes;
    const end = Math.min(bytes.length, this.#at + pieceBytes);
    let at = this.#long === null ? this.#at : this.#continueString(this.#at);
    while (at < end) {
      const byte = bytes[at]!;
      if (byte === quote) at = this.#string(at);
      else if (byte === openList || byte === openObject) at = this.#open(at, byte === openList);
      else {
        if (byte === comma) this.#comma(at);
        else if (byte === colon) this.#name();
        else if (byte === closeList || byte === closeObject) this.#close(at, byte === closeList);
        at += 1;
      }
    }
    this.#at = at;
    return at < bytes.length;
  }

  result(): unknown {
    if (this.#levels.length > 1 || this.#long !== null) throw new SyntaxError('a value is not closed');
    const values = this.#cut(this.#levels[0]!, this.#bytes.length) as unknown[];
    if (values.length > 1) throw new SyntaxError('there is more than one value');
    return values[0];
  }

  /** Returns the position after the string, or after its first piece. */
  #string(start: number): number {
    const end = this.#pieceEnd(start + 1);
    if (this.#bytes[end] === quote || end >= this.#bytes.length) {
      this.#text = { start, end: end + 1 };
      return end + 1;
    }
    const level = this.#levels.at(-1)!;
    if (!level.isList && level.nameEnd <= level.from)
      throw this.#tooLarge(`a name of more than ${nameBytesMax} bytes`);
    // A long string is parsed separately, so `parseLossless` need not search it for long numbers.
    this.#long = { start, value: '' };
    return this.#continueString(start + 1);
  }

  /** Parses the next piece of a long string, and returns the position after it. */
  #continueString(from: number): number {
    const long = this.#long!;
    const end = this.#pieceEnd(from);
    long.value += JSON.parse(`"${this.#decode(from, end)}"`) as string;
    if (this.#bytes[end] !== quote) return end;
    this.#long = null;
    this.#member(this.#levels.at(-1)!, long.start, end + 1, long.value);
    return end + 1;
  }

  /** Where the string ends, or where its next piece ends. No piece ends within an escape or a character. */
  #pieceEnd(from: number): number {
    const bytes = this.#bytes;
    const end = Math.min(bytes.length, from + pieceBytes);
    let at = from;
    while (at < end && bytes[at] !== quote)
      at += bytes[at] !== backslash ? 1 : bytes[at + 1] === letterU ? 6 : 2;
    while (at < end + 3 && (bytes[at]! & 0xc0) === 0x80) at += 1;
    return at;
  }

  #name(): void {
    const level = this.#levels.at(-1)!;
    ({ start: level.nameStart, end: level.nameEnd } = this.#text);
    if (level.nameEnd - level.nameStart > nameBytesMax)
      throw this.#tooLarge(`a name of more than ${nameBytesMax} bytes`);
    if (++level.fields > fieldsMax) throw this.#tooLarge(`an object with more than ${fieldsMax} fields`);
  }

  /** Handles an opening bracket. Returns the position at which the scan continues. */
  #open(at: number, isList: boolean): number {
    const outer = this.#levels.at(-1)!;
    this.#options.budget.take(1);
    const isNamed = outer.mayHaveEmbeddings && !outer.isList;
    const name = isNamed ? this.#bytes.toString('latin1', outer.nameStart + 1, outer.nameEnd - 1) : '';
    const weight = isList ? weights.get(name) : undefined;
    const end = weight === undefined ? null : this.#embeddingEnd(at, weight);
    if (end !== null) return end;
    const depth =
      this.#levels.push(levelAt(at, isList, isNamed ? ways.has(name) : outer.mayHaveEmbeddings)) - 1;
    // Deep nesting is harmless in a small text, and the later validation of the request's fields gives better error
    // messages.
    if (depth > levelsMax && this.#bytes.length > pieceBytes)
      throw new PgquorumError(
        'invalid_request',
        `${this.#options.name} has too many levels of lists and objects`,
      );
    return at + 1;
  }

  /** The position after a list that can be an embedding. Null for any other list. */
  #embeddingEnd(start: number, weight: number): number | null {
    const bytes = this.#bytes;
    const end = Math.min(bytes.length, start + 64 * embeddingLengthMax);
    let at = start + 1;
    let commas = 0;
    for (; at < end && inNumbers[bytes[at]!] === 1; at += 1) commas += Number(bytes[at] === comma);
    if (bytes[at] !== closeList || commas >= embeddingLengthMax) return null;
    this.#options.budget.take(weight * commas);
    return at + 1;
  }

  #comma(at: number): void {
    const level = this.#levels.at(-1)!;
    this.#options.budget.take(1);
    level.nameEnd = 0;
    if (level.isAfterMember || at - level.from > pieceBytes) this.#cut(level, at);
  }

  #close(at: number, isList: boolean): void {
    const level = this.#levels.pop()!;
    const outer = this.#levels.at(-1);
    if (outer === undefined || level.isList !== isList) throw new SyntaxError('the brackets do not match');
    if (level.value !== null) this.#member(outer, level.start, at + 1, this.#cut(level, at));
    else if (at - level.start > pieceBytes)
      this.#member(outer, level.start, at + 1, this.#add(level, this.#decode(level.from, at)));
  }

  /** Parses the pending members of `level` up to `at`, which is a comma or the end of the list or object. */
  #cut(level: Level, at: number): Container {
    const text = this.#decode(level.from, at);
    if (!/[^ \t\r\n]/.test(text) !== level.isAfterMember)
      throw new SyntaxError('a member or a comma is missing');
    if (!level.isAfterMember) this.#add(level, text);
    level.isAfterMember = false;
    level.from = at + 1;
    return level.value!;
  }

  /**
   * Adds a member that was parsed separately. The members before it are parsed first, with `null` in place of the new
   * member.
   */
  #member(level: Level, start: number, end: number, value: unknown): void {
    if (level.isAfterMember) throw new SyntaxError('a comma is missing');
    const all = this.#add(level, `${this.#decode(level.from, start)} null`);
    if (Array.isArray(all)) all[all.length - 1] = value;
    else put(all, JSON.parse(this.#decode(level.nameStart, level.nameEnd)) as string, value);
    level.isAfterMember = true;
    level.from = end;
  }

  #add(level: Level, members: string): Container {
    const { name, hasUniqueNames } = this.#options;
    const text = level.isList ? `[${members}]` : `{${members}}`;
    const piece = parseLossless(text) as Container;
    const repetition = hasUniqueNames === true ? repetitionIn(text) : null;
    if (repetition !== null) throw invalid(`${name}: ${repetition}`);
    const all = level.value;
    if (all === null) return (level.value = piece);
    if (Array.isArray(all)) for (const value of piece as unknown[]) all.push(value);
    else
      for (const [field, value] of Object.entries(piece)) {
        if (hasUniqueNames === true && Object.hasOwn(all, field)) throw invalid(`${name}: ${twice(field)}`);
        put(all, field, value);
      }
    return all;
  }

  #decode(start: number, end: number): string {
    if (end - start > pieceBytesMax) throw this.#tooLarge('a name, a number or a space that is too long');
    return utf8.decode(this.#bytes.subarray(start, end));
  }

  #tooLarge(what: string): PgquorumError {
    return new PgquorumError('request_too_large', `${this.#options.name} has ${what}`);
  }
}

/** Sets a field. A plain assignment would change the object's prototype if the name is `__proto__`. */
const put = (object: object, name: string, value: unknown): object =>
  Object.defineProperty(object, name, { value, enumerable: true, writable: true, configurable: true });
