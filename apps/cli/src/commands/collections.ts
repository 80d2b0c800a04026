/** The commands that create, change and remove collections. */
import type { AttachJob } from '#features/attach/table/attach-progress.ts';
import type { Refusal } from '#core/ddl/index.ts';
import type {
  AttachPreview,
  AttachRequest,
  Collection,
  CollectionChange,
  CollectionRequest,
  ConflictRules,
  PgquorumError,
  VectorIndexState,
} from '../../../../libs/client/index.ts';
import { typeText } from '../../../../libs/files/type-text.ts';
import { attachSchemas, attachWithFixes, qualified } from '#features/attach/cli/schemas.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import {
  choice,
  consistency,
  duration,
  flag,
  integer,
  json,
  names,
  repeated,
  text,
  type Given,
} from '#host/cli/options.ts';
import { bytesText, counted, countText, fieldsText } from '#host/cli/text.ts';
import {
  embed,
  embedders,
  embeddingStatesText,
  endpoint,
  reembed,
  rerankers,
} from '#features/embedding/cli/embedders.ts';

const metric = choice('The distance (default: cosine)', [
  'cosine',
  'l2',
  'inner-product',
  'l1',
  'hamming',
  'jaccard',
]);
const strategy = choice('How concurrent writes are decided', ['lww', 'vector-clock', 'crdt', 'custom']);

const merging = {
  counters: names(`The columns whose concurrent changes add up; '' for none`),
  mergeColumns: choice('Concurrent updates of different columns both stay', ['on', 'off']),
  together: repeated(names(`Merged columns that change as one; '' for none`)),
};

const mergingOf = ({ counters, mergeColumns, together }: Given<typeof merging>): ConflictRules => ({
  ...(counters && { counters }),
  ...(mergeColumns && { merge: mergeColumns === 'on' ? 'columns' : 'rows' }),
  ...(together && { together: together.filter(({ length }) => length > 0) }),
});

const changeable = {
  index: choice('Default: async, or hnsw for sparse vectors. Plain SQL uses only hnsw', [
    'async',
    'hnsw',
    'none',
  ]),
  quantization: choice('Makes the vector index smaller. halfvec needs hnsw', ['none', 'halfvec', 'binary']),
  textSearch: names('The fields of the metadata that search --text uses'),
  metadataIndex: flag('Index the metadata, for filters (default with async and hnsw)'),
  noMetadataIndex: flag('Do not index the metadata'),
  rangeFields: names('The fields of the metadata that get an index for ranges'),
  conflicts: strategy,
  consistency: { ...consistency, about: 'The default level of writes' },
  writes: choice('leased: one node writes each shard', ['any', 'leased']),
  coordinator: choice('Where a gateway with a zone writes and reads', ['nearest', 'primary']),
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
  embed,
  reembed,
  embedders,
  rerankers,
  drop,
]);

function rowsText(rows: NonNullable<AttachPreview['rows']>, cli: Cli): string {
  const nodes = cli.table(rows.nodes, {
    NODE: (node) => node.node,
    ROWS: (node) => node.rows,
    'ONLY HERE': (node) => node.onlyHere,
    'WOULD WIN': (node) => node.wins,
  });
  const sum = `Keys on several nodes: ${countText(rows.shared)}, of which ${countText(rows.differing)} differ.`;
  const samples = cli.table(rows.samples, {
    KEY: (sample) => sample.key,
    NODES: (sample) => sample.nodes,
    WINNER: (sample) => sample.winner,
  });
  return [nodes, sum, ...(rows.samples.length === 0 ? [] : [samples])].join('\n');
}

/**
 * The gateway's advice names fields of the request. This function replaces the field names with the command's options.
 */
const withOptions = (advice: string): string =>
  advice
    .replace('send allow.uniqueConstraints: true', 'add --allow-unique-constraints')
    .replace('send allow.sequences: true', 'add --allow-sequences')
    .replace(/allow\.triggers: \[(".*")\]/, '--allow-trigger $1')
    .replace(/send merge: "(.*?)"(.*?)"all"/, 'add --merge $1$2--merge all')
    .replace('send fix: true', 'add --fix')
    .replace('send {"force": true}', 'add --force');

/** Formats the refusals of an attach: each reason once, and below it each remedy with the nodes that need it. */
export function refusalsText(refusals: readonly Refusal[]): string {
  const lines = [...Map.groupBy(refusals, ({ reason }) => reason)].flatMap(([reason, alike]) => [
    reason,
    ...[...Map.groupBy(alike, ({ wayOut }) => wayOut)].map(([wayOut, same]) => {
      const nodes = same.flatMap(({ node }) => node ?? []).join(', ');
      return `  ${nodes === '' ? '' : `on ${nodes}: `}${withOptions(wayOut)}`;
    }),
  ]);
  return lines.join('\n');
}

/** Prints the details of a failed attach, and throws. The advice names command options instead of request fields. */
function explainAttach(cause: PgquorumError, cli: Cli): never {
  const refusals = cause.code === 'attach_refused' ? cause.body['refusals'] : undefined;
  if (Array.isArray(refusals) && !cli.options.json) {
    cli.note(refusalsText(refusals as Refusal[]));
    throw new CommandError(cause.code, 'the table cannot be attached as it is, and nothing was changed', {
      hint: 'Follow the advice for each reason above, and repeat the command.',
    });
  }
  if (cause.code !== 'rows_differ') throw cause;
  const rows = cause.body['rows'] as NonNullable<AttachPreview['rows']>;
  if (!cli.options.json) cli.note(rowsText(rows, cli));
  throw new CommandError(cause.code, 'several nodes have rows, and nothing was changed', {
    hint: '--merge all keeps all rows, and losers as conflicts. --merge only:<node> keeps the rows of one node.',
    more: { rows },
  });
}

/** A long deadline, because the gateway compares all rows before it answers. */
const slowly = { deadlineMs: 3_600_000 };

async function previewAttach(name: string, request: AttachRequest, cli: Cli): Promise<void> {
  const preview = await cli.client.collections
    .previewAttach(name, request, slowly)
    .catch((cause: PgquorumError) => explainAttach(cause, cli));
  for (const warning of preview.warnings) cli.warn(warning);
  const lines = [
    `${request.table} would become the collection ${name}`,
    ...(preview.created.length === 0 ? [] : [`The table would be created on ${preview.created.join(', ')}.`]),
    ...(preview.rows === null ? [] : [rowsText(preview.rows, cli)]),
  ];
  cli.print(preview, lines.join('\n'));
}

export const attach = command({
  use: 'attach [table]',
  about: 'Make an existing table a collection, or all tables of a schema',
  options: {
    schema: repeated(text('name', 'All tables of this schema; other nodes get what they lack')),
    exclude: repeated(text('table', 'With --schema: this table is declared local')),
    from: text('node', 'With --schema: the node whose objects the others get'),
    fix: flag('Prepare sequences and keys as the plan says'),
    as: text('name', 'The name of the collection (default: that of the table)'),
    dryRun: flag('Show what would happen, and change nothing'),
    merge: text('all|only:node', 'Which rows stay if several nodes have some'),
    updatedAt: text('column', 'The column whose time decides between such rows'),
    embedding: text('column', 'The column with the vectors, if there are several'),
    metadata: text('column', 'The jsonb column that filters use'),
    tenantColumn: text('column', 'Each row belongs to the tenant in this first column of the key'),
    metric,
    shards: integer('The number of shards', 1),
    conflicts: strategy,
    ...merging,
    allowUniqueConstraints: flag('Accept unique constraints beside the primary key'),
    allowSequences: flag('Accept sequences that give the same numbers on several nodes'),
    allowTrigger: repeated(text('name', 'Accept this trigger')),
  },
  destroys: true,
  startsJob: true,
  examples: [
    'pgquorum attach --schema public --fix',
    'pgquorum attach public.papers --merge all --updated-at updated_at --dry-run',
  ],
  run: async (args, cli) => {
    if ((args.schema !== undefined || args.fix) && Object.keys(mergingOf(args)).length > 0)
      throw usageError(
        '--counters, --merge-columns and --together do not go with --schema or --fix',
        'Attach the schema first. Then use pgquorum collections change for each such table.',
      );
    if (args.schema !== undefined) return attachSchemas({ ...args, schema: args.schema }, cli, refusalsText);
    if (args.table === undefined || args.exclude !== undefined || args.from !== undefined)
      throw usageError('name a table, or a schema with --schema', '--exclude and --from need --schema.');
    if (args.fix) return attachWithFixes({ ...args, table: args.table }, cli, refusalsText);
    const { merge, embedding, metadata, shards } = args;
    const table = args.table.includes('.') ? args.table : `public.${args.table}`;
    const name = args.as ?? table.slice(table.indexOf('.') + 1);
    const conflicts = { strategy: args.conflicts, ...mergingOf(args) };
    const allow = {
      uniqueConstraints: args.allowUniqueConstraints,
      sequences: args.allowSequences,
      triggers: args.allowTrigger,
    };
    const request = {
      table,
      merge,
      embedding,
      metadata,
      shards,
      conflicts,
      allow,
      metric: args.metric,
      updatedAtColumn: args.updatedAt,
      tenant: args.tenantColumn === undefined ? undefined : { column: args.tenantColumn },
    };
    const { client } = cli;
    if (args.dryRun) return previewAttach(name, request, cli);
    if (merge?.startsWith('only:') === true)
      await cli.confirm(
        `This deletes the rows of ${table} on all nodes except ${merge.slice('only:'.length)}.`,
      );
    const started = await client.collections
      .attach(name, request, slowly)
      .catch((cause: PgquorumError) => explainAttach(cause, cli));
    for (const warning of started.warnings) cli.warn(warning);
    const done = await cli.follow<AttachJob['result']>(started);
    const lost = done.conflicts
      ? `\n${counted(done.conflicts, 'conflict')}: pgquorum conflicts list --collection ${name}`
      : '';
    cli.print(done, `${table} is the collection ${name} now${lost}`);
  },
});

/**
 * Asks for confirmation if the collection has an index of type `async`. That index is stored in pgquorum's schema, so
 * the plain table is left without a vector index.
 */
async function confirmLossOfIndex(name: string, cli: Cli): Promise<void> {
  const found = (await cli.client.collections.list()).find((collection) => collection.name === name);
  if (found?.definition.index.type !== 'async') return;
  const remedy =
    found.definition.attached === undefined
      ? `pgquorum collections change ${name} --index hnsw`
      : 'create index … using hnsw (…), as a migration or on each node';
  await cli.confirm(
    `This removes the vector index async of ${name}. To have the index of pgvector, first run: ${remedy}`,
  );
}

export const keepLocal = command({
  use: 'keep-local <tables...>',
  about: 'Declare that each node may have its own rows in these tables',
  options: { undo: flag('Take the declaration back') },
  examples: ['pgquorum keep-local public.cache', 'pgquorum keep-local public.cache --undo'],
  run: async ({ undo, ...args }, cli) => {
    const tables = qualified(args.tables, ['public'])!;
    await cli.client.collections.declareLocal({ tables, undo });
    cli.print(
      { tables, isDeclared: !undo },
      `${undo ? 'Not declared local now' : 'Declared local'}: ${args.tables.join(', ')}`,
    );
  },
});

export const detach = command({
  use: 'detach <collection>',
  about: 'End the replication of a collection, and leave a plain table on each node',
  options: {
    losers: text('schema.table', 'Keep the losing rows of open conflicts in this new table'),
    wait: duration('How long to wait for changes that are on their way (default: 20s)'),
    force: flag('Detach even if the nodes differ; each keeps the rows that it has'),
  },
  destroys: true,
  examples: ['pgquorum detach papers --losers public.papers_losers'],
  run: async ({ collection, losers, wait, force }, cli) => {
    if (cli.options.yes !== true) await confirmLossOfIndex(collection, cli);
    if (force) await cli.confirm(`Changes of ${collection} that are on their way will never arrive.`);
    await cli.client.collections
      .detach(collection, { losers, waitMs: wait, force, deadlineMs: 3_600_000 })
      .catch((cause: PgquorumError) => {
        if (cause.code !== 'detach_refused') throw cause;
        throw new CommandError(cause.code, withOptions(cause.detail), {
          hint: 'Nothing was changed.',
          more: cause.body,
        });
      });
    cli.print({ detached: collection }, `${collection} is a plain table now: each write stays on its node`);
  },
});
