/**
 * The files of an import, and the tables that are read from them. This folder runs in Node.js and in browsers, so it
 * uses only web streams. No reader holds more than a small part of a file.
 */
import { isRawNumber, parseLossless } from '#core/platform/requests/lossless-json.ts';

export interface DataFile {
  readonly name: string;
  /** Set if the user says so. Otherwise only the name tells CSV from other text. */
  readonly isCsv?: boolean;
  /** Null for a pipe. */
  readonly size: number | null;
  /** Reads the file from its start. For a pipe, this can be called only once. */
  stream(): ReadableStream<Uint8Array>;
  /** Reads a range of bytes. Undefined for a pipe. */
  readonly slice?: (start: number, end: number) => Promise<ArrayBuffer>;
}

export const fileOfBlob = (name: string, blob: Blob): DataFile => ({
  name,
  size: blob.size,
  stream: () => blob.stream() as ReadableStream<Uint8Array>,
  slice: (start, end) => blob.slice(start, end).arrayBuffer(),
});

export type Values = Readonly<Record<string, unknown>>;

/** Does not use `isObject` of the core, because that would bring zod into the browser. */
export const isObject = (value: unknown): value is Values =>
  typeof value === 'object' && value !== null && !(Symbol.iterator in value) && !isRawNumber(value);

/** `at` is the number of the row, from 1. A row with a problem does not keep the other rows from being read. */
export type Row = ReadRow | { readonly at: number; readonly problem: string };

export interface ReadRow {
  readonly at: number;
  readonly values: Values;
  /**
   * The original text of a cell whose type was guessed. It is needed where a number would lose information: the id 1.10
   * differs from the id 1.1, and 1010 may be a bit string.
   */
  readonly written?: (column: string) => string | undefined;
  readonly problem?: undefined;
}

export interface Table {
  readonly format: 'NDJSON' | 'CSV' | 'Parquet' | 'NumPy' | 'text';
  /** The number of rows, if the file states it. */
  readonly total: number | null;
  readonly rows: AsyncGenerator<Row, void>;
}

/** A file cannot be read any further. The readers omit the file name from the message, because `openTable` adds it. */
export class FileError extends Error {
  override readonly name = 'FileError';
  readonly hint: string;

  constructor(message: string, hint: string, cause?: unknown) {
    super(message, { cause });
    this.hint = hint;
  }
}

/** The file was read, but it is unclear which columns to use. The console then lets the user choose among `columns`. */
export class ColumnError extends FileError {
  readonly columns: readonly string[];

  constructor(message: string, hint: string, columns: readonly string[]) {
    const shown = columns.length > 20 ? [...columns.slice(0, 20), '…'] : columns;
    super(message, `${hint} The columns are: ${shown.join(', ')}.`);
    this.columns = columns;
  }
}

/** Reads items ahead until there are `enough`. `all` returns these items again, and then the others. */
export async function peek<T>(
  items: AsyncGenerator<T, void>,
  enough: (first: readonly T[]) => boolean,
): Promise<{ first: T[]; all: AsyncGenerator<T, void> }> {
  const first: T[] = [];
  while (!enough(first)) {
    const next = await items.next();
    if (next.done === true) break;
    first.push(next.value);
  }
  async function* all(): AsyncGenerator<T, void> {
    try {
      yield* first;
      yield* items;
    } finally {
      await items.return();
    }
  }
  return { first, all: all() };
}

export function joinBytes(parts: readonly Uint8Array[]): Uint8Array<ArrayBuffer> {
  const joined = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of parts) {
    joined.set(part, at);
    at += part.length;
  }
  return joined;
}

/** The type of each column, and its role (id, embedding or text), are guessed from this many rows. */
export const sampleRows = 200;

/** Parses the text as a JSON number, without losing any digits. */
export const numberOf = (text: string): unknown => (parseLossless(`[${text}]`) as unknown[])[0];
