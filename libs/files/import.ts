/** Sends the rows of files to a collection, for the command line and the console. */
import type { PgquorumClient } from '../client/client.ts';
import { PgquorumError } from '../client/error.ts';
import type { Collection, CollectionRequest, EmbedderRequest, ImportItem } from '../client/types.ts';
import type { ImportOptions } from '../client/vectors.ts';
import type { Source } from './source.ts';
import { FileError } from './table.ts';

export interface FailedRow {
  /** The file and the row. */
  readonly place: string;
  readonly problem: string;
}

export interface FileProgress {
  readonly written: number;
  readonly failed: number;
  /** The written rows whose text is longer than the model reads. */
  readonly truncated: number;
  /** The first rows that failed. */
  readonly failures: readonly FailedRow[];
  /** The rows of the current file that are written or have failed. */
  readonly done: number;
  /** The rows of the file. Estimated from the bytes that were read, if the file does not say it. Null for a pipe. */
  readonly total: number | null;
  /** Whether the ids are row numbers. */
  readonly isNumbered?: boolean;
}

const failuresMax = 100;

/** The definition of a new collection that fits the embeddings or texts of a file. */
export function definitionFor({ name, shape, text }: Source, model: EmbedderRequest = {}): CollectionRequest {
  if (text !== null) return { embedder: { ...model, field: text.field } };
  const dimension = shape?.dimension;
  if (dimension === undefined)
    throw new FileError(`${name}: its first rows do not show the dimension`, 'Create the collection first.');
  return { dimension, vectorType: shape?.vectorType ?? 'vector' };
}

/** Throws if the file does not fit the collection, so that its rows do not all fail one by one for the same reason. */
export function checkFits(
  { name, shape, sample, text }: Source,
  { vectorType, dimension = 0, embedder }: Pick<CollectionRequest, 'vectorType' | 'dimension' | 'embedder'>,
): void {
  if (text !== null && embedder?.field === undefined)
    throw new FileError(
      `${name}: no column looks like an embedding, and the collection embeds no field of its metadata`,
      'Name the column of the embeddings, or give the collection an embedder.',
    );
  const [first] = sample;
  if (first?.problem !== undefined && sample.every(({ problem }) => problem !== undefined))
    throw new FileError(`${first.place}: ${first.problem}`, 'None of the first rows can be imported.');
  const found = shape?.dimension ?? dimension;
  if (found !== dimension && !(vectorType === 'bit' && found * 8 === dimension))
    throw new FileError(
      `${name}: its embeddings have ${found} dimensions, but the collection has ${dimension}`,
      'Import it into a new collection, or use another column.',
    );
}

/** Whether a row exists. Returns false if the caller has no permission to read. */
export async function isTaken(client: PgquorumClient, collection: string, id: string): Promise<boolean> {
  try {
    const [found] = await client.vectors.getAll(collection, [id], { consistency: 'one' });
    return !('error' in found!);
  } catch (cause) {
    if (cause instanceof PgquorumError && cause.status === 403) return false;
    throw cause;
  }
}

export interface SourceOptions extends Omit<ImportOptions, 'from' | 'onProgress'> {
  /** The last report of the previous file. Counts and row numbers continue from there. */
  readonly before?: FileProgress;
  /** Called about once a second, and with each report. */
  readonly onProgress?: (rows: Pick<FileProgress, 'done' | 'total'>) => void;
}

const none: FileProgress = { written: 0, failed: 0, truncated: 0, failures: [], done: 0, total: 0 };

/** Reports after every few thousand rows, and at the end. Rows that were written stay, also if this throws. */
export async function* importSource(
  client: PgquorumClient,
  { name, definition }: Pick<Collection, 'name' | 'definition'>,
  source: Source,
  { before = none, onProgress, ...options }: SourceOptions = {},
): AsyncGenerator<FileProgress, void> {
  checkFits(source, definition);
  // A later file must not fall back to row numbers as ids: the user has seen and approved only the ids of the first
  // file.
  const isNumbered = source.id === null;
  if (isNumbered && before.isNumbered === false)
    throw new FileError(
      `${source.name}: has no column of ids, unlike the file before it`,
      'Its row numbers could replace other rows. Name its column, or import it on its own.',
    );
  const failures = [...before.failures];
  const fail = (place: string, problem: string): void => {
    if (failures.length < failuresMax) failures.push({ place, problem });
  };
  /**
   * The file and row of each item that was sent since the gateway's last progress report. `reported` is the number of
   * items up to that report.
   */
  const places: string[] = [];
  let reported = 0;
  let unreadable = 0;
  async function* items(): AsyncGenerator<ImportItem, void> {
    for await (const entry of source.entries(definition, before.written + before.failed)) {
      options.signal?.throwIfAborted();
      if (entry.problem === undefined) {
        places.push(entry.place);
        yield entry.item;
      } else {
        unreadable += 1;
        fail(entry.place, entry.problem);
      }
    }
  }
  const show = (sent: number): void => onProgress?.({ done: sent + unreadable, total: source.estimate() });
  for await (const report of client.vectors.import(name, items(), { ...options, onProgress: show })) {
    const sent = places.splice(0, report.line - reported);
    for (const { line, error } of report.errors ?? []) fail(sent[line - reported - 1]!, error.detail);
    reported = report.line;
    const written = before.written + report.written;
    const failed = before.failed + report.failed + unreadable;
    const done = report.line + unreadable;
    const total = report.done ? done : source.estimate();
    onProgress?.({ done, total });
    const truncated = before.truncated + (report.truncated ?? 0);
    yield { written, failed, truncated, failures: [...failures], done, total, isNumbered };
  }
}
