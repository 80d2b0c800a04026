/** Decides which columns of a file are the id, the embedding and the metadata, and makes the items of an import. */
import { isRawNumber } from '#core/platform/requests/lossless-json.ts';
import type { ImportItem } from '../client/types.ts';
import { embeddingOf, fitted, shapeOf, ValueError, type ReadEmbedding, type Shape } from './embedding.ts';
import { openTable, unknownKind, type OpenTable } from './open.ts';
import {
  ColumnError,
  FileError,
  isObject,
  numberOf,
  peek,
  sampleRows,
  type DataFile,
  type ReadRow,
  type Row,
  type Values,
} from './table.ts';
import { jsonOf } from './text.ts';

/** The columns that the user has chosen. A column that the user has not named is guessed. */
export interface Choice {
  /** Null: the ids are row numbers. */
  readonly id?: string | null;
  /** The column with the embeddings. `name*` means the numbered columns `name0`, `name1`, …, one for each dimension. */
  readonly embedding?: string;
  /** Instead of `embedding`: the column with the texts, which the collection embeds. */
  readonly text?: string;
  /** The field of the metadata in which the collection expects its texts. Default: the name of their column. */
  readonly field?: string;
  /** Only these columns become metadata. */
  readonly metadata?: readonly string[];
  /** A prefix for each id. */
  readonly idPrefix?: string;
  /** A file with further columns for the same rows, such as the ids of a matrix. */
  readonly side?: DataFile;
}

export interface Source extends Pick<OpenTable, 'name' | 'format' | 'total' | 'estimate'> {
  readonly columns: readonly string[];
  readonly id: string | null;
  /** Exactly one of `embedding` and `text` is null. */
  readonly embedding: string | null;
  readonly text: { readonly column: string; readonly field: string } | null;
  /** The shape of the first embedding. It is null if the first rows have no embedding. */
  readonly shape: ReturnType<typeof shapeOf> | null;
  /** The first rows, as they would be imported. */
  readonly sample: readonly Entry[];
  /** Can be called once. Row numbers begin with `firstNumber`. */
  entries(shape: Shape, firstNumber: number): AsyncGenerator<Entry, void>;
  /** Closes the files. Needed only if `entries` is never called. */
  close(): Promise<void>;
}

/** `place` names the file and the row. */
export type Entry = { readonly place: string } & (
  { readonly item: ImportItem; readonly problem?: undefined } | { readonly problem: string }
);

const pandasIndex = '__index_level_0__';

export async function openSource(file: DataFile, choice: Choice = {}): Promise<Source> {
  const main = await openTable(file);
  const table = choice.side === undefined ? main : joined(main, await openTable(choice.side));
  const { first, all } = await peek(table.rows, (read) => read.length >= sampleRows);
  const placeOf = (row: Row): string =>
    `${file.name}, ${table.format === 'NDJSON' ? 'line' : 'row'} ${row.at}`;
  const close = async (): Promise<void> => void (await table.rows.return());
  try {
    // A list of ids can only be the second file.
    if (main.format === 'text') throw unknownKind(`${file.name}: `);
    const sample = first.filter((row) => row.problem === undefined);
    if (sample.length === 0)
      throw first[0] === undefined
        ? new FileError(`${file.name}: has no rows`, 'Check the program that wrote it.')
        : new FileError(`${placeOf(first[0])}: ${first[0].problem}`, 'None of the first rows can be read.');
    const mapping = mappingOf(file.name, sample, choice);
    const entryOf = (row: Row, number: number, shape?: Shape): Entry => {
      const place = placeOf(row);
      try {
        if (row.problem !== undefined) return { place, problem: row.problem };
        return { place, item: itemOf(row, { ...mapping, number, shape }) };
      } catch (cause) {
        if (!(cause instanceof ValueError)) throw cause;
        return { place, problem: cause.message };
      }
    };
    const entries = first.map((row, number) => entryOf(row, number));
    const example = entries.map((entry) => entry.problem === undefined && entry.item.embedding).find(Boolean);
    return {
      ...table,
      ...mapping,
      shape: example === undefined ? null : shapeOf(example as ReadEmbedding),
      sample: entries,
      close,
      async *entries(shape, number) {
        if (choice.side !== undefined) await checkSameRows(file, choice.side);
        for await (const row of all) yield entryOf(row, number++, shape);
      },
    };
  } catch (cause) {
    await close();
    throw cause;
  }
}

const unevenFiles = (main: { name: string }, side: { name: string }, counts: string): FileError =>
  new FileError(
    `${main.name} and ${side.name}: ${counts}`,
    'Both files must have the same rows, in the same order.',
  );

/**
 * Checks that both files have the same number of rows, before any row is written. One line too many, such as a header,
 * would give each row the id of its neighbour. A file that does not state its number of rows is read to count them.
 * Pipes are not checked, because they can be read only once.
 */
async function checkSameRows(main: DataFile, side: DataFile): Promise<void> {
  if (main.size === null || side.size === null) return;
  const first = await countRows(main);
  const second = await countRows(side);
  if (first !== second) throw unevenFiles(main, side, `they have ${first} and ${second} rows`);
}

async function countRows(file: DataFile): Promise<number> {
  const { total, rows } = await openTable(file);
  let count = 0;
  // Leaving the loop closes the file.
  for await (const _ of rows) {
    if (total !== null) return total;
    count += 1;
  }
  return count;
}

/** Puts the columns of two files side by side. If both have a column of the same name, the first file wins. */
function joined(main: OpenTable, side: OpenTable): OpenTable {
  const uneven = (counts: string): FileError => unevenFiles(main, side, counts);
  async function* rows(): AsyncGenerator<Row, void> {
    let count = 0;
    try {
      if (main.total !== null && side.total !== null && main.total !== side.total)
        throw uneven(`they have ${main.total} and ${side.total} rows`);
      for await (const row of main.rows) {
        const { value: other } = await side.rows.next();
        if (other === undefined) throw uneven(`the second ends after ${count} rows, before the first`);
        count += 1;
        if (row.problem !== undefined) yield row;
        else if (other.problem !== undefined)
          yield { at: row.at, problem: `in ${side.name}: ${other.problem}` };
        else {
          const written = (name: string) => (name in row.values ? row : other).written?.(name);
          yield { at: row.at, values: { ...other.values, ...row.values }, written };
        }
      }
      if ((await side.rows.next()).done !== true)
        throw uneven(`the first ends after ${count} rows, before the second`);
    } finally {
      await side.rows.return();
    }
  }
  return { ...main, rows: rows() };
}

interface Mapping extends Pick<Source, 'columns' | 'id' | 'embedding' | 'text'> {
  /** If the embedding is spread over one column for each dimension, the names of these columns. Otherwise empty. */
  readonly spread: readonly string[];
  readonly isMetadata: (column: string) => boolean;
  readonly idPrefix: string;
}

function mappingOf(name: string, sample: readonly ReadRow[], choice: Choice): Mapping {
  const columns = [...new Set(sample.flatMap(({ values }) => Object.keys(values)))];
  const refuse = (what: string, hint: string) => new ColumnError(`${name}: ${what}`, hint, columns);
  const guesses = choice.text === undefined ? embeddingsIn(columns, sample) : [];
  const [embedding = null, ...others] = choice.embedding === undefined ? guesses : [choice.embedding];
  if (others.length > 0)
    throw refuse(`${guesses.join(' and ')} look like embeddings`, 'Name the column of the embeddings.');
  const spread = embedding?.endsWith('*') ? numbered(columns, embedding.slice(0, -1)) : [];
  const id = choice.id === undefined ? idIn(columns, sample) : choice.id;
  const column = embedding === null ? (choice.text ?? textsIn(columns, sample, choice.field)) : null;
  if (column === undefined)
    throw refuse(
      'no column looks like an embedding, or like a text',
      'Name the column of the embeddings or texts.',
    );
  const missing = [id, spread.length > 0 ? null : embedding, column, ...(choice.metadata ?? [])].find(
    (columnName) => columnName !== null && !columns.includes(columnName),
  );
  if (missing !== undefined) throw refuse(`has no column ${missing}`, 'Name one that it has.');
  const text = column === null ? null : { column, field: choice.field ?? column.replaceAll(/^\$|\./g, '_') };
  const taken = new Set([id, embedding, ...spread, pandasIndex]);
  const isMetadata = (columnName: string): boolean =>
    columnName === column || (choice.metadata?.includes(columnName) ?? !taken.has(columnName));
  if (text !== null && text.field !== column && columns.includes(text.field) && isMetadata(text.field))
    throw refuse(
      `the texts of ${column} would replace its column ${text.field}, which is the field that the collection embeds`,
      'Choose the columns of the metadata without that one.',
    );
  return { columns, id, embedding, text, spread, isMetadata, idPrefix: choice.idPrefix ?? '' };
}

/**
 * Guesses the column with the texts: first the column that contains the collection's embedded `field`, then the column
 * with the most words if it has at least three per row, and last a column named `text`.
 */
function textsIn(columns: readonly string[], sample: readonly ReadRow[], field?: string): string | undefined {
  const [head] = field?.split('.') ?? [];
  const parent = head === undefined ? undefined : [head, 'metadata'].find((name) => columns.includes(name));
  const wordsIn = (column: string): number =>
    sample.reduce((sum, { values }) => {
      const value = values[column];
      return sum + (typeof value === 'string' && !/^\s*[[{]/.test(value) ? value.split(' ').length : 0);
    }, 0);
  const [most] = columns.toSorted((a, b) => wordsIn(b) - wordsIn(a));
  return parent ?? (wordsIn(most!) >= 3 * sample.length ? most : columns.find((name) => name === 'text'));
}

/**
 * Guesses the column with the ids. Columns such as `doc_id` are not chosen: their values often repeat, and rows with
 * the same id would replace each other.
 */
function idIn(columns: readonly string[], sample: readonly ReadRow[]): string | null {
  for (const name of ['id', '_id', 'uuid']) {
    const found = columns.find((column) => column.toLowerCase() === name);
    if (found !== undefined) return found;
  }
  return typeof sample[0]!.values[pandasIndex] === 'string' ? pandasIndex : null;
}

/** Returns the columns that look most like embeddings. */
function embeddingsIn(columns: readonly string[], sample: readonly ReadRow[]): string[] {
  if (columns.includes('embedding')) return ['embedding'];
  const hasLists = (column: string): boolean => {
    const filled = sample.map(({ values }) => values[column]).filter((value) => value != null);
    const lengths = filled.map((value) => (Array.isArray(value) && isNumber(value[0]) ? value.length : 0));
    const isPrinted = (value: unknown) => typeof value === 'string' && /^\w*\(?\[+\s*(np\.|-?\d)/.test(value);
    return (
      filled.length > 0 &&
      (lengths.every((length) => length > 1 && length === lengths[0]) || filled.every(isPrinted))
    );
  };
  const lists = columns.filter(hasLists);
  const prefixes = new Set(columns.flatMap((column) => /^(\D*)\d+$/.exec(column)?.[1] ?? []));
  const isSpread = (prefix: string): boolean =>
    numbered(columns, prefix).filter((column) => isNumber(sample[0]!.values[column])).length > 2;
  const guesses = [
    columns.filter((column) => /^(embeddings?|vectors?|emb|vec)$/i.test(column)),
    lists.filter((column) => /emb|vec/i.test(column)),
    lists,
    [...prefixes].filter(isSpread).map((prefix) => `${prefix}*`),
  ];
  return guesses.find((found) => found.length > 0) ?? [];
}

const isNumber = (value: unknown): boolean =>
  typeof value === 'number' || typeof value === 'bigint' || isRawNumber(value);

const numbered = (columns: readonly string[], prefix: string): string[] =>
  columns
    .filter((column) => column.startsWith(prefix) && /^\d+$/.test(column.slice(prefix.length)))
    .toSorted((a, b) => Number(a.slice(prefix.length)) - Number(b.slice(prefix.length)));

function itemOf(row: ReadRow, mapping: Mapping & { number: number; shape: Shape | undefined }): ImportItem {
  const id = mapping.idPrefix + (mapping.id === null ? String(mapping.number) : idOf(row, mapping.id));
  const { own, columns } = ownFields(row.values);
  const kept = Object.entries(columns).filter(
    ([column, value]) => value !== undefined && mapping.isMetadata(column),
  );
  // The fields of a column named `metadata` are unpacked, because an export, and a copy of a collection's table, have
  // all their metadata in that column.
  const fields = kept.flatMap(([column, value]) => {
    if (column !== 'metadata') return [[column, value] as const];
    const inner = typeof value === 'string' ? jsonOf(value) : (value ?? {});
    return isObject(inner) ? Object.entries(inner) : [[column, value] as const];
  });
  const metadata = Object.fromEntries(fields.map(([name, value]) => [name, jsonValue(value)]));
  if (mapping.text !== null) return { id, metadata: withText(row.values, metadata, mapping.text), ...own };
  return {
    id,
    embedding: embeddingIn(row, mapping.embedding!, mapping),
    ...(kept.length === 0 ? {} : { metadata }),
    ...own,
  };
}

/**
 * Moves the text from the file's `column` to the metadata `field` that the collection embeds. Does nothing if that
 * field is nested inside the column, because the text is then in place already.
 */
function withText(values: Values, metadata: Values, { column, field }: NonNullable<Source['text']>): Values {
  const path = field.split('.');
  if (column === 'metadata' || (column === path[0] && path.length > 1) || !(column in values))
    return metadata;
  // An empty cell gives a row without an embedding.
  const { [column]: text = null, ...others } = metadata;
  const placed = (object: unknown, [name, ...below]: readonly string[]): Values => {
    const fields = isObject(object) ? object : {};
    return { ...fields, [name!]: below.length === 0 ? text : placed(fields[name!], below) };
  };
  return placed(others, path);
}

/**
 * If the row has pgquorum's own import format, separates `crdt` and `version` from it: they are not metadata.
 */
function ownFields(values: ReadRow['values']): { own: object; columns: ReadRow['values'] } {
  const { crdt, version, ...columns } = values;
  const isOwn =
    [columns['metadata'], crdt, version].some(isObject) &&
    (version === undefined || isObject(version)) &&
    Object.keys(columns).every((name) => name === 'id' || name === 'embedding' || name === 'metadata');
  return isOwn ? { own: { crdt }, columns } : { own: {}, columns: values };
}

function idOf({ values, written }: ReadRow, column: string): string {
  const value = written?.(column) ?? values[column];
  if (value == null || value === '' || Number.isNaN(value))
    throw new ValueError(`${column}: is empty; give the row an id, or use another column`);
  if (typeof value === 'string' || typeof value === 'bigint') return String(value);
  // The id for a composite key is a JSON array with the text of each key column.
  if (Array.isArray(value)) return JSON.stringify(value.map(String));
  if (isNumber(value)) return JSON.stringify(value);
  throw new ValueError(`${column}: is neither a text nor a number; use another column for the ids`);
}

function embeddingIn(
  { values, written }: ReadRow,
  column: string,
  { spread, shape }: Mapping & { shape: Shape | undefined },
): ReadEmbedding | null {
  // A row of NDJSON that lacks the field is more likely a mistake than a row without an embedding.
  if (spread.length === 0 && !(column in values))
    throw new ValueError(`${column}: is missing; for a row without an embedding, write null`);
  try {
    const cell = isNumber(values[column]) ? (written?.(column) ?? values[column]) : values[column];
    const embedding = embeddingOf(spread.length > 0 ? spread.map((name) => values[name]) : cell);
    return embedding === null || shape === undefined ? embedding : fitted(embedding, shape);
  } catch (cause) {
    throw cause instanceof ValueError ? new ValueError(`${column}: ${cause.message}`) : cause;
  }
}

/**
 * Converts a cell to a JSON value. Integers keep all their digits. Bytes become base64. `JSON.stringify` writes NaN as
 * null.
 */
function jsonValue(value: unknown): unknown {
  if (typeof value === 'bigint') return numberOf(String(value));
  if (typeof value !== 'object' || value === null || isRawNumber(value)) return value;
  if (value instanceof Uint8Array)
    return btoa(Array.from(value, (byte) => String.fromCharCode(byte)).join(''));
  if (Symbol.iterator in value) return Array.from(value as Iterable<unknown>, jsonValue);
  return Object.fromEntries(Object.entries(value).map(([name, inner]) => [name, jsonValue(inner)]));
}
