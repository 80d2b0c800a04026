/** The names and expressions of a collection's indexes, which searches and builds (ddl/indexes/) share. Pure. */
import { quoteName, quoteText } from '../postgres/identifier.ts';
import { notSupported } from '../platform/requests/fields.ts';
import {
  metadataColumn,
  metricOperators,
  typeSql,
  type CollectionDefinition,
  type CollectionTable,
  type Quantization,
  type TextSearch,
} from './definition.ts';
import type { TextSource } from './embedder.ts';
import { isRangeIndexName } from './range-index.ts';

/** The most lists that an IVFFlat index can have. */
export const listsMax = 32_768;

const singleParts = ['embedding', 'metadata', 'text'] as const;
export type SinglePart = (typeof singleParts)[number];
export const indexParts = [...singleParts, 'ranges'] as const;
/** What an index covers. `ranges` has one index for each field (range-index.ts). */
export type IndexPart = (typeof indexParts)[number];

/**
 * The indexes on metadata and text end in `_idx`, as Postgres would name them. Without that suffix, the name
 * `<collection>_metadata` could be taken by the table of another collection.
 */
export const indexName = (
  { table }: Pick<CollectionTable, 'table'>,
  part: SinglePart = 'embedding',
): string => (part === 'embedding' ? `${table}_embedding` : `${table}_${part}_idx`);

/** The name of a new index while it is built beside the old one. */
export const nextIndexName = ({ table }: Pick<CollectionTable, 'table'>): string => `${table}_next_index`;

/**
 * Whether this is the name of an index that pgquorum builds from the collection's definition. Only for a table that
 * pgquorum has created.
 */
export const isOfDefinition = (table: Pick<CollectionTable, 'table'>, name: string): boolean =>
  singleParts.some((part) => name === indexName(table, part)) || isRangeIndexName(table, name);

/** Whether each node builds this index from its own rows, instead of copying it with the table's definition. */
export const isBuiltSeparately = (table: Pick<CollectionTable, 'table'>, name: string): boolean =>
  name === nextIndexName(table) || isOfDefinition(table, name);

type Vectors = Pick<CollectionDefinition, 'vectorType' | 'metric'>;

/** The type and the metric in the vector index. Bits are compared by `hamming`, whatever the collection's metric is. */
export function indexedAs({ vectorType, metric }: Vectors, quantization: Quantization = 'none'): Vectors {
  if (quantization === 'binary') return { vectorType: 'bit', metric: 'hamming' };
  return { vectorType: quantization === 'halfvec' ? 'halfvec' : vectorType, metric };
}

/** The operator class of the vector index, without its schema. */
export function opclassOf(definition: Vectors, quantization?: Quantization): string {
  const { vectorType, metric } = indexedAs(definition, quantization);
  return `${vectorType}_${metricOperators[metric].opclass}`;
}

/** SQL: the vector in the quantized form that the index stores. The expressions are those of pgvector's manual. */
export function quantizedSql(vector: string, dimension: number, quantization: Quantization = 'none'): string {
  switch (quantization) {
    case 'none':
      return vector;
    case 'halfvec':
      return `(${vector}::${typeSql.halfvec}(${dimension}))`;
    case 'binary':
      return `(public.binary_quantize(${vector})::${typeSql.bit}(${dimension}))`;
  }
}

/**
 * The language as an SQL expression. Indexes and searches must use the same text, because an index only serves its own
 * expression.
 */
export const languageSql = ({ language }: TextSearch): string =>
  `${quoteText(`pg_catalog.${language}`)}::regconfig`;

/**
 * Like `wordsSql`, also for attached tables. Throws `not_supported` if the search needs metadata and the table has no
 * column for it.
 */
export function wordsOfTable(table: CollectionTable, search: TextSearch, alias: string): string {
  const metadata = metadataColumn(table);
  if (metadata === null && fieldsOfSearch(search).some((field) => !field.startsWith(columnPrefix)))
    throw notSupported('textSearch.field', 'the table has no column for metadata');
  return wordsSql(search, { metadata: quoteName(metadata ?? ''), alias });
}

/**
 * SQL: the tsvector of a row, for text search. `metadata` is the quoted name of the column; `alias` ends with a dot.
 */
export function wordsSql(
  search: TextSearch,
  { metadata, alias = '' }: { readonly metadata: string; readonly alias?: string },
): string {
  const parts = ('fields' in search ? search.fields.map(sourceOfField) : [search]).map((source) => {
    const text =
      'field' in source
        ? `${alias}${metadata} #>> array[${source.field.split('.').map(quoteText).join(', ')}]::text[]`
        : `${alias}${quoteName(source.column)}`;
    return `to_tsvector(${languageSql(search)}, ${text})`;
  });
  return parts.length === 1 ? parts[0]! : `(${parts.map((part) => `coalesce(${part}, '')`).join(' || ')})`;
}

export const columnPrefix = '$columns.';

/** The name of a field or a column, as in a filter. */
export const fieldOfText = ({ field, column }: TextSource): string => field ?? columnPrefix + column!;

export const fieldsOfSearch = (search: TextSearch): readonly string[] =>
  'fields' in search ? search.fields : [fieldOfText(search)];

const sourceOfField = (field: string): { field: string } | { column: string } =>
  field.startsWith(columnPrefix) ? { column: field.slice(columnPrefix.length) } : { field };
