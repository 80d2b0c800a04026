/** Reads the formats that are text: NDJSON, CSV with any usual delimiter, and lists of ids. */
import { parse } from 'csv-parse';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { FileError, isObject, numberOf, peek, sampleRows, type Row, type Table } from './table.ts';

type Text = AsyncGenerator<string, void>;

/** Keeps a file without line ends, or a quote that is never closed, from filling the memory. */
const rowCharactersMax = 16 * 1024 * 1024;

/**
 * Decodes bytes to text, and removes a byte order mark. Throws on bytes that are invalid in `encoding`, because
 * replacing them would change the data.
 */
export async function* textOf(chunks: AsyncIterable<Uint8Array>, encoding: string): Text {
  const decoder = new TextDecoder(encoding, { fatal: true });
  const decode = (chunk?: Uint8Array): string => {
    try {
      return decoder.decode(chunk, { stream: chunk !== undefined });
    } catch (cause) {
      const hint = 'The formats are NDJSON, CSV, Parquet and .npy. Save text as UTF-8.';
      throw new FileError(`is not text in ${encoding.toUpperCase()}`, hint, cause);
    }
  };
  for await (const chunk of chunks) yield decode(chunk);
  yield decode();
}

async function* linesOf(text: Text): AsyncGenerator<{ at: number; line: string }, void> {
  let at = 0;
  let rest = '';
  for await (const chunk of text) {
    const lines = chunk.split('\n');
    lines[0] = rest + lines[0]!;
    rest = lines.pop()!;
    for (const line of lines) yield { at: ++at, line };
    if (rest.length > rowCharactersMax)
      throw new FileError(`line ${at + 1} is longer than 16 MiB`, 'Write one row on each line.');
  }
  if (rest !== '') yield { at: at + 1, line: rest };
}

/** Returns undefined if the text is not JSON. */
export function jsonOf(text: string): unknown {
  try {
    return parseLossless(text);
  } catch {
    return undefined;
  }
}

export function readNdjson(text: Text): Table {
  async function* rows(): AsyncGenerator<Row, void> {
    for await (const { at, line } of linesOf(text)) {
      if (!/\S/.test(line)) continue;
      const values = jsonOf(line);
      if (!isObject(values)) yield { at, problem: notAnObject(line) };
      else if (!isEndOfExport(values)) yield { at, values };
      else if (!values.export.complete)
        yield { at, problem: 'the export failed at this point; export again' };
    }
  }
  return { format: 'NDJSON', total: null, rows: rows() };
}

const notAnObject = (line: string): string =>
  /[:,[]\s*(NaN|-?Infinity)\b/.test(line)
    ? 'is not valid JSON, which has no NaN or Infinity; write null instead'
    : 'is not a JSON object; write one whole object on each line';

const isEndOfExport = (values: Record<string, unknown>): values is { export: { complete: boolean } } =>
  isObject(values['export']) && 'complete' in values['export'] && Object.keys(values).length === 1;

/** One id on each line, without a header. */
export function readIds(text: Text): Table {
  async function* rows(): AsyncGenerator<Row, void> {
    for await (const { at, line } of linesOf(text)) yield { at, values: { id: line.replace(/\r$/, '') } };
  }
  return { format: 'text', total: null, rows: rows() };
}

export async function readCsv(text: Text): Promise<Table> {
  const start = await peek(text, (read) => read.length > 100 || read.at(-1)?.includes('\n') === true);
  const records = recordsOf(start.all, delimiterOf(start.first.join('')));
  const header = await records.next();
  const names = namesOf(header.value ?? []);
  const { first, all } = await peek(records, (read) => read.length >= sampleRows);
  const whole = first.filter((cells) => cells.length === names.length);
  const readers = names.map((_, column) => cellReader(whole.map((cells) => cells[column]!)));
  async function* rows(): AsyncGenerator<Row, void> {
    let at = 0;
    for await (const cells of all) {
      at += 1;
      if (cells.length === names.length) {
        const values = Object.fromEntries(names.map((name, i) => [name, readers[i]!(cells[i]!)]));
        yield { at, values, written: (name) => cells[names.indexOf(name)] };
      } else {
        const problem = `has ${cells.length} cells, but the header has ${names.length}`;
        yield { at, problem: `${problem}; put cells that contain the delimiter in double quotes` };
      }
    }
  }
  return { format: 'CSV', total: null, rows: rows() };
}

/** The delimiter that the header has most often outside of quotes. */
function delimiterOf(start: string): string {
  const [header = ''] = start.replaceAll(/"[^"]*"/g, '').split('\n', 1);
  const count = (delimiter: string): number => header.split(delimiter).length;
  return [',', '\t', ';', '|'].reduce((best, delimiter) =>
    count(delimiter) > count(best) ? delimiter : best,
  );
}

function namesOf(header: readonly string[]): string[] {
  if (header.some((name) => /^\s*(\[\s*)?-?\d*\.\d/.test(name)))
    throw new FileError('has no header', 'Add a first line with the names of the columns.');
  // pandas writes its index without a name.
  const names = header.map((name, at) => name.trim() || (at === 0 ? '__index_level_0__' : `column${at + 1}`));
  const twice = names.find((name, at) => names.indexOf(name) !== at);
  if (twice !== undefined) throw new FileError(`has two columns named ${twice}`, 'Rename one of them.');
  return names;
}

async function* recordsOf(text: Text, delimiter: string): AsyncGenerator<string[], void> {
  const records: string[][] = [];
  let passed = 0;
  const parser = parse({
    delimiter,
    record_delimiter: ['\r\n', '\n', '\r'],
    relax_column_count: true,
    relax_quotes: true,
    skip_empty_lines: true,
    max_record_size: rowCharactersMax,
    on_record: (record: string[]) => void records.push(record),
  });
  const ended = new Promise<unknown>((resolve) => parser.on('error', resolve).on('end', resolve).resume());
  function* parsed(error: unknown): Generator<string[], void> {
    passed += records.length;
    yield* records.splice(0);
    if (error == null) return;
    const hint = 'Close the quote. Inside of quotes, write a quote twice.';
    throw new FileError(`row ${passed} has a quote that does not end`, hint, error);
  }
  for await (const chunk of text)
    if (chunk !== '') yield* parsed(await new Promise((resolve) => parser.write(chunk, resolve)));
  parser.end();
  yield* parsed(await ended);
}

const number = /^-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?$/;
/** Parsers for numbers, booleans and JSON. Each returns undefined for a cell of another type. */
const cellTypes: readonly ((cell: string) => unknown)[] = [
  (cell) => (number.test(cell) ? numberOf(cell) : undefined),
  (cell) => (/^true$/i.test(cell) ? true : /^false$/i.test(cell) ? false : undefined),
  (cell) => (/^[[{]/.test(cell) ? jsonOf(cell) : undefined),
];

/**
 * Returns the parser for a column. A column gets a type only if all cells in the sample have that type. So the postal
 * code 10115 stays a text if another cell of the column is 01067. An empty cell has no value.
 */
function cellReader(sample: readonly string[]): (cell: string) => unknown {
  const filled = sample.filter((cell) => cell !== '');
  const read = cellTypes.find((type) => filled.every((cell) => type(cell) !== undefined));
  return (cell) => (cell === '' ? undefined : (read?.(cell) ?? cell));
}
