/**
 * Sends documents to a collection, for the command line and the console. The gateway splits them, and embeds what has
 * changed.
 *
 * The source of a document is the name of its folder and its path in there, such as `manual/backup.html`. Two folders
 * can have the same name, so each passage also has the field `importedFrom`. An import removes only documents that
 * have its own value there.
 */
import type { PgquorumClient } from '../client/client.ts';
import { PgquorumError } from '../client/error.ts';
import type { Collection, CollectionChange, CollectionRequest, WriteQuery } from '../client/types.ts';
import { readDocument, type DocumentText } from './document.ts';
import type { FailedRow } from './import.ts';
import { languageOf } from './language.ts';
import { FileError, isObject, type DataFile } from './table.ts';

/** A file or a folder that the user has named. */
export interface Root {
  /** The value of `importedFrom`. */
  readonly from: string;
  /** Set for a folder: how the sources of its documents begin. */
  readonly prefix?: string;
}

export interface DocumentFile extends DataFile {
  readonly source: string;
  readonly root: Root;
}

export interface Selection {
  readonly files: readonly DocumentFile[];
  /** The folders that could not be listed. Their documents are not gone. */
  readonly unlisted: readonly (FailedRow & { readonly prefix: string })[];
}

/** Lists the stored documents that an import would remove, replace or leave behind. */
export interface Plan {
  /** The sources whose files are no longer in their folder. */
  readonly gone: readonly string[];
  /** Whether a folder has lost most of its documents. It may be the wrong one, or incomplete. */
  readonly isMostGone: boolean;
  /** The documents that another folder of the same name has brought, and that this import leaves alone. */
  readonly ofNamesakes: readonly string[];
  /** The documents that came from elsewhere, and have the source of one of the files. */
  readonly foreign: readonly { readonly source: string; readonly from: string | undefined }[];
}

export interface DocumentReport {
  /** The documents that are now up to date. The other numbers count passages. */
  readonly documents: number;
  readonly embedded: number;
  readonly unchanged: number;
  readonly removed: number;
  readonly failures: readonly FailedRow[];
}

export const noDocuments: DocumentReport = {
  documents: 0,
  embedded: 0,
  unchanged: 0,
  removed: 0,
  failures: [],
};

const documentsAtOnce = 4;
const documentsSampled = 12;

/** Whether a walk through a folder passes over the file or folder of this name. */
export const isIgnored = (name: string): boolean => name.startsWith('.') || name === 'node_modules';

/** Returns what is wrong with the file instead of throwing it. */
export const tryToRead = (file: DataFile, signal?: AbortSignal): Promise<DocumentText | FileError> =>
  readDocument(file, signal).catch((cause: unknown) => {
    signal?.throwIfAborted();
    if (cause instanceof FileError) return cause;
    throw cause;
  });

export const failedFile = ({ name }: DataFile, { message, hint }: FileError): FailedRow => ({
  place: name,
  problem: `${message}. ${hint}`,
});

/** The text search configuration that fits a sample of the files. */
export async function languageOfFiles(files: readonly DataFile[], signal?: AbortSignal): Promise<string> {
  const step = Math.ceil(files.length / documentsSampled);
  const texts: string[] = [];
  for (const [at, file] of files.entries()) {
    // The next file stands in for one that cannot be read.
    if (at < texts.length * step) continue;
    const read = await tryToRead(file, signal);
    if (!(read instanceof FileError)) texts.push(read.text);
  }
  return languageOf(texts);
}

/** A new collection for documents, with hybrid search. */
export const definitionForDocuments = (language: string, endpoint?: string): CollectionRequest => ({
  embedder: { field: 'text', endpoint },
  textSearch: { fields: ['title', 'text'], language },
});

/** The change that makes a collection search its words in this language. Undefined if it does so already. */
export function changeOfLanguage({ definition }: Collection, language: string): CollectionChange | undefined {
  const { textSearch, embedder } = definition;
  if (textSearch?.language === language) return undefined;
  return { textSearch: { ...(textSearch ?? { fields: ['title', embedder?.field ?? 'text'] }), language } };
}

/** Throws if the collection cannot take documents, so that they do not all fail one by one for the same reason. */
export function checkTakesDocuments({ name, definition }: Collection): void {
  if (definition.attached !== undefined || (definition.embedder ?? definition.textSearch) === undefined)
    throw new FileError(
      `collection ${name} ${definition.attached ? 'is an attached table' : 'has no embedder'}`,
      'Import the documents into a new collection.',
    );
}

/** `collection` is undefined if it does not exist yet. */
export async function planFor(
  client: PgquorumClient,
  collection: string | undefined,
  { files, unlisted }: Selection,
): Promise<Plan> {
  const bySource = Map.groupBy(files, ({ source }) => source);
  const [source, twins] = [...bySource].find(([, same]) => same.length > 1) ?? [];
  if (twins !== undefined)
    throw new FileError(
      `${twins[0]!.name} and ${twins[1]!.name} would both be the document ${source}`,
      'Rename one of them, or import a folder that has them in different subfolders.',
    );
  const stored = collection === undefined ? [] : await storedDocuments(client, collection);
  const foreign = stored.filter((document) =>
    bySource.get(document.source)?.some(({ root }) => root.from !== document.from),
  );
  const isGone = (name: string): boolean =>
    !bySource.has(name) && !unlisted.some(({ prefix }) => name.startsWith(prefix));
  // A folder without any file is not among these, so it removes nothing.
  const folders = [...new Set(files.map(({ root }) => root))].map(({ from, prefix }) => {
    const below = stored.filter((document) => prefix !== undefined && document.source.startsWith(prefix));
    const own = below.filter((document) => document.from === from);
    const others = below.filter((document) => ![from, undefined].includes(document.from));
    const missing = (some: typeof below): string[] => some.map((document) => document.source).filter(isGone);
    return { own, gone: missing(own), left: missing(others) };
  });
  return {
    gone: [...new Set(folders.flatMap(({ gone }) => gone))],
    isMostGone: folders.some(({ own, gone }) => gone.length > own.length / 2),
    ofNamesakes: [...new Set(folders.flatMap(({ left }) => left))],
    foreign,
  };
}

/** The first passage stands for its document. If a failed removal has taken that one, any other does. */
async function storedDocuments(client: PgquorumClient, collection: string): Promise<Plan['foreign']> {
  const fields = ['source', 'importedFrom'];
  const firsts = new Map<unknown, unknown>();
  for await (const { metadata } of client.vectors.all(collection, {
    filter: { position: 0 },
    fields,
    limit: 1000,
  }))
    if (isObject(metadata)) firsts.set(metadata['source'], metadata['importedFrom']);
  const originOf = async (source: string): Promise<unknown> => {
    if (firsts.has(source)) return firsts.get(source);
    for await (const { metadata } of client.vectors.all(collection, { filter: { source }, fields, limit: 1 }))
      return isObject(metadata) ? metadata['importedFrom'] : undefined;
    return undefined;
  };
  const found: Plan['foreign'][number][] = [];
  for await (const { source } of client.documents.all(collection)) {
    const from = await originOf(source);
    found.push({ source, from: typeof from === 'string' ? from : undefined });
  }
  return found;
}

export interface DocumentOptions extends Pick<WriteQuery, 'consistency' | 'copies' | 'zones'> {
  readonly signal?: AbortSignal;
  /** Called after each document. */
  readonly onReport: (report: DocumentReport) => void;
  readonly onProgress: (progress: { done: number; total: number; unit: 'documents' | 'passages' }) => void;
}

/**
 * Puts the files, and then removes the documents that are `gone`. A file that cannot be read keeps its old passages.
 * If this function throws, the passages that it has written stay.
 */
export async function importDocuments(
  client: PgquorumClient,
  { name, definition }: Collection,
  { files, unlisted, gone }: Selection & Pick<Plan, 'gone'>,
  { onReport, onProgress, signal, ...waits }: DocumentOptions,
): Promise<DocumentReport> {
  let report = noDocuments;
  let done = 0;
  const total = files.length + gone.length;
  const add = ({
    documents = 0,
    embedded = 0,
    unchanged = 0,
    removed = 0,
    failures = [],
  }: Partial<DocumentReport>) =>
    onReport(
      (report = {
        documents: report.documents + documents,
        embedded: report.embedded + embedded,
        unchanged: report.unchanged + unchanged,
        removed: report.removed + removed,
        failures: [...report.failures, ...failures],
      }),
    );
  const finish = (outcome: Partial<DocumentReport>): void => {
    add(outcome);
    if (total > 1) onProgress({ done: ++done, total, unit: 'documents' });
  };
  const put = async (file: DocumentFile, stop: AbortSignal): Promise<Partial<DocumentReport>> => {
    const read = await tryToRead(file, stop);
    if (read instanceof FileError) return { failures: [failedFile(file, read)] };
    const request = { ...read, source: file.source, metadata: { importedFrom: file.root.from } };
    try {
      const { passages, written, embedded, removed } = await client.documents.put(name, request, {
        ...waits,
        signal: stop,
        onProgress: (sum) =>
          total === 1 && onProgress({ done: sum.written, total: sum.passages, unit: 'passages' }),
      });
      const changed = definition.embedder === undefined ? written : embedded;
      return { documents: 1, embedded, unchanged: Math.max(0, passages - changed), removed };
    } catch (cause) {
      // Other errors, such as a model that is down, would hit the following documents too.
      if (!(cause instanceof PgquorumError) || cause.code === 'not_supported') throw cause;
      if (cause.status !== 400 && cause.status !== 413) throw cause;
      return { failures: [{ place: file.name, problem: cause.detail }] };
    }
  };
  add({ failures: unlisted.map(({ place, problem }) => ({ place, problem })) });
  if (total > 1) onProgress({ done, total, unit: 'documents' });
  await inTurns(files, signal, async (file, stop) => finish(await put(file, stop)));
  await inTurns(gone, signal, async (source, stop) => {
    const { removed } = await client.documents.delete(name, { source, ...waits, signal: stop });
    finish({ removed });
  });
  return report;
}

/** Works on a few items at once. The first error stops the others, and is thrown when they have ended. */
async function inTurns<Item>(
  items: readonly Item[],
  signal: AbortSignal | undefined,
  work: (item: Item, stop: AbortSignal) => Promise<void>,
): Promise<void> {
  const failed = new AbortController();
  const stop = AbortSignal.any(signal === undefined ? [failed.signal] : [signal, failed.signal]);
  const waiting = items.values();
  const worker = async (): Promise<void> => {
    for (const item of waiting) if (!stop.aborted) await work(item, stop);
  };
  await Promise.all(
    Array.from({ length: documentsAtOnce }, () => worker().catch((cause: unknown) => failed.abort(cause))),
  );
  stop.throwIfAborted();
}

/** Sums up the passages of an import, as in `3 passages embedded, 40 unchanged, 2 removed`. */
export function passagesText({ embedded, unchanged, removed }: DocumentReport): string {
  const [first, second, third] = [embedded, unchanged, removed].map((count) => count.toLocaleString('en'));
  return `${first} ${embedded === 1 ? 'passage' : 'passages'} embedded, ${second} unchanged, ${third} removed`;
}

/** Such as `skipped 3 other files (.png, .css)`. */
export function skippedText(names: readonly string[]): string {
  const endings = Map.groupBy(
    names,
    (name) => /\.[a-z\d]{1,8}$/i.exec(name)?.[0].toLowerCase() ?? 'no ending',
  );
  const common = [...endings].toSorted((a, b) => b[1].length - a[1].length).map(([ending]) => ending);
  const shown = common.length > 5 ? [...common.slice(0, 5), '…'] : common;
  const files = names.length === 1 ? 'file' : 'files';
  return `skipped ${names.length.toLocaleString('en')} other ${files} (${shown.join(', ')})`;
}
