/**
 * The definition of a collection as users give it, and the facts about its table that generated SQL needs. Pure.
 */
import type { z } from 'zod';
import type { Partitioned, RangePartitioning } from '../model/placement/partitioning.ts';
import type { Consistency } from '../platform/config/choices.ts';
import { choice } from '../platform/requests/fields.ts';
import type { TableName } from '../postgres/identifier.ts';
import type { ConflictRules } from './conflict-rules.ts';
import { givesSameVectors, type Embedder, type NextEmbedder, type TextSource } from './embedder.ts';

export const vectorTypeSchema = choice(['vector', 'halfvec', 'sparsevec', 'bit']).meta({ id: 'VectorType' });
export type VectorType = z.infer<typeof vectorTypeSchema>;
export const metricSchema = choice(['cosine', 'l2', 'inner-product', 'l1', 'hamming', 'jaccard']).meta({
  id: 'Metric',
});
export type Metric = z.infer<typeof metricSchema>;

export const quantizationSchema = choice(['none', 'halfvec', 'binary']).meta({ id: 'Quantization' });
/** What the vector index holds of each vector: all of it, half precision, or one bit for each dimension. */
export type Quantization = z.infer<typeof quantizationSchema>;

export type IndexDefinition =
  /** Codes beside the table, which gateways compare (vector-index.ts). */
  | { readonly type: 'async' }
  /** pgvector's index on the table. */
  | { readonly type: 'hnsw'; readonly m: number; readonly efConstruction: number }
  | { readonly type: 'none' };

/** The columns of an attached table that the gateway uses. Null: the table has no such column. */
export interface AttachedColumns {
  readonly embedding: string | null;
  readonly metadata: string | null;
  /** The column with the time of a row's last write. Used for rows that existed before the table was attached. */
  readonly updatedAt: string | null;
  /** Set if the table was attached with its whole schema. Joining nodes then get the objects of that schema. */
  readonly withSchema?: true | undefined;
}

/** The text that full-text search uses: a field of the metadata, a column, or several, named as in a filter. */
export type TextSearch =
  | { readonly fields: readonly string[]; readonly language: string }
  | { readonly field: string; readonly language: string }
  | { readonly column: string; readonly language: string };

/** What names the tenant of a row: a field of the metadata, or the first key column of an attached table. */
export type TenantDefinition = { readonly field: string } | { readonly column: string };

export interface CollectionDefinition {
  /** 0 for an attached table that has no vector column, or whose column accepts vectors of any dimension. */
  readonly dimension: number;
  readonly metric: Metric;
  readonly vectorType: VectorType;
  readonly shards: number;
  /** Undefined: partitioned by hash. */
  readonly partitioning?: RangePartitioning;
  /** How many nodes hold each shard. The shard map says which ones. Undefined: every node holds every shard. */
  readonly replicationFactor?: number;
  /** The consistency level of writes that do not name one. */
  readonly consistency?: Consistency;
  /** The number of replicas, and of zones, that must have a write that names no such number. Above 1. */
  readonly copies?: number;
  readonly zones?: number;
  /** Gateways write and read on the primary of a shard, even if another replica is in their zone. */
  readonly coordinator?: 'primary';
  /** Every node refuses writes. Changes that other nodes have committed before are still applied. */
  readonly readOnly?: true;
  /** `leased`: each shard has one node that writes it (writer/). */
  readonly writes: 'any' | 'leased';
  readonly conflicts: ConflictRules;
  readonly index: IndexDefinition;
  /**
   * How the index compresses vectors. Undefined: an `async` index lets each node choose, and any other index holds
   * whole vectors. The table always has the whole vectors.
   */
  readonly quantization?: Exclude<Quantization, 'none'>;
  /** Creates an index on the metadata, for filters. */
  readonly metadataIndex?: true;
  /** Fields of the metadata that have an index for ranges (range-index.ts). Sorted, and never empty. */
  readonly rangeFields?: readonly string[];
  readonly textSearch?: TextSearch;
  /** Makes the embeddings from a text of each row. */
  readonly embedder?: Embedder;
  /** Set while the collection moves to another embedding model. */
  readonly nextEmbedder?: NextEmbedder;
  /**
   * The vector column that searches do not use during such a move: first the new one, and after the switch the old one.
   * Each node adds the column when this field is set, and drops it when the field is removed.
   */
  readonly spareColumn?: VectorColumn;
  /**
   * The column of the vectors, in a table that pgquorum has created. It changes with each move to another model.
   * Undefined: `embedding`.
   */
  readonly embeddingColumn?: string;
  /** Set if each row belongs to a tenant (tenants.ts). It never changes. */
  readonly tenant?: TenantDefinition;
  /** Set if the table existed before the collection. */
  readonly attached?: AttachedColumns;
}

export interface KeyColumn {
  readonly name: string;
  /**
   * The name of the column in the version table. Set only in templates, where `name` is a placeholder. Otherwise it
   * follows from `name` (key-sql.ts).
   */
  readonly versionName?: string;
  /**
   * The type as SQL writes it, for example `uuid`. Once the collection is installed, this is the widest type of its
   * kind, such as bigint for an integer (key-types.ts).
   */
  readonly type: string;
  /** The type in the collection's table on the queried node, if it is narrower than `type`. */
  readonly narrowType?: string;
  /** Set if equal values can be stored differently, like 1.0 and 1.00. Replication then updates this key column too. */
  readonly hasSpellings?: true;
  /**
   * The collation of the column in an attached table, as SQL writes it. The version table must use the same one,
   * because an index only serves comparisons with its own collation.
   */
  readonly collation?: string;
}

/** A column of vectors, and the model that fills it. */
export interface EmbeddedColumn extends Pick<CollectionDefinition, 'vectorType' | 'dimension'> {
  readonly name: string;
  readonly embedder: Embedder;
}

export interface Embedded {
  readonly text: TextSource;
  /** Two columns during a move to another embedding model, otherwise one. */
  readonly columns: readonly EmbeddedColumn[];
}

/** A collection and its table. */
export interface CollectionTable {
  readonly collection: string;
  readonly schema: string;
  readonly table: string;
  readonly key: readonly KeyColumn[];
  readonly shards: number;
  readonly partitioning?: RangePartitioning | undefined;
  /** Set if the collection has a replication factor. */
  readonly isSharded?: true | undefined;
  readonly isLeased?: true | undefined;
  readonly isReadOnly?: true | undefined;
  /** The same as in the `CollectionDefinition`. */
  readonly attached?: AttachedColumns | undefined;
  readonly embeddingColumn?: string | undefined;
  /** Set if an embedder fills columns of the table. */
  readonly embedded?: Embedded | undefined;
}

export interface VectorColumn {
  readonly name: string;
  readonly dimension: number;
}

export const tableNameOf = ({ schema, table }: Pick<CollectionTable, 'schema' | 'table'>): TableName => ({
  schema,
  name: table,
});

/** The parts of a collection's definition that its table needs. */
export function definedInTable(
  definition: CollectionDefinition,
): Omit<CollectionTable, 'collection' | 'schema' | 'table' | 'key'> {
  const { shards, partitioning, replicationFactor, writes, readOnly, attached } = definition;
  const embedded = embeddedOf(definition);
  return {
    shards,
    ...(partitioning === undefined ? {} : { partitioning }),
    ...(replicationFactor === undefined ? {} : { isSharded: true }),
    ...(writes === 'leased' ? { isLeased: true } : {}),
    ...(readOnly === true ? { isReadOnly: true } : {}),
    ...(attached === undefined ? {} : { attached }),
    ...(definition.embeddingColumn !== undefined && { embeddingColumn: definition.embeddingColumn }),
    ...(embedded !== undefined && { embedded }),
  };
}

export function embeddedOf(definition: CollectionDefinition): Embedded | undefined {
  const { embedder, nextEmbedder: next, vectorType, dimension } = definition;
  const name = embeddingColumn(definition);
  const columns = [
    ...(embedder === undefined || name === null ? [] : [{ name, vectorType, dimension, embedder }]),
    ...(next === undefined
      ? []
      : [{ name: next.into, vectorType, dimension: next.dimension, embedder: next }]),
  ];
  if (columns[0] === undefined) return undefined;
  const { field, column } = columns[0].embedder;
  return { text: { field, column }, columns };
}

export const embeddedColumns = (definition: CollectionDefinition): readonly EmbeddedColumn[] =>
  embeddedOf(definition)?.columns ?? [];

/** Whether one of `columns` has the name of `column`, and gets the same vectors. */
export const isEmbeddedAlike = (column: EmbeddedColumn, columns: readonly EmbeddedColumn[] = []): boolean =>
  columns.some(({ name, embedder }) => name === column.name && givesSameVectors(embedder, column.embedder));

/** The columns that the API calls embedding and metadata. Null if an attached table has no such column. */
export const embeddingColumn = ({
  attached,
  embeddingColumn: own = 'embedding',
}: Pick<CollectionTable, 'attached' | 'embeddingColumn'>): string | null =>
  attached === undefined ? own : attached.embedding;
export const metadataColumn = ({ attached }: Pick<CollectionTable, 'attached'>): string | null =>
  attached === undefined ? 'metadata' : attached.metadata;

/**
 * Largest dimension of each type. These are the limits of pgvector, with two exceptions: the limit of sparsevec is our
 * own, and bit is limited to what pgvector can index.
 */
export const dimensionMax: Readonly<Record<VectorType, number>> = {
  vector: 16_000,
  halfvec: 16_000,
  sparsevec: 1_000_000,
  bit: 64_000,
};

/**
 * Largest dimension that pgvector can index, for each type. For sparse vectors, pgvector limits the number of elements
 * that are not zero instead.
 */
export const indexDimensionMax: Readonly<Record<VectorType, number>> = {
  vector: 2000,
  halfvec: 4000,
  sparsevec: dimensionMax.sparsevec,
  bit: 64_000,
};

/** The most nonzero elements that a sparse vector may have in an HNSW index. */
export const indexedNonZeroMax = 1000;

/** The quantizations of each type, the most precise first. */
export const quantizationsOf: Readonly<Record<VectorType, readonly ['none', ...Quantization[]]>> = {
  vector: ['none', 'halfvec', 'binary'],
  halfvec: ['none', 'binary'],
  sparsevec: ['none'],
  bit: ['none'],
};

const numberMetrics = ['cosine', 'l2', 'inner-product', 'l1'] as const;

/** The metrics that searches can use with each type. The first is the default. */
export const metricsOf: Readonly<Record<VectorType, readonly [Metric, ...Metric[]]>> = {
  vector: numberMetrics,
  halfvec: numberMetrics,
  sparsevec: numberMetrics,
  bit: ['hamming', 'jaccard'],
};

/** The types in SQL, without a dimension. `bit` is quoted, because without quotes it means bit(1). */
export const typeSql: Readonly<Record<VectorType, string>> = {
  vector: 'public.vector',
  halfvec: 'public.halfvec',
  sparsevec: 'public.sparsevec',
  bit: 'pg_catalog."bit"',
};

/** The types in which the gateway sends embeddings. A halfvec is sent as a vector, and the server converts it. */
export const sentTypes = ['vector', 'sparsevec', 'bit'] as const;
export type SentType = (typeof sentTypes)[number];
export const sentAs: Readonly<Record<VectorType, SentType>> = {
  vector: 'vector',
  halfvec: 'vector',
  sparsevec: 'sparsevec',
  bit: 'bit',
};

/** Casts a value that was sent to the type of the column. */
export const castSql = (sent: string, type: VectorType): string =>
  sentAs[type] === type ? sent : `${sent}::${typeSql[type]}`;

/** The operator class and the distance operator of each metric. */
export const metricOperators: Readonly<
  Record<Metric, { readonly opclass: string; readonly operator: string }>
> = {
  cosine: { opclass: 'cosine_ops', operator: '<=>' },
  l2: { opclass: 'l2_ops', operator: '<->' },
  'inner-product': { opclass: 'ip_ops', operator: '<#>' },
  l1: { opclass: 'l1_ops', operator: '<+>' },
  hamming: { opclass: 'hamming_ops', operator: '<~>' },
  jaccard: { opclass: 'jaccard_ops', operator: '<%>' },
};

/** The table of a collection that pgquorum creates: `public.<name>` with a text key. */
export const ownTable = (collection: string, { shards, partitioning }: Partitioned): CollectionTable => ({
  collection,
  schema: 'public',
  table: collection,
  key: [{ name: 'id', type: 'text' }],
  shards,
  ...(partitioning === undefined ? {} : { partitioning }),
});

/** Compares all fields. Their order does not matter. */
export const sameDefinition = (a: CollectionDefinition, b: CollectionDefinition): boolean =>
  JSON.stringify(canonical(a)) === JSON.stringify(canonical(b));

function canonical(value: unknown): unknown {
  if (value === null || typeof value !== 'object') return value;
  if (Array.isArray(value)) return value.map(canonical);
  return Object.fromEntries(
    Object.entries(value)
      .sort(([a], [b]) => (a < b ? -1 : 1))
      .map(([key, inner]) => [key, canonical(inner)]),
  );
}
