/** Compares two rows of a conflict. Each row has Postgres's text for its columns. Pure. */
import { parseLossless } from '../../platform/requests/lossless-json.ts';

export type Row = Readonly<Record<string, string | null>>;

export interface FieldPair {
  /** A column, or a field inside a JSON column, such as `metadata.author.name`. */
  readonly name: string;
  /** Undefined if that side does not have the field. */
  readonly loser: string | undefined;
  readonly winner: string | undefined;
}

/** Whether the value is a JSON object. Excludes long numbers, which are parsed into objects without a prototype. */
const hasFields = (value: unknown): value is object =>
  typeof value === 'object' && value !== null && Object.getPrototypeOf(value) === Object.prototype;

function leavesOf(name: string, value: unknown): [name: string, text: string][] {
  if (!hasFields(value) || Object.keys(value).length === 0) return [[name, JSON.stringify(value)]];
  // The quotes keep the field `a.b` apart from the field `b` of `a`.
  return Object.entries(value).flatMap(([key, inner]) =>
    leavesOf(`${name}.${/^[\w-]+$/.test(key) ? key : JSON.stringify(key)}`, inner),
  );
}

/** Returns undefined unless the text is a JSON object. Long numbers keep their digits. */
export function objectOf(text: string | null | undefined): object | undefined {
  try {
    const value = parseLossless(text ?? '');
    return hasFields(value) ? value : undefined;
  } catch {
    return undefined; // most columns are not JSON
  }
}

function fieldsOf(row: Row | null): Map<string, string> {
  const fields = Object.entries(row ?? {}).flatMap(([column, text]): [string, string][] => {
    const name = column.includes('.') ? JSON.stringify(column) : column;
    const object = objectOf(text);
    if (object !== undefined) return leavesOf(name, object);
    // The quotes keep the text NULL apart from the null value, and make an empty text visible.
    return [[name, text === null ? 'NULL' : /^(NULL|)$|^".*"$/s.test(text) ? JSON.stringify(text) : text]];
  });
  return new Map(fields);
}

/** All fields of both rows, by name. A row that is deleted is null. */
export function pairsOf(loserRow: Row | null, winnerRow: Row | null): FieldPair[] {
  const loser = fieldsOf(loserRow);
  const winner = fieldsOf(winnerRow);
  return [...new Set([...loser.keys(), ...winner.keys()])]
    .toSorted()
    .map((name) => ({ name, loser: loser.get(name), winner: winner.get(name) }));
}

/**
 * Splits `text` at word boundaries into three parts: the start that it shares with `other`, the part that differs, and
 * the shared end.
 */
export function changedPart(text: string, other: string): [before: string, changed: string, after: string] {
  const wordsOf = (phrase: string): string[] => phrase.match(/[\p{L}\p{N}.]+|./gsu) ?? [];
  const own = wordsOf(text);
  const theirs = wordsOf(other);
  const shorter = Math.min(own.length, theirs.length);
  let start = 0;
  while (start < shorter && own[start] === theirs[start]) start++;
  let rest = 0;
  while (start + rest < shorter && own.at(-1 - rest) === theirs.at(-1 - rest)) rest++;
  const end = own.length - rest;
  return [own.slice(0, start).join(''), own.slice(start, end).join(''), own.slice(end).join('')];
}

/** The elements of a dense (`[1,2]`), sparse (`{1:0.5}/3`) or bit (`101`) vector, by their index from 0. */
function elementsOf(text: string): { readonly size: number; readonly values: Map<number, number> } {
  const [, pairs, size] = /^\{(.*)\}\/(\d+)$/.exec(text) ?? [];
  if (pairs !== undefined) {
    const entries = [...pairs.matchAll(/(\d+):([^,]+)/g)].map(
      ([, at, value]) => [+at! - 1, +value!] as const,
    );
    return { size: Number(size), values: new Map(entries) };
  }
  const values = (text.startsWith('[') ? text.slice(1, -1).split(',') : text.split('')).map(Number);
  return { size: values.length, values: new Map(values.entries()) };
}

/** The distance as pgvector defines it. NaN if there is none, as between embeddings of different dimensions. */
export function distanceOf(metric: string, first: string, second: string): number {
  const a = elementsOf(first);
  const b = elementsOf(second);
  if (a.size !== b.size) return NaN;
  const indexes = [...new Set([...a.values.keys(), ...b.values.keys()])];
  const sum = (term: (x: number, y: number) => number): number =>
    indexes.reduce((total, at) => total + term(a.values.get(at) ?? 0, b.values.get(at) ?? 0), 0);
  const product = sum((x, y) => x * y);
  if (metric === 'cosine')
    return Math.max(0, 1 - product / Math.sqrt(sum((x) => x * x) * sum((_, y) => y * y)));
  if (metric === 'l2') return Math.sqrt(sum((x, y) => (x - y) ** 2));
  if (metric === 'inner-product') return -product;
  if (metric === 'jaccard') return product === 0 ? 1 : 1 - product / sum(Math.max);
  return sum((x, y) => Math.abs(x - y)); // l1 and hamming
}
