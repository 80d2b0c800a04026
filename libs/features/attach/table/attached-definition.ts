/**
 * Makes the definition of a collection from an existing table: from its columns, and from what the caller has chosen.
 * Pure.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { small, type AttachRequest, type ExistingColumn, type ExistingTable } from '#core/ddl/index.ts';
import {
  definedInTable,
  metricOperators,
  metricsOf,
  quantizationsOf,
  type AttachedColumns,
  type CollectionDefinition,
  type CollectionTable,
  type IndexDefinition,
  type Metric,
  type Quantization,
  type VectorType,
} from '#core/tables/definition.ts';
import { widestType } from '#core/tables/key-types.ts';
import { quoteName } from '#core/postgres/identifier.ts';

const vectorTypes: readonly string[] = ['vector', 'halfvec', 'sparsevec', 'bit'] satisfies VectorType[];
const isVector = (column: ExistingColumn): boolean =>
  vectorTypes.includes(column.baseType) && !column.isDomain && column.generated === '';

/**
 * `known` is the definition with which the table was attached before, if it was. The owner may have changed the indexes
 * since then, but it is still the same collection.
 */
export function attachedDefinition(
  table: ExistingTable,
  request: AttachRequest,
  known?: CollectionDefinition,
): CollectionDefinition {
  // Prefer the known embedding column. After a move to another embedding model, the first vector column of the table
  // may still be the old one.
  const embedding = embeddingColumn(
    table,
    request.embedding ?? (known?.embedder && known.attached?.embedding) ?? undefined,
  );
  const vectorType = (embedding?.baseType ?? 'vector') as VectorType;
  const isKnown = known?.attached?.embedding === embedding?.name && known?.vectorType === vectorType;
  const index = isKnown ? known : embedding === null ? null : indexOf(table, embedding);
  const metric = request.metric ?? index?.metric ?? metricsOf[vectorType][0];
  if (!metricsOf[vectorType].includes(metric))
    throw new PgquorumError('invalid_request', `metric: ${metric} cannot be used with ${vectorType}`);
  const serving = (index?.metric ?? metric) === metric ? index : null;
  return {
    dimension: Math.max(0, embedding?.modifier ?? 0),
    metric,
    vectorType,
    shards: request.hasDefaultShards ? (known?.shards ?? shardsFor(table, request)) : request.shards,
    writes: 'any',
    conflicts: request.conflicts,
    index: serving?.index ?? { type: 'none' },
    ...(serving?.quantization === undefined ? {} : { quantization: serving.quantization }),
    ...(isKnown && known.embedder && { embedder: known.embedder }),
    ...(isKnown && known.nextEmbedder && { nextEmbedder: known.nextEmbedder }),
    ...(isKnown && known.spareColumn && { spareColumn: known.spareColumn }),
    ...(request.tenant === undefined
      ? {}
      : { tenant: { column: tenantColumn(table, request.tenant.column) } }),
    attached: {
      embedding: embedding?.name ?? null,
      metadata: metadataColumn(table, request.metadata),
      updatedAt: request.updatedAtColumn,
      ...((known?.attached ?? request).withSchema && { withSchema: true }),
    } satisfies AttachedColumns,
  };
}

/** The types that a tenant column may have. Two values of such a type are equal only if their texts are equal. */
const tenantTypes: readonly string[] = ['text', 'bigint', 'uuid'];

function tenantColumn({ key, columns }: ExistingTable, named: string): string {
  const refused = (why: string) =>
    new PgquorumError('invalid_request', `tenant.column: ${quoteName(named)} ${why}`);
  if (key?.columns[0] !== named || key.columns.length < 2)
    throw refused(
      'must be the first of several columns of the primary key; otherwise two tenants could write the same key ' +
        'on different nodes, and one row would replace the other',
    );
  if (!tenantTypes.includes(widestType(columns.find(({ name }) => name === named)!.plainType)))
    throw refused('must be of the type text, varchar, uuid, smallint, integer or bigint');
  return named;
}

/** A column of type bit may hold flags instead of vectors. So it is chosen only if the caller names it. */
function embeddingColumn(table: ExistingTable, named: string | undefined): ExistingColumn | null {
  if (named === undefined)
    return table.columns.find((column) => isVector(column) && column.baseType !== 'bit') ?? null;
  const found = table.columns.find(({ name }) => name === named);
  if (found === undefined || !isVector(found))
    throw new PgquorumError(
      'invalid_request',
      `embedding: ${quoteName(named)} must be a writable column of type vector, halfvec, sparsevec or bit`,
    );
  return found;
}

function metadataColumn(table: ExistingTable, named: string | undefined): string | null {
  const candidates = table.columns.filter((column) => column.baseType === 'jsonb' && column.generated === '');
  if (named === undefined)
    return (
      candidates.find(({ name }) => name === 'metadata')?.name ??
      (candidates.length === 1 ? candidates[0]!.name : null)
    );
  if (!candidates.some(({ name }) => name === named))
    throw new PgquorumError(
      'invalid_request',
      `metadata: ${quoteName(named)} must be a writable column of type jsonb`,
    );
  return named;
}

interface FoundIndex {
  readonly index: IndexDefinition;
  /** Undefined: the index finds candidates for any metric. */
  readonly metric: Metric | undefined;
  readonly quantization?: CollectionDefinition['quantization'];
}

/** Returns the most precise HNSW index on this column alone, and the metric that it supports. */
function indexOf(table: ExistingTable, column: ExistingColumn): FoundIndex | null {
  const name = `(?:${escaped(column.name)}|${escaped(quoteName(column.name))})`;
  const schema = String.raw`(?:\w+\.)?`;
  const expressions: Readonly<Record<Quantization, string>> = {
    none: name,
    halfvec: String.raw`\(\(${name}\)::${schema}halfvec\(${column.modifier}\)\)`,
    binary: String.raw`\(\(${schema}binary_quantize\(${name}\)\)::bit\(${column.modifier}\)\)`,
  };
  for (const quantization of quantizationsOf[column.baseType as VectorType])
    for (const { definition } of table.indexes) {
      const pattern = String.raw` USING hnsw \(${expressions[quantization]} ${schema}\w+?_(\w+_ops)\)(?: WITH|$)`;
      const [, operators] = new RegExp(pattern).exec(definition) ?? [];
      const metric = (Object.keys(metricOperators) as Metric[]).find(
        (candidate) => metricOperators[candidate].opclass === operators,
      );
      if (metric === undefined || (quantization === 'binary' && metric !== 'hamming')) continue;
      const option = (key: string, otherwise: number): number =>
        Number(new RegExp(String.raw`\b${key}='?(\d+)'?`).exec(definition)?.[1] ?? otherwise);
      return {
        metric: quantization === 'binary' ? undefined : metric,
        index: { type: 'hnsw', m: option('m', 16), efConstruction: option('ef_construction', 64) },
        ...(quantization === 'none' ? {} : { quantization }),
      };
    }
  return null;
}

const escaped = (text: string): string => text.replaceAll(/[.*+?^${}()|[\]\\]/g, String.raw`\$&`);

/** Returns the table in the form that generated SQL needs. */
export function attachedTable(
  collection: string,
  table: ExistingTable,
  definition: CollectionDefinition,
): CollectionTable {
  return {
    ...definedInTable(definition),
    collection,
    schema: table.schema,
    table: table.name,
    key: table.key!.columns.map((name) => {
      const { plainType: type, collation } = table.columns.find((column) => column.name === name)!;
      return { name, type, ...(collation === null ? {} : { collation: collation.name }) };
    }),
  };
}

/**
 * A small table gets fewer shards. A table without a row estimate counts as small: Postgres has not analyzed it yet.
 */
const shardsFor = ({ rowsEstimated }: ExistingTable, { shards }: AttachRequest): number =>
  rowsEstimated > small.rowsMax ? shards : Math.min(shards, small.shards);
