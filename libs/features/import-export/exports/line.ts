/**
 * Formats a row of an export as a line that an import accepts. Also makes the last line, which shows whether the export
 * is complete. Pure.
 */
import { versionView, type NameOfNode } from '#core/model/versioning/version-view.ts';
import { checkFields, invalid, isObject, oneOf } from '#core/platform/requests/fields.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import type { PageRow } from '#core/rows/index.pg.ts';
import { decodeToken, jsonOfEmbedding, type Token } from '#core/quorum/index.ts';

/* What an export includes of each row. */

export interface ExportWanted {
  /** With `base64`, dense vectors are exported as encoded bytes. Other vector types are always text. */
  readonly embedding: 'numbers' | 'base64';
  readonly crdt: boolean;
  /** All other columns of the table. */
  readonly columns: boolean;
}

export interface ExportOptions extends ExportWanted {
  readonly version: boolean;
  /** The filter is not checked yet, because that needs the collection. */
  readonly filter: unknown;
  readonly after: string | null;
  readonly token: Token | null;
}

const included = ['version', 'crdt', 'columns'] as const;

export function parseExportOptions(query: Readonly<Record<string, unknown>>): ExportOptions {
  checkFields(query, '', ['after', 'embedding', 'filter', 'include', 'token']);
  const { after = null, embedding = 'numbers', include = '', token } = query;
  if (after !== null && typeof after !== 'string') throw invalid('after: must be the id of a vector');
  if (typeof include !== 'string') throw invalid('include: must be a comma-separated list');
  const names = include === '' ? [] : include.split(',').map((name) => oneOf('include', name, included));
  return {
    after,
    filter: parseFilterText(query['filter']),
    token: token === undefined ? null : decodeToken(token),
    embedding: oneOf('embedding', embedding, ['numbers', 'base64']),
    version: names.includes('version'),
    crdt: names.includes('crdt'),
    columns: names.includes('columns'),
  };
}

/** Over gRPC the filter arrives already parsed. */
function parseFilterText(text: unknown): unknown {
  if (isObject(text)) return text;
  if (text === undefined) return null;
  try {
    if (typeof text === 'string') return parseLossless(text);
  } catch {
    // Invalid JSON is refused below.
  }
  throw invalid('filter: must be a filter as JSON');
}

export interface LineContext {
  readonly version: boolean;
  /** Null if the caller may not see the names of nodes. */
  readonly nameOf: NameOfNode | null;
}

/** Formats a row as one line. Values that the database returns as JSON text are copied without parsing. */
export function exportLine(row: PageRow, { version, nameOf }: LineContext): string {
  const fields = [`"id":${JSON.stringify(row.id)}`, `"embedding":${embeddingJson(row.embedding)}`];
  if (row.metadata !== null) fields.push(`"metadata":${row.metadata}`);
  if (row.columns != null) fields.push(`"columns":${row.columns}`);
  if (row.crdt !== undefined) fields.push(`"crdt":${JSON.stringify(row.crdt)}`);
  if (version) fields.push(`"version":${JSON.stringify(versionOf(row, nameOf))}`);
  return `{${fields.join(',')}}\n`;
}

function versionOf(row: PageRow, nameOf: NameOfNode | null): object {
  if (nameOf !== null) return versionView(row, nameOf);
  const { origin: _, ...rest } = versionView(row, String);
  return rest;
}

function embeddingJson(embedding: PageRow['embedding']): string {
  if (embedding === null) return 'null';
  if (typeof embedding !== 'string') return `{"base64":"${floatBytes(embedding).toString('base64')}"}`;
  return jsonOfEmbedding(embedding).text;
}

/** Little-endian floats, from pgvector's binary format. Swaps the bytes in place. */
export const floatBytes = (sent: Buffer): Buffer => sent.subarray(4).swap32();

/** The last line of an export. `rows` is the number of rows before this line. */
export const lastLine = (rows: number, error: object | null): string =>
  `${JSON.stringify({ export: { complete: error === null, rows, ...(error === null ? {} : { error }) } })}\n`;
