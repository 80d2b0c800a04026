/**
 * Reads Parquet page by page. hyparquet's own functions decode a whole row group, and pandas puts a million rows into
 * one group, which can be gigabytes of embeddings. So this file calls hyparquet's functions for pages, which are
 * exported but not documented. That is why the version of hyparquet is pinned.
 */
import {
  parquetMetadataAsync,
  parquetSchema,
  type ColumnMetaData,
  type ParquetParsers,
  type SchemaTree,
} from 'hyparquet';
import { assembleColumn } from 'hyparquet/src/assemble.js';
import { parquetHeader, readPage } from 'hyparquet/src/column.js';
import { convert, DEFAULT_PARSERS } from 'hyparquet/src/convert.js';
import { getMaxDefinitionLevel, getSchemaPath, isFlatColumn } from 'hyparquet/src/schema.js';
import {
  decompressBrotli,
  decompressGzip,
  decompressLz4,
  decompressLz4Raw,
  decompressZstd,
} from 'hyparquet-compressors';
import { FileError, joinBytes, numberOf, type DataFile, type Row, type Table } from './table.ts';

type Slice = NonNullable<DataFile['slice']>;
type Decoder = Parameters<typeof readPage>[2];
type Decoded = Parameters<typeof convert>[0];

const batchRows = 256;
/**
 * How many bytes are read for a page header at first. This is nearly always enough, but headers with statistics of long
 * texts need a second read.
 */
const headerBytes = 16 * 1024;

/** Snappy is not listed, because hyparquet decompresses it itself. */
const compressors = {
  GZIP: decompressGzip,
  BROTLI: decompressBrotli,
  ZSTD: (input: Uint8Array) => decompressZstd(input),
  LZ4: decompressLz4,
  LZ4_RAW: decompressLz4Raw,
};

/**
 * Formats a timestamp as RFC 3339 in UTC. All values of a column have the same length, so filters can compare them as
 * texts.
 */
const timeWith =
  (digits: number) =>
  (count: bigint): string => {
    const unit = 10n ** BigInt(digits);
    const fraction = ((count % unit) + unit) % unit;
    const seconds = new Date(Number((count - fraction) / unit) * 1000).toISOString().slice(0, -4);
    return `${seconds}${String(fraction).padStart(digits, '0')}Z`;
  };

const parsers: ParquetParsers = {
  ...DEFAULT_PARSERS,
  timestampFromMilliseconds: timeWith(3),
  timestampFromMicroseconds: timeWith(6),
  timestampFromNanoseconds: timeWith(9),
  dateFromDays: (days) => new Date(days * 86_400_000).toISOString().split('T')[0],
};

export async function readParquet({ size, slice }: DataFile): Promise<Table> {
  if (size === null || slice === undefined)
    throw new FileError(
      'is Parquet, which cannot be read from a pipe or through gzip',
      'Name the unpacked file instead.',
    );
  const metadata = await parquetMetadataAsync({
    byteLength: size,
    slice: (from, to = size) => slice(from, to),
  });
  const { children } = parquetSchema(metadata);
  async function* rows(): AsyncGenerator<Row, void> {
    let at = 0;
    for (const group of metadata.row_groups) {
      const leaves = group.columns.map(
        ({ meta_data: chunk }) =>
          new Leaf(slice!, chunk!, getSchemaPath(metadata.schema, chunk!.path_in_schema)),
      );
      for (let left = Number(group.num_rows); left > 0; left -= batchRows) {
        const count = Math.min(left, batchRows);
        const columns = await Promise.all(children.map((column) => valuesOf(column, leaves, count)));
        for (let row = 0; row < count; row++) {
          const values = Object.fromEntries(
            children.map(({ element }, i) => [element.name, columns[i]![row]]),
          );
          yield { at: ++at, values };
        }
      }
    }
  }
  return { format: 'Parquet', total: Number(metadata.num_rows), rows: rows() };
}

/** Reads the next `count` values of a column. A struct column is assembled from several leaf columns. */
async function valuesOf(column: SchemaTree, leaves: readonly Leaf[], count: number): Promise<unknown[]> {
  const own = leaves.filter(({ path }) => path[1]!.element === column.element);
  const parts = await Promise.all(own.map((leaf) => leaf.take(count)));
  if (isFlatColumn(own[0]!.path)) return parts[0]!.data.flatMap((values) => Array.from<unknown>(values));
  const byPath = new Map(own.map(({ path }, at) => [path.at(-1)!.path.join('.'), parts[at]!]));
  return assembleColumn(column, byPath, parsers, 0, count);
}

/**
 * The part of a page that is not read yet. Only nested columns have definition and repetition levels. For such columns,
 * `data` has no entries for nulls.
 */
interface Page {
  readonly data: Decoded;
  readonly definitions: Uint8Array;
  readonly repetitions: Uint8Array;
}

/** One column of plain values in one row group. */
class Leaf {
  readonly path: SchemaTree[];
  readonly #slice: Slice;
  readonly #decoder: Decoder;
  readonly #end: number;
  #offset: number;
  #dictionary: Decoded | undefined;
  #page: Page | undefined;

  constructor(slice: Slice, chunk: ColumnMetaData, path: SchemaTree[]) {
    const { element } = path.at(-1)!;
    this.path = path;
    this.#slice = slice;
    this.#offset = Number(chunk.dictionary_page_offset || chunk.data_page_offset);
    this.#end = this.#offset + Number(chunk.total_compressed_size);
    this.#decoder = {
      ...chunk,
      pathInSchema: chunk.path_in_schema,
      schemaPath: path,
      // Hides the DECIMAL type from hyparquet, which would round decimals to doubles.
      element:
        scaleOf(element) === null
          ? element
          : { ...element, converted_type: undefined, logical_type: undefined },
      parsers,
      compressors,
      utf8: false,
    };
  }

  /** Returns the values and levels of the next rows. A row may continue on the next page. */
  async take(rows: number) {
    const taken: Page[] = [];
    const defined = getMaxDefinitionLevel(this.path);
    for (let left = rows; (this.#page ??= await this.#nextPage()) !== undefined;) {
      const { data, definitions, repetitions }: Page = this.#page;
      const entries = definitions.length || data.length;
      let entry = 0;
      let value = 0;
      for (; entry < entries; entry++) {
        // An entry with repetition level 0 begins a row.
        if (!repetitions[entry] && left-- === 0) break;
        if (definitions.length === 0 || definitions[entry] === defined) value++;
      }
      const part = (from: number, to: number | undefined, values: Decoded): Page => ({
        data: values,
        definitions: definitions.subarray(from, to),
        repetitions: repetitions.subarray(from, to),
      });
      taken.push(part(0, entry, data.slice(0, value)));
      const rest = 'subarray' in data ? data.subarray(value) : data.slice(value);
      this.#page = entry === entries ? undefined : part(entry, undefined, rest);
      if (this.#page !== undefined) break;
    }
    return {
      skipped: 0,
      data: taken.map(({ data }) => data),
      definitionLevels: joinBytes(taken.map(({ definitions }) => definitions)),
      repetitionLevels: joinBytes(taken.map(({ repetitions }) => repetitions)),
    };
  }

  async #nextPage(): Promise<Page | undefined> {
    while (this.#offset < this.#end) {
      const header = await this.#header();
      const bytes = await this.#slice(this.#offset, (this.#offset += header.compressed_page_size));
      const page = readPage(
        { view: new DataView(bytes), offset: 0 },
        header,
        this.#decoder,
        this.#dictionary,
        0,
      );
      if (header.type === 'DICTIONARY_PAGE') {
        this.#dictionary = convert(page.data!, this.#decoder);
        continue;
      }
      const scale = scaleOf(this.path.at(-1)!.element);
      return {
        data:
          scale !== null
            ? Array.from(page.data as unknown[], (unscaled) => decimalOf(unscaled, scale))
            : page.data!,
        definitions: new Uint8Array(page.definitionLevels ?? []),
        repetitions: new Uint8Array(page.repetitionLevels ?? []),
      };
    }
    return undefined;
  }

  /** Reads the next page header. Its length is known only after parsing, so this retries with more bytes if needed. */
  async #header(): Promise<ReturnType<typeof parquetHeader>> {
    for (let length = headerBytes; ; length *= 16) {
      const end = Math.min(this.#offset + length, this.#end);
      const reader = { view: new DataView(await this.#slice(this.#offset, end)), offset: 0 };
      try {
        const header = parquetHeader(reader);
        if (reader.offset >= reader.view.byteLength && end < this.#end) continue;
        this.#offset += reader.offset;
        return header;
      } catch (cause) {
        if (end === this.#end || !(cause instanceof RangeError)) throw cause;
      }
    }
  }
}

/** The decimal places of a column, or null if it is no decimal. A file may say that in the old or the new way. */
function scaleOf({
  converted_type: old,
  logical_type: type,
  scale = 0,
}: SchemaTree['element']): number | null {
  if (type?.type === 'DECIMAL') return type.scale;
  return old === 'DECIMAL' ? scale : null;
}

/** A decimal is stored as an integer, or as the bytes of one, most significant byte first. */
function decimalOf(stored: unknown, scale: number): unknown {
  if (stored === null) return null;
  const integer =
    stored instanceof Uint8Array
      ? BigInt.asIntN(
          stored.length * 8,
          stored.reduce((sum, byte) => sum * 256n + BigInt(byte), 0n),
        )
      : BigInt(stored as number | bigint);
  const digits = String(integer < 0n ? -integer : integer).padStart(scale + 1, '0');
  const text = scale === 0 ? digits : `${digits.slice(0, -scale)}.${digits.slice(-scale)}`;
  return numberOf(integer < 0n ? `-${text}` : text);
}
