/**
 * Imports and exports of any length.
 *
 * An import is sent in parts. Each part is a separate request that can be repeated safely. So broken connections
 * neither duplicate nor lose items, and imports also work in browsers. An interrupted export continues after the last
 * row that it returned.
 */
import { givenFloats, withEmbedding, type Embedding } from './embedding.ts';
import { answeredError, localError, PgquorumError } from './error.ts';
import {
  isTransient,
  jsonText,
  pause,
  pauseMs,
  type CallOptions,
  type Transport,
  anyOf,
  linesOf,
} from './transport.ts';
import type { ExportedVector, ExportEnd, ImportItem, ImportReport } from './types.ts';

const partLinesMax = 4000;
const partCharactersMax = 8 * 1024 * 1024;
/**
 * An item without an embedding (the gateway embeds its text) counts this many times toward the size of a part. Such
 * parts must be smaller: the gateway reads them only as fast as it embeds, and a browser gets no progress report until
 * it has sent the whole part.
 */
const weightOfTexts = 4;
/**
 * The time limit for a part with all its retries, counted from its last progress. It is long, because the database may
 * have to build an index meanwhile.
 */
const partDeadlineMs = 300_000;

interface Part {
  readonly text: string;
  readonly lines: number;
}

/**
 * Splits the items into parts. The result only depends on the items. So an import that continues at the end of a part
 * sends the same parts as the first run.
 */
async function* partsOf(
  items: Iterable<ImportItem> | AsyncIterable<ImportItem>,
  from: number,
): AsyncGenerator<Part, void> {
  let passed = 0;
  let lines: string[] = [];
  let characters = 0;
  const take = (): Part => {
    const part = { text: lines.join(''), lines: lines.length };
    lines = [];
    characters = 0;
    return part;
  };
  for await (const item of items) {
    if (passed < from) {
      passed += 1;
      continue;
    }
    const line = `${jsonText(withEmbedding(item))}\n`;
    lines.push(line);
    characters += line.length * (item.embedding === undefined ? weightOfTexts : 1);
    if (lines.length === partLinesMax || characters >= partCharactersMax) yield take();
  }
  if (lines.length > 0) yield take();
}

export interface ImportRequest {
  readonly path: string;
  readonly query: Readonly<Record<string, string | number | undefined>>;
  readonly key: string;
  /** The value of the header `Idempotency-Retry`. */
  readonly retry: string | undefined;
  readonly from: number;
  /** The value of the header `Lease`. */
  readonly lease: string | undefined;
  readonly onProgress: ((items: number) => void) | undefined;
}

export async function* importItems(
  transport: Transport,
  items: Iterable<ImportItem> | AsyncIterable<ImportItem>,
  { path, query, key, retry, from, lease, onProgress }: ImportRequest,
  options: CallOptions,
): AsyncGenerator<ImportReport, void> {
  const startedAt = performance.now();
  let line = from;
  let written = 0;
  let failed = 0;
  let truncated = 0;
  let token: string | null | undefined;
  const report = (done: boolean, errors: ImportReport['errors']): ImportReport => ({
    line,
    written,
    failed,
    ...(truncated > 0 && { truncated }),
    rate: Math.round((written * 1000) / Math.max(1, performance.now() - startedAt)),
    done,
    ...(errors === undefined || errors.length === 0 ? {} : { errors }),
    ...(done && token !== undefined ? { token } : {}),
  });
  const send = async (lines: string, before: number): Promise<ImportReport[]> => {
    const text = await transport.text(
      {
        method: 'POST',
        path,
        query,
        lines,
        headers: { 'idempotency-key': `${key}/${before}`, 'idempotency-retry': retry, lease },
        repeatable: true,
        failure: failureOf,
        onLine: progressOf((done) => onProgress?.(before + done)),
      },
      { ...options, deadlineMs: options.deadlineMs ?? partDeadlineMs },
    );
    return parseLines<ImportReport>(text);
  };
  let parts = 0;
  for await (const part of partsOf(items, from)) {
    parts += 1;
    const before = line;
    const reports = await send(part.text, before);
    const last = reports.at(-1)!;
    line += part.lines;
    written += last.written;
    failed += last.failed;
    truncated += last.truncated ?? 0;
    token = last.token;
    yield report(
      false,
      reports.flatMap(({ errors = [] }) =>
        errors.map((failure) => ({ ...failure, line: before + failure.line })),
      ),
    );
  }
  // The token of a part only covers that part. A part without items returns a token that covers everything that was
  // written before it.
  if (parts > 1 || from > 0) token = (await send('', line)).at(-1)!.token;
  yield report(true, undefined);
}

/**
 * Reads the progress reports of a part. An item counts as done as soon as its text is embedded, because embedding takes
 * most of the time.
 */
function progressOf(onProgress: (done: number) => void): (report: string) => boolean {
  let reached = 0;
  return (report) => {
    const { line, embedded = 0 } = JSON.parse(report) as ImportReport;
    const isFurther = Math.max(line, embedded) > reached;
    if (isFurther) onProgress((reached = Math.max(line, embedded)));
    return isFurther;
  };
}

const parseLines = <T>(text: string): T[] =>
  text
    .split('\n')
    .filter((line) => line !== '')
    .map((line) => JSON.parse(line) as T);

/**
 * Returns the error of a part, or null. The HTTP status is sent before anything is written, so only the last line of
 * the answer says whether the part succeeded.
 */
function failureOf(text: string): PgquorumError | null {
  const { done, error } =
    parseLines<ImportReport>(text.slice(text.lastIndexOf('\n', text.length - 2) + 1))[0] ?? {};
  if (done === true) return null;
  return error === undefined
    ? localError('connection_failed', 'the connection was lost before the end of the answer')
    : answeredError(error.status, JSON.stringify(error), null);
}

/** The maximum number of consecutive failures without progress. */
const failuresMax = 6;

export interface ExportRequest {
  readonly path: string;
  readonly include: string | undefined;
  /** As JSON. */
  readonly filter: string | undefined;
  readonly after: string | undefined;
  readonly token: string | undefined;
  readonly float32: boolean;
  readonly signal: AbortSignal | undefined;
}

type ExportLine =
  ExportEnd | (Omit<ExportedVector, 'embedding'> & { readonly embedding: unknown; readonly export?: never });

/**
 * Yields the rows of an export. Retries after a temporary error, and throws any other error. `show` converts each row,
 * and also gets its JSON text.
 */
export async function* exportRows<Shown>(
  transport: Transport,
  { path, include, filter, token, float32, signal, ...request }: ExportRequest,
  show: (row: ExportedVector, line: string) => Shown,
): AsyncGenerator<Shown, void> {
  let { after } = request;
  for (let failures = 0; ; failures += 1) {
    const end = new AbortController();
    const either = anyOf(signal, end.signal);
    try {
      const query = { after, include, filter, token, embedding: float32 ? 'base64' : undefined };
      const response = await transport.open({ method: 'GET', path, query, repeatable: true }, either);
      for await (const line of linesOf(response.body!)) {
        const row = transport.parse(line) as ExportLine;
        if (row.export?.complete === true) return;
        if (row.export !== undefined)
          throw answeredError(row.export.error?.status ?? 0, JSON.stringify(row.export.error), null);
        yield show({ ...row, embedding: givenFloats(row.embedding) as Embedding | null }, line);
        after = row.id;
        failures = 0;
      }
      throw localError('connection_failed', 'the connection was lost before the end of the answer');
    } catch (cause) {
      signal?.throwIfAborted();
      if (failures >= failuresMax || (cause instanceof PgquorumError && !isTransient(cause.status)))
        throw cause;
    } finally {
      end.abort();
    }
    await pause(pauseMs(failures), signal ?? new AbortController().signal);
  }
}
