/**
 * Reads a document as the Markdown or text that the gateway splits into passages. The readers of HTML and PDF are
 * loaded only when needed, because they are large.
 */
import { FileError, isObject, type DataFile } from './table.ts';

export interface DocumentText {
  /** A form feed begins a new page. */
  readonly text: string;
  readonly format: 'markdown' | 'text';
  readonly title?: string;
}

export type DocumentKind = 'Markdown' | 'text' | 'HTML' | 'PDF';

const endings: readonly (readonly [DocumentKind, RegExp])[] = [
  ['Markdown', /\.(md|markdown|mdx)$/i],
  ['text', /\.(txt|text|rst|adoc)$/i],
  ['HTML', /\.(html?|xhtml)$/i],
  ['PDF', /\.pdf$/i],
];

/** A document is read into memory as a whole. */
const mebibytesMax = 256;
/** Each passage has a copy of the title. */
const titleLengthMax = 300;

/** Returns undefined if the name is not that of a document. */
export const documentKindOf = (name: string): DocumentKind | undefined =>
  endings.find(([, ending]) => ending.test(name))?.[0];

export interface PassagePlace {
  /** The source, with the page or the line. */
  readonly label: string;
  readonly headings: readonly string[];
}

/** Reads from a row's metadata where it stands in its document. Undefined if the row is not a passage. */
export function placeOf(metadata: unknown): PassagePlace | undefined {
  if (!isObject(metadata)) return undefined;
  const { source, headings, position, page, line } = metadata;
  if (typeof source !== 'string' || typeof position !== 'number' || !Array.isArray(headings))
    return undefined;
  const at = typeof page === 'number' ? `, page ${page}` : typeof line === 'number' ? `, line ${line}` : '';
  return { label: source + at, headings: headings.map(String) };
}

/** Throws a `FileError`. Its message does not name the file. */
export async function readDocument(file: DataFile, signal?: AbortSignal): Promise<DocumentText> {
  const kind = documentKindOf(file.name);
  if (kind === undefined)
    throw new FileError('is not a document', 'Documents end in .md, .txt, .html or .pdf.');
  if ((file.size ?? 0) > mebibytesMax * 2 ** 20)
    throw new FileError(`is larger than ${mebibytesMax} MiB`, 'Split it into several files.');
  // A reader that cannot be loaded is not the fault of the file, so this stands outside of `try`.
  const read = await readerOf(kind, signal);
  try {
    const { title, ...rest } = await read(new Uint8Array(await new Response(file.stream()).arrayBuffer()));
    return { ...rest, title: title?.slice(0, titleLengthMax).toWellFormed() };
  } catch (cause) {
    if (cause instanceof FileError) throw cause;
    throw new FileError(`cannot be read: ${(cause as Error).message}`, 'Check the file.', cause);
  }
}

async function readerOf(
  kind: DocumentKind,
  signal: AbortSignal | undefined,
): Promise<(bytes: Uint8Array) => DocumentText | Promise<DocumentText>> {
  switch (kind) {
    case 'Markdown':
      return (bytes) => ({ text: decoded(bytes), format: 'markdown' });
    case 'text':
      return (bytes) => ({ text: decoded(bytes), format: 'text' });
    case 'HTML': {
      const { encodingOfHtml, readHtml } = await import('./html.ts');
      return (bytes) => ({ ...readHtml(decoded(bytes, encodingOfHtml(bytes))), format: 'markdown' });
    }
    case 'PDF': {
      const { readPdf } = await import('./pdf.ts');
      return async (bytes) => ({ ...(await readPdf(bytes, signal)), format: 'markdown' });
    }
  }
}

const byteOrderMarks = { 'utf-8': '\xef\xbb\xbf', 'utf-16le': '\xff\xfe', 'utf-16be': '\xfe\xff' };

/** A byte order mark overrides `declared`. */
function decoded(bytes: Uint8Array, declared = 'utf-8'): string {
  const head = String.fromCharCode(...bytes.subarray(0, 3));
  const encoding = Object.entries(byteOrderMarks).find(([, mark]) => head.startsWith(mark))?.[0] ?? declared;
  if (!encoding.startsWith('utf-16') && bytes.includes(0))
    throw new FileError('is binary, not text', 'Give it the ending of its real format.');
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes);
  } catch (cause) {
    throw new FileError(`is not text in ${encoding.toUpperCase()}`, 'Save it as UTF-8.', cause);
  }
}
