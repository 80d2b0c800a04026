/** The commands that create, change and remove collections. */
import type {
  Collection,
  CollectionChange,
  CollectionRequest,
  PgquorumError,
  VectorIndexState,
  EmbeddingState,
} from '../../../../libs/client/index.ts';
import { typeText } from '../../../../libs/files/type-text.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { choice, consistency, flag, integer, json, names, text, type Given } from '#host/cli/options.ts';
import { bytesText, counted, fieldsText } from '#host/cli/text.ts';
import { endpoint, merging, mergingOf, metric, strategy } from '#host/cli/shared-options.ts';

const changeable = {
  index: choice('Default: async, or hnsw if sparse. Plain SQL uses only hnsw', ['async', 'hnsw', 'none']),
  quantization: choice('Makes the vector index smaller. halfvec needs hnsw', ['none', 'halfvec', 'binary']),
  textSearch: names('The fields of the metadata that search --text uses'),
  metadataIndex: flag('Index the metadata, for filters (default with async and hnsw)'),
  noMetadataIndex: flag('Do not index the metadata'),
  rangeFields: names('The fields of the metadata that get an index for ranges'),
  conflicts: strategy,
  consistency: { ...consistency, about: 'The default level of writes' },
  copies: integer('By default, a write waits for this many replicas', 1),
  zones: integer('By default, a write waits for this many zones', 1),
  writes: choice('leased: one node writes each shard', ['any', 'leased']),
  coordinator: {
    ...choice('nearest or primary: where a gateway with a zone writes and reads', ['nearest', 'primary']),
    value: 'replica',
  },
  definition: json<Partial<CollectionRequest>>('Any other fields of the definition, or @file'),
};

const textFieldsOf = (fields: readonly string[]) =>
  fields.length === 1 ? { field: fields[0]! } : { fields };

/** Merges options such as `--index` into the JSON of `--definition`. If both set a value, the option wins. */
function changeOf(args: Given<typeof changeable>): Partial<CollectionRequest> {
  const { definition, index, textSearch, metadataIndex, rangeFields, conflicts, writes, coordinator } = args;
  return {
    ...definition,
    ...(index && { index: { ...definition?.index, type: index } }),
    ...(args.quantization && { quantization: args.quantization }),
    ...(conflicts && { conflicts: { ...definition?.conflicts, strategy: conflicts } }),
    ...(textSearch && {
      textSearch: { language: definition?.textSearch?.language, ...textFieldsOf(textSearch) },
    }),
    ...(metadataIndex && { metadataIndex }),
    ...(args.noMetadataIndex && { metadataIndex: false }),
    ...(rangeFields && { rangeFields }),
    ...(args.consistency && { consistency: args.consistency }),
    ...(args.copies && { copies: args.copies }),
    ...(args.zones && { zones: args.zones }),
    ...(writes && { writes }),
    ...(coordinator && { coordinator }),
  };
}

const metricOf = ({ definition }: Collection): string | undefined =>
  definition.attached?.embedding === null ? undefined : definition.metric;

function partsText({ type, strategy: kind, ...more }: Readonly<Record<string, unknown>>): string {
  const parts = Object.entries(more).map(([name, value]) => `${name} ${JSON.stringify(value)}`);
  return [type ?? kind ?? [], ...parts].flat().join(', ');
}

const list = command({
  use: 'list',
  about: 'List the collections',
  details: 'The rows of large collections are estimated.',
  examples: ['pgquorum collections'],
  run: async (_, cli) =>
    cli.list(
      { items: await cli.client.collections.sizes() },
      {
        NAME: (collection) => collection.name,
        ROWS: (collection) => collection.size?.rows,
        SIZE: (collection) => collection.size && bytesText(collection.size.bytes),
        VECTORS: ({ definition }) => typeText(definition),
        METRIC: metricOf,
        INDEX: ({ definition }) => [definition.index.type, definition.quantization ?? []].flat().join(', '),
        SHARDS: (collection) => collection.shards,
        REPLICAS: (collection) => String(collection.definition.replicationFactor ?? 'all'),
        CONFLICTS: (collection) => collection.definition.conflicts.strategy,
        WRITES: (collection) =>
          collection.definition.readOnly === true ? 'read-only' : collection.definition.writes,
      },
      'There is no collection yet. To make one: pgquorum collections create docs --dimension 768',
    ),
});

const indexStatesText = (states: readonly VectorIndexState[], cli: Cli): string =>
  cli.table(states, {
    NODE: (state) => state.node,
    QUANTIZATION: (state) => state.quantization ?? 'no codes yet',
    ROWS: (state) => state.rows,
    BUILD: ({ buildProgress }) => (buildProgress === null ? null : `${Math.floor(100 * buildProgress)} %`),
    PROBLEM: (state) => state.problem,
  });

const embeddingStatesText = (states: readonly EmbeddingState[], cli: Cli): string =>
  cli.table(states, {
    NODE: (state) => state.node,
    'WITHOUT EMBEDDING': (state) => state.waiting,
    FAILED: (state) => state.failed,
    PROBLEM: (state) => state.problem ?? (state.error && `row ${state.failedKey}: ${state.error}`),
  });

const show = command({
  use: 'show <collection>',
  about: 'Show the definition, the size and the vector index of a collection',
  examples: ['pgquorum collections show docs'],
  run: async ({ collection }, cli) => {
    const found = await cli.client.collections.get(collection);
    const { definition } = found;
    const fields = fieldsText({
      name: found.name,
      rows: found.rows,
      size: bytesText(found.bytes),
      vectors: [typeText(definition), metricOf(found) ?? []].flat().join(', '),
      index: partsText(definition.index),
      quantization:
        definition.quantization ?? (definition.index.type === 'async' ? 'each node chooses' : undefined),
      'metadata index': definition.metadataIndex,
      'range fields': definition.rangeFields?.join(', '),
      'text search': definition.textSearch && partsText(definition.textSearch),
      embedder: definition.embedder && partsText({ ...definition.embedder }),
      'moving to': definition.nextEmbedder?.model,
      tenant: definition.tenant && partsText(definition.tenant),
      shards: `${found.shards}, each on ${definition.replicationFactor ?? 'all'} nodes`,
      partitioning: definition.partitioning && partsText(definition.partitioning),
      writes: definition.writes,
      'read-only': definition.readOnly,
      coordinator: definition.coordinator,
      consistency: definition.consistency,
      copies: definition.copies,
      zones: definition.zones,
      conflicts: partsText(definition.conflicts),
      attached: definition.attached && partsText(definition.attached),
      created: found.createdAt,
    });
    const { vectorIndex = [], embedding = [] } = found;
    const tables = [
      vectorIndex.length > 0 && indexStatesText(vectorIndex, cli),
      embedding.length > 0 && embeddingStatesText(embedding, cli),
    ];
    cli.print(found, [fields, ...tables.filter(Boolean)].join('\n\n'));
  },
});

const create = command({
  use: 'create <name>',
  about: 'Create a collection on every node',
  options: {
    dimension: integer('The length of the vectors (required without --embed)', 1),
    embed: text('field', 'A model makes the vectors from this field of the metadata'),
    endpoint,
    metric,
    vectorType: choice('The type of the vectors', ['vector', 'halfvec', 'sparsevec', 'bit']),
    shards: integer('The number of shards', 1),
    replicationFactor: integer('How many nodes hold each shard (default: all)', 1),
    tenantField: text('field', 'Each row belongs to the tenant in this field of its metadata'),
    ...changeable,
  },
  examples: ['pgquorum collections create docs --dimension 768 --text-search title'],
  run: async (args, cli) => {
    const rest = changeOf(args);
    const dimension = args.dimension ?? rest.dimension;
    const { embed: field, endpoint: at = rest.embedder?.endpoint } = args;
    const embedder = field === undefined ? rest.embedder : { ...rest.embedder, field, endpoint: at };
    if ((dimension ?? embedder) === undefined)
      throw usageError('--dimension is missing', 'For a collection of texts, give --embed instead.');
    if (field === undefined && args.endpoint !== undefined) throw usageError('--endpoint needs --embed');
    const made = await cli.client.collections.put(args.name, {
      ...rest,
      dimension,
      embedder,
      metric: args.metric ?? rest.metric,
      vectorType: args.vectorType ?? rest.vectorType,
      shards: args.shards ?? rest.shards,
      replicationFactor: args.replicationFactor ?? rest.replicationFactor,
      tenant: args.tenantField === undefined ? rest.tenant : { field: args.tenantField },
    });
    cli.print(
      made,
      `collection ${made.name} is ready: ${typeText(made.definition)}, ${made.definition.metric}`,
    );
  },
});

const change = command({
  use: 'change <collection>',
  about: 'Change the indexes, the rules or the replicas of a collection',
  options: {
    ...changeable,
    replicationFactor: integer('How many nodes hold each shard; there is no way back to all', 1),
    readOnly: choice('Refuse all writes', ['on', 'off']),
    clashes: choice('If two nodes accept one unique value', ['report', 'delete', 'merge']),
    lostWrites: choice('If many writes lose a conflict', ['report', 'accept']),
    ...merging,
  },
  startsJob: true,
  examples: [
    'pgquorum collections change docs --index hnsw --quantization halfvec --range-fields price,year',
    'pgquorum collections change accounts --counters balance --merge-columns on',
  ],
  run: async (args, cli) => {
    const common = changeOf(args);
    const { clashes, lostWrites } = args;
    const rules = { ...(clashes && { clashes }), ...(lostWrites && { lostWrites }), ...mergingOf(args) };
    const request: CollectionChange = {
      ...common,
      ...(Object.keys(rules).length > 0 && { conflicts: { ...common.conflicts, ...rules } }),
      ...(args.replicationFactor !== undefined && { replicationFactor: args.replicationFactor }),
      ...(args.readOnly && { readOnly: args.readOnly === 'on' }),
    };
    if (Object.keys(request).length === 0) throw usageError('name what is to change');
    const { job, ...changed } = await cli.client.collections.change(args.collection, request);
    if (job !== undefined) await cli.follow({ job });
    cli.print(changed, `collection ${changed.name} is changed`);
  },
});

/** Retry options for a table that a backup has locked. A backup may take hours. */
const whileBusy = { retries: Infinity, deadlineMs: 24 * 3_600_000 };

const drop = command({
  use: 'drop <collection>',
  about: 'Drop a collection with its rows',
  destroys: true,
  examples: ['pgquorum collections drop docs'],
  run: async ({ collection }, cli) => {
    if (cli.options.yes !== true) {
      const { name, rows } = await cli.client.collections.get(collection);
      await cli.confirm(
        name === collection
          ? `This drops ${collection} with its ${counted(rows, 'row')}, on all nodes.`
          : `${collection} is an alias of ${name}, and both stay. This drops the collection that the alias hides.`,
      );
    }
    // The drop fails with `table_busy` during a backup, which locks all tables until it ends. In that case, retry.
    // Note that a backup also starts by itself after a restore has created a collection.
    await cli.client.collections.drop(collection, { retries: 0 }).catch((error: PgquorumError) => {
      if (error.code !== 'table_busy') throw error;
      cli.note(`will try again: ${error.detail}`);
      return cli.client.collections.drop(collection, whileBusy);
    });
    cli.print({ dropped: collection }, `collection ${collection} is dropped`);
  },
});

export const collections = group('collections', 'List, create, change and drop collections', [
  list,
  show,
  create,
  change,
  drop,
]);
