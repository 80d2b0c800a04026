/**
 * Parses the definition of a collection as users send it: fills in defaults, checks values, and clearly refuses what
 * this version cannot do. Pure.
 */
import { z } from 'zod';
import { replicasMax, type Demand } from '../../model/consistency.ts';
import { whyNoCodes } from '../../tables/vector-index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { choice, invalid, notSupported } from '../../platform/requests/fields.ts';
import { splitPointsProblem, type RangePartitioning } from '../../model/placement/partitioning.ts';
import { checkAttachedRules } from '../existing/attach-request.ts';
import {
  changedRules,
  conflictRules,
  conflictRulesSchema,
  type Strategy,
  mergesColumns,
} from '../../tables/conflict-rules.ts';
import { consistencySchema } from '../../platform/config/choices.ts';
import { indexedAs, type IndexPart } from '../../tables/indexes.ts';
import { rangeFieldsMax } from '../../tables/range-index.ts';
import {
  embeddingColumn,
  dimensionMax,
  indexDimensionMax,
  metricSchema,
  metricsOf,
  quantizationSchema,
  quantizationsOf,
  vectorTypeSchema,
  type CollectionDefinition,
  type IndexDefinition,
  type Quantization,
  type TextSearch,
} from '../../tables/definition.ts';
import {
  embedderRequest,
  givesSameVectors,
  type Embedder,
  type NextEmbedder,
  stillMoving,
} from '../../tables/embedder.ts';

const shardsMax = 4096;
/**
 * In a leased collection, each shard has a lease. With more shards than this, moving the leases to other nodes keeps
 * the replicators busy for many seconds.
 */
const leasedShardsMax = 1024;
const integer = (min: number, max: number) => z.number().int().min(min).max(max);

const indexRequest = z
  .strictObject({
    type: choice(['async', 'hnsw', 'none'])
      .default('async')
      .describe(
        '`async`: codes of the vectors, which gateways compare in memory. `hnsw`: the index of ' +
          'pgvector on the table, which plain SQL uses too.',
      ),
    m: integer(2, 100).optional(),
    efConstruction: integer(4, 1000).optional(),
  })
  .meta({ id: 'IndexRequest' });

/** The language must be a text search configuration that comes with Postgres. Others may be missing on some nodes. */
const textSearchRequest = z
  .strictObject({
    field: z
      .string()
      .regex(/^[^.]+(\.[^.]+)*$/, 'must be a field of the metadata')
      .max(200)
      .optional(),
    column: z.string().min(1).max(63).optional(),
    fields: z
      .array(
        z
          .string()
          .regex(
            /^(\$columns\.[^\0]{1,63}|[^.$\0][^.\0]*(\.[^.\0]+)*)$/,
            'must be a field of the metadata, or $columns.<name>',
          )
          .max(200),
      )
      .min(1)
      .max(16)
      .optional()
      .describe('Several fields of the metadata, such as a title and a body. `$columns.<name>` is a column.'),
    language: z
      .string()
      .regex(/^[a-z]{1,32}$/, 'must be a language that Postgres knows, such as english')
      .default('simple'),
  })
  .meta({
    id: 'TextSearchRequest',
    description: 'The text that searches with `text` use: a field of the metadata, a column, or several.',
  });

const tenantRequest = z
  .strictObject({
    field: z.string().regex(/^[A-Za-z_][\w-]{0,62}$/, 'must be a field at the top of the metadata'),
  })
  .meta({
    id: 'TenantRequest',
    description:
      'Each row belongs to a tenant, which this field of its metadata names. It cannot be changed later.',
  });

const rangeFieldsRequest = z
  .array(
    z
      .string()
      .regex(/^[^.$\0][^.\0]*(\.[^.\0]+){0,7}$/, 'must be a field of the metadata, at most 8 levels deep')
      .max(200)
      .refine((field) => field.isWellFormed(), 'contains an unpaired surrogate'),
  )
  .max(rangeFieldsMax);

/** Sorts the range fields, so that two definitions do not differ only in their order. */
const rangesOf = (fields: readonly string[] = []): Pick<CollectionDefinition, 'rangeFields'> =>
  fields.length === 0 ? {} : { rangeFields: [...new Set(fields)].toSorted() };

const quantizationRequest = quantizationSchema.describe(
  'Makes the vector index smaller. Searches rank its candidates by the whole vectors. Default: with the index ' +
    '`async` each node measures what suffices, otherwise the most precise one that can index the dimension.',
);

const writesRequest = choice(['any', 'leased']).describe('`leased`: each shard has one node that writes it.');

const coordinatorRequest = choice(['nearest', 'primary']).describe(
  'Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default: `nearest`.',
);

const demandRequest = {
  copies: integer(1, replicasMax).optional().describe('By default, a write waits for this many replicas.'),
  zones: integer(1, replicasMax).optional().describe('By default, a write waits for this many zones.'),
};

/** The default of 1 is not stored, so that two definitions do not differ only in naming it. */
const storedDemand = ({ copies = 1, zones = 1 }: Demand): Pick<CollectionDefinition, 'copies' | 'zones'> => ({
  ...(copies > 1 && { copies }),
  ...(zones > 1 && { zones }),
});

export const definitionRequest = z.strictObject({
  dimension: integer(1, Math.max(...Object.values(dimensionMax)))
    .optional()
    .describe('Required, unless there is an embedder. Its model then gives the dimension.'),
  metric: metricSchema.optional(),
  vectorType: vectorTypeSchema.default('vector'),
  shards: integer(1, shardsMax).optional(),
  replicationFactor: integer(1, replicasMax)
    .optional()
    .describe('How many nodes hold each shard. Default: all.'),
  partitioning: z
    .strictObject({ type: choice(['hash', 'range']), splitPoints: z.array(z.string()).optional() })
    .optional(),
  consistency: consistencySchema.optional(),
  ...demandRequest,
  coordinator: coordinatorRequest.optional(),
  writes: writesRequest.default('any'),
  conflicts: conflictRulesSchema.optional(),
  index: indexRequest.optional(),
  quantization: quantizationRequest.optional(),
  metadataIndex: z
    .boolean()
    .optional()
    .describe('An index on the metadata, for filters. Default: true with the indexes `async` and `hnsw`.'),
  rangeFields: rangeFieldsRequest.optional().describe('Fields of the metadata that get an index for ranges.'),
  textSearch: textSearchRequest.optional(),
  tenant: tenantRequest.optional(),
  embedder: embedderRequest.optional(),
});

export interface DefinitionDefaults {
  readonly shards: number;
  readonly strategy: Strategy;
  /** Used if the request names no replication factor. Undefined: all nodes. */
  readonly replicationFactor?: number | undefined;
}

/** A request whose embedder has its defaults filled in, and has passed a test call. */
type WithEmbedder<Request, Checked> = Omit<Request, 'embedder'> & { readonly embedder?: Checked | undefined };

export function parseDefinition(
  value: WithEmbedder<z.output<typeof definitionRequest>, Embedder>,
  defaults: DefinitionDefaults,
): CollectionDefinition {
  if (value.dimension === undefined) throw invalid('dimension: is missing; name it, or an embedder');
  if (value.embedder?.column !== undefined)
    throw invalid('embedder.column: a new table has its text in the metadata; name a field');
  const partitioning = rangeOf(value);
  const { dimension, vectorType, metric = metricsOf[vectorType][0] } = value;
  const vectors = { dimension, metric, vectorType };
  const index = parseIndex(value.index ?? { type: whyNoCodes(vectors) === null ? 'async' : 'hnsw' });
  const metadataIndex = value.metadataIndex ?? index.type !== 'none';
  const definition = {
    ...vectors,
    shards:
      partitioning === undefined ? (value.shards ?? defaults.shards) : partitioning.splitPoints.length + 1,
    ...(partitioning === undefined ? {} : { partitioning }),
    ...heldBy(value, defaults),
    ...(value.consistency === undefined ? {} : { consistency: value.consistency }),
    ...storedDemand(value),
    ...(value.coordinator === 'primary' ? { coordinator: 'primary' as const } : {}),
    writes: value.writes,
    conflicts: conflictRules(value.conflicts, defaults.strategy),
    index,
    ...(metadataIndex ? { metadataIndex } : {}),
    ...rangesOf(value.rangeFields),
    ...(value.textSearch === undefined ? {} : { textSearch: parseTextSearch(value.textSearch) }),
    ...(value.tenant === undefined ? {} : { tenant: value.tenant }),
    ...(value.embedder && { embedder: value.embedder }),
  };
  if (
    value.textSearch?.column !== undefined ||
    value.textSearch?.fields?.some((name) => name.startsWith('$'))
  )
    throw invalid(
      'textSearch.column: a new table does not have this column yet; add the column, then change the collection',
    );
  checkLeasable(definition);
  checkMergeable(definition);
  checkType(definition);
  checkEmbeddable(definition);
  return withQuantization(definition, value.quantization);
}

/** Returns undefined for partitioning by hash. */
function rangeOf({ partitioning, shards }: z.infer<typeof definitionRequest>): RangePartitioning | undefined {
  const points = partitioning?.splitPoints;
  if (partitioning?.type !== 'range') {
    if (points !== undefined) throw invalid('partitioning.splitPoints: only the type range has split points');
    return undefined;
  }
  if (points === undefined || points.length === 0)
    throw invalid(
      'partitioning.splitPoints: must have at least one split point; the number of shards is one more',
    );
  if (points.length >= shardsMax)
    throw invalid(`partitioning.splitPoints: must have at most ${shardsMax - 1} split points`);
  const problem = splitPointsProblem(points);
  if (problem !== null) throw invalid(`partitioning.${problem}`);
  if (shards !== undefined && shards !== points.length + 1)
    throw invalid(`shards: must be ${points.length + 1} for ${points.length} split points, or be left out`);
  return { type: 'range', splitPoints: points };
}

/**
 * The replication factor of a new collection. The factor is stored even if the cluster is so small that every node
 * holds every shard.
 */
function heldBy(
  value: z.infer<typeof definitionRequest>,
  defaults: DefinitionDefaults,
): Pick<CollectionDefinition, 'replicationFactor'> {
  const hasCrdts = (value.conflicts?.strategy ?? defaults.strategy) === 'crdt';
  const replicationFactor = value.replicationFactor ?? (hasCrdts ? undefined : defaults.replicationFactor);
  if (replicationFactor === undefined) return {};
  if (hasCrdts) throw notSupported('replicationFactor', crdtsNeedAll);
  return { replicationFactor };
}

function checkMergeable({ attached, conflicts }: CollectionDefinition): void {
  if (attached === undefined && mergesColumns(conflicts))
    throw notSupported(
      conflicts.counters === undefined ? 'conflicts.merge' : 'conflicts.counters',
      'only attached tables merge columns; a collection that pgquorum has created can have CRDT fields',
    );
}

const crdtsNeedAll =
  'in this version, a collection with CRDT fields is on every node, and has no replication factor';

/** The replication factor after a change. */
function heldAfter(
  change: ChangeRequest,
  before: CollectionDefinition,
): Pick<CollectionDefinition, 'replicationFactor'> {
  const replicationFactor = change.replicationFactor ?? before.replicationFactor;
  if (replicationFactor === undefined) return {};
  if (before.attached !== undefined)
    throw notSupported('replicationFactor', 'an attached table is on every node');
  return { replicationFactor };
}

export const changeRequest = z.strictObject({
  replicationFactor: integer(1, replicasMax)
    .optional()
    .describe(
      'A job then adds or removes replicas. A collection that was on all nodes becomes sharded for good.',
    ),
  consistency: consistencySchema.optional(),
  ...demandRequest,
  conflicts: conflictRulesSchema.optional(),
  index: indexRequest.optional().describe('Replaces the whole index definition. The index is then rebuilt.'),
  quantization: quantizationSchema.optional().describe('The vector index is then rebuilt.'),
  metadataIndex: z.boolean().optional().describe('An index on the metadata, for filters.'),
  rangeFields: rangeFieldsRequest.optional().describe('Replaces the fields that have an index for ranges.'),
  textSearch: textSearchRequest.nullable().optional().describe('Null removes the text search.'),
  embedder: embedderRequest
    .nullable()
    .optional()
    .describe(
      'Rows without an embedding then get one. Null removes the embedder. Another model needs `reembed`.',
    ),
  writes: writesRequest.optional(),
  coordinator: coordinatorRequest.optional(),
  readOnly: z
    .boolean()
    .optional()
    .describe('Refuses all writes. To turn it on needs all nodes, and waits for open writes.'),
});

type ChangeRequest = z.output<typeof changeRequest>;

/** Returns the definition after a change. Refuses changes of fields that are fixed. */
export function parseChange(
  change: WithEmbedder<ChangeRequest, Embedder | null>,
  before: CollectionDefinition,
): CollectionDefinition {
  if (before.attached !== undefined) checkAttachedIndexes(change, before);
  const {
    metadataIndex: hadIndex,
    rangeFields,
    textSearch: searched,
    copies,
    zones,
    coordinator,
    readOnly,
    embedder: _,
    nextEmbedder: __,
    ...kept
  } = before;
  const textSearch =
    change.textSearch === undefined
      ? searched
      : change.textSearch === null
        ? undefined
        : parseTextSearch(change.textSearch);
  const after = {
    ...kept,
    ...(change.index === undefined ? {} : { index: parseIndex(change.index) }),
    ...((change.metadataIndex ?? hadIndex) === true ? { metadataIndex: true as const } : {}),
    ...rangesOf(change.rangeFields ?? rangeFields),
    ...(textSearch === undefined ? {} : { textSearch }),
    ...(change.consistency === undefined ? {} : { consistency: change.consistency }),
    ...storedDemand({ copies: change.copies ?? copies, zones: change.zones ?? zones }),
    ...((change.coordinator ?? coordinator) === 'primary' ? { coordinator: 'primary' as const } : {}),
    ...((change.readOnly ?? readOnly) === true ? { readOnly: true as const } : {}),
    writes: change.writes ?? before.writes,
    conflicts: changedRules(before.conflicts, change.conflicts ?? {}),
    ...heldAfter(change, before),
    ...embedderAfter(change.embedder, before),
  };
  if (before.attached !== undefined) checkAttachedRules(after.conflicts);
  if (after.replicationFactor !== undefined && after.conflicts.strategy === 'crdt')
    throw notSupported(
      change.replicationFactor === undefined ? 'conflicts.strategy' : 'replicationFactor',
      crdtsNeedAll,
    );
  checkLeasable(after);
  checkMergeable(after);
  checkType(after);
  checkEmbeddable(after);
  // A switch to or from an async index drops the old quantization. The old value was often only a default, and would
  // keep the nodes from choosing their own quantization.
  const isKept = (after.index.type === 'async') === (before.index.type === 'async');
  return withQuantization(after, change.quantization ?? (isKept ? before.quantization : undefined));
}

function embedderAfter(
  wanted: Embedder | null | undefined,
  { embedder: before, nextEmbedder }: CollectionDefinition,
): Pick<CollectionDefinition, 'embedder' | 'nextEmbedder'> {
  if (wanted === null) return {};
  if (wanted && nextEmbedder) throw stillMoving(nextEmbedder);
  if (wanted && before && !givesSameVectors(wanted, before))
    throw invalid(
      'embedder: the stored vectors would not fit it. For another model, use pgquorum collections reembed. For ' +
        'another text, first remove the embedder, and set the embeddings to null',
    );
  const embedder = wanted ?? before;
  return { ...(embedder && { embedder }), ...(nextEmbedder && { nextEmbedder }) };
}

function checkEmbeddable(definition: CollectionDefinition): void {
  const { embedder, nextEmbedder, vectorType, dimension } = definition;
  if ((embedder ?? nextEmbedder) === undefined) return;
  if (dimension === 0) throw notSupported('embedder', 'the table has no vector column of a fixed dimension');
  if (vectorType !== 'vector' && vectorType !== 'halfvec')
    throw notSupported('embedder', `a model gives dense vectors, and not ${vectorType}`);
}

/** The definition once the collection has switched to this model. Throws if its vectors do not fit. */
export function switchedTo(next: NextEmbedder, before: CollectionDefinition): CollectionDefinition {
  const { into, dimension, isFilled: _, ...embedder } = next;
  const { nextEmbedder: __, spareColumn: ___, attached, ...kept } = before;
  const after = {
    ...kept,
    dimension,
    embedder,
    ...(attached === undefined
      ? {
          embeddingColumn: into,
          spareColumn: { name: embeddingColumn(before)!, dimension: before.dimension },
        }
      : { attached: { ...attached, embedding: into } }),
  };
  checkEmbeddable({ ...before, nextEmbedder: next });
  checkType(after);
  return withQuantization(after, before.quantization);
}

/**
 * pgquorum builds no index on an attached table. It can only keep the index `async`, which is stored outside the table.
 */
function checkAttachedIndexes(change: ChangeRequest, { index, dimension }: CollectionDefinition): void {
  const { type } = change.index ?? index;
  const isAllowed = {
    index: type === 'async' || (type === 'none' && index.type === 'async'),
    quantization: type === 'async',
    metadataIndex: false,
    rangeFields: false,
  };
  for (const [field, allowed] of Object.entries(isAllowed))
    if (!allowed && change[field as keyof typeof isAllowed] !== undefined)
      throw notSupported(
        field,
        'the owner of an attached table manages its indexes; pgquorum can only add the index async beside it',
      );
  if (change.index?.type === 'async' && dimension === 0)
    throw notSupported('index', 'the table has no vector column of a fixed dimension');
}

/** The indexes that a change asks to build. */
export const indexesToBuild = (
  { index, quantization, metadataIndex, rangeFields, textSearch }: ChangeRequest,
  { attached }: Pick<CollectionDefinition, 'attached'>,
): IndexPart[] => [
  ...((index ?? quantization) === undefined ? [] : (['embedding'] as const)),
  ...(metadataIndex === undefined ? [] : (['metadata'] as const)),
  ...(rangeFields === undefined ? [] : (['ranges'] as const)),
  ...(textSearch === undefined || attached !== undefined ? [] : (['text'] as const)),
];

function parseTextSearch({ field, column, fields, language }: z.infer<typeof textSearchRequest>): TextSearch {
  if ([field, column, fields].filter((source) => source !== undefined).length !== 1)
    throw invalid('textSearch: must have either field or column, or fields');
  if (fields !== undefined) return { fields, language };
  return field === undefined ? { column: column!, language } : { field, language };
}

function parseIndex(index: z.infer<typeof indexRequest>): IndexDefinition {
  const { type, m = 16, efConstruction = 64 } = index;
  if (type !== 'hnsw') {
    for (const option of ['m', 'efConstruction'] as const)
      if (index[option] !== undefined)
        throw invalid(
          `index.${option}: the index ${type} has no such option; leave it out, or set "type": "hnsw"`,
        );
    return { type };
  }
  if (efConstruction < 2 * m) throw invalid(`index.efConstruction: must be at least twice m (${2 * m})`);
  return { type, m, efConstruction };
}

function checkLeasable({ writes, shards }: CollectionDefinition): void {
  if (writes === 'leased' && shards > leasedShardsMax)
    throw notSupported(
      'writes',
      `a leased collection can have at most ${leasedShardsMax} shards, not ${shards}`,
    );
}

/** Checks that metric, dimension and conflict rules fit the vector type. */
function checkType({ vectorType, dimension, metric, conflicts }: CollectionDefinition): void {
  const metrics = metricsOf[vectorType];
  if (!metrics.includes(metric))
    throw invalid(`metric: ${metric} cannot be used with ${vectorType}; use one of ${metrics.join(', ')}`);
  const max = dimensionMax[vectorType];
  if (dimension > max) throw invalid(`dimension: must be at most ${max} for ${vectorType}`);
  if (vectorType === 'bit' && conflicts.cosineTolerance !== undefined)
    throw invalid('conflicts.cosineTolerance: bit vectors have no cosine distance');
}

/** If no quantization is asked for, an index gets the most precise one that supports the dimension. */
function withQuantization(
  definition: CollectionDefinition,
  asked: Quantization | undefined,
): CollectionDefinition {
  const { quantization: _before, ...rest } = definition;
  const { index, vectorType, dimension, attached } = rest;
  if (attached !== undefined && index.type !== 'async') return asked === undefined ? rest : definition;
  const known = quantizationsOf[vectorType];
  const fits = (candidate: Quantization): boolean =>
    index.type === 'none' || dimension <= indexDimensionMax[indexedAs(rest, candidate).vectorType];
  const quantization = asked ?? (index.type === 'async' ? undefined : known.find(fits)) ?? 'none';
  if (!known.includes(quantization))
    throw invalid(
      `quantization: ${quantization} cannot be used with ${vectorType}; use ${known.join(' or ')}`,
    );
  const quantized = quantization === 'none' ? rest : { ...rest, quantization };
  checkIndexable(quantized);
  return quantized;
}

function checkCodes(definition: CollectionDefinition): void {
  const { quantization, metric, attached } = definition;
  const useHnsw = attached === undefined ? 'use the index hnsw' : 'create an HNSW index on the table';
  const unserved = whyNoCodes(definition);
  if (unserved !== null) throw notSupported('index', `async does not serve ${unserved}; ${useHnsw}`);
  if (quantization === 'halfvec' || (quantization === 'binary' && metric === 'l1'))
    throw notSupported(
      'quantization',
      `the index async has no ${quantization} codes for these vectors; leave it out, or ${useHnsw}`,
    );
}

function checkIndexable(definition: CollectionDefinition): void {
  const { index, dimension, quantization } = definition;
  if (index.type === 'async') checkCodes(definition);
  if (index.type !== 'hnsw') return;
  const { vectorType } = indexedAs(definition, quantization);
  const max = indexDimensionMax[vectorType];
  if (dimension > max) {
    throw new PgquorumError(
      'invalid_request',
      `${index.type} supports ${vectorType} up to ${max} dimensions, not ${dimension}; use the quantization halfvec ` +
        'up to 4000 dimensions, and binary above that',
    );
  }
}
