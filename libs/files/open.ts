/**
 * Recognizes the format of a file by its first bytes, and opens it with the right reader. Any text could be read as CSV
 * or as a list of ids, so these two need the right name.
 */
import { readNpy } from './npy.ts';
import { FileError, joinBytes, peek, type DataFile, type Row, type Table } from './table.ts';
import { readCsv, readIds, readNdjson, textOf } from './text.ts';

export interface OpenTable extends Table {
  readonly name: string;
  /** The number of rows. If the file does not state it, it is estimated from the bytes read so far. Null for a pipe. */
  readonly estimate: () => number | null;
}

type Chunks = AsyncGenerator<Uint8Array, void>;

/** Unsupported formats that users are likely to try, recognized by their first bytes. */
const refused: readonly (readonly [start: string, what: string, hint: string])[] = [
  [
    'PK\x03\x04',
    'a zip archive, such as .npz, .pt or .xlsx',
    'Save the array with np.save, or the table as CSV.',
  ],
  ['\x80', 'a pickle, which only Python can read', 'Save it with np.save or DataFrame.to_parquet.'],
  ['ARROW1', 'an Arrow file', 'Save it as Parquet.'],
  ['\xff\xff\xff\xff', 'an Arrow stream', 'Save it with Dataset.to_parquet.'],
  ['\x89HDF', 'an HDF5 file', 'Save its array with np.save.'],
  ['\x28\xb5\x2f\xfd', 'compressed with zstd', 'Unpack it first, or compress it with gzip.'],
];

export const unknownKind = (start = ''): FileError =>
  new FileError(
    `${start}is of no known kind`,
    'Tables are NDJSON, Parquet, .npy, .csv or .tsv, and documents .md, .txt, .html or .pdf. For CSV with another ' +
      'name, pgquorum import has --csv.',
  );

export async function openTable(file: DataFile): Promise<OpenTable> {
  const named = (cause: unknown): FileError =>
    cause instanceof FileError
      ? new FileError(`${file.name}: ${cause.message}`, cause.hint, cause.cause)
      : new FileError(
          `${file.name}: cannot be read: ${(cause as Error).message || String((cause as Error).cause)}`,
          'Check that the file is complete.',
          cause,
        );
  let bytes = 0;
  let rows = 0;
  const table = await readerOf(
    file,
    chunksOf(file.stream(), (length) => (bytes += length)),
  ).catch((cause: unknown) => {
    throw named(cause);
  });
  async function* counted(): AsyncGenerator<Row, void> {
    try {
      for await (const row of table.rows) {
        rows += 1;
        yield row;
      }
    } catch (cause) {
      throw named(cause);
    }
  }
  const estimate = (): number | null =>
    table.total ?? (file.size === null ? null : Math.round((rows * file.size) / bytes));
  return { ...table, name: file.name, rows: counted(), estimate };
}

async function readerOf(file: DataFile, chunks: Chunks): Promise<Table> {
  const { first, all } = await peek(
    chunks,
    (read) => read.reduce((sum, chunk) => sum + chunk.length, 0) >= 64,
  );
  const head = String.fromCharCode(...joinBytes(first).subarray(0, 64));
  if (head === '') throw new FileError('is empty', 'Check the program that wrote it.');
  if (head.startsWith('\x1f\x8b'))
    return readerOf({ ...file, name: file.name.replace(/\.gz$/, ''), slice: undefined }, unpacked(all));
  if (head.startsWith('\x93NUMPY')) return readNpy(all);
  if (head.startsWith('PAR1')) {
    await chunks.return();
    // parquet.ts is loaded only when needed, because its decompressors are large.
    return (await import('./parquet.ts')).readParquet(file);
  }
  const [, what, hint] = refused.find(([start]) => head.startsWith(start)) ?? [];
  if (what !== undefined) throw new FileError(`is ${what}`, hint!);
  const encoding = head.startsWith('\xff\xfe')
    ? 'utf-16le'
    : head.startsWith('\xfe\xff')
      ? 'utf-16be'
      : 'utf-8';
  const text = textOf(all, encoding);
  const start = head.replace(/^(\xef\xbb\xbf|\xff\xfe|\xfe\xff)/, '').replaceAll(/[\s\0]/g, '');
  if (start.startsWith('[{') || (/\.json$/i.test(file.name) && start.startsWith('[')))
    throw new FileError('is one JSON array', `Write one object on each line: jq -c '.[]' does that.`);
  if (start.startsWith('{')) return readNdjson(text);
  if (file.isCsv === true || /\.(csv|tsv|tab|psv)$/i.test(file.name)) return readCsv(text);
  if (/\.txt$/i.test(file.name)) return readIds(text);
  await chunks.return();
  throw unknownKind();
}

/** Reads the stream with a reader, because not every browser supports `for await` on a stream. */
async function* chunksOf(stream: ReadableStream<Uint8Array>, onRead?: (bytes: number) => void): Chunks {
  const reader = stream.getReader();
  try {
    for (let next = await reader.read(); !next.done; next = await reader.read()) {
      onRead?.(next.value.length);
      yield next.value;
    }
  } finally {
    // Cancelling rejects only if the stream has failed, and that error was already thrown.
    await reader.cancel().catch(() => undefined);
  }
}

/**
 * Decompresses gzip. Each chunk is written only when the previous one is unpacked, because Node.js would otherwise read
 * thousands of chunks ahead.
 */
async function* unpacked(chunks: Chunks): Chunks {
  const { readable, writable } = new DecompressionStream('gzip');
  const writer = writable.getWriter();
  const feed = async (): Promise<void> => {
    for await (const chunk of chunks) await writer.write(chunk as Uint8Array<ArrayBuffer>);
    await writer.close();
  };
  // If `feed` fails, the stream is aborted, so that `chunksOf` below throws the error.
  void feed().catch((cause: unknown) => writer.abort(cause).catch(() => undefined));
  yield* chunksOf(readable as ReadableStream<Uint8Array>);
}
