/** Builds the SQL of a search on one node, and the settings for its transaction. Pure. */
import {
  castSql,
  embeddingColumn,
  metadataColumn,
  metricOperators,
  sentAs,
  typeSql,
  type CollectionTable,
  type Quantization,
} from '#core/tables/definition.ts';
import { indexedAs, quantizedSql } from '#core/tables/indexes.ts';
import { inVersions, keyEqualsSql } from '#core/tables/key-sql.ts';
import { hasAnyIdSql, hasIdSql, idSql } from '#core/tables/row-address.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { quoteName } from '#core/postgres/identifier.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import {
  chosenColumnsSql,
  chosenMetadataSql,
  groupsSql,
  passageColumnOf,
  passageSql,
  rowFilterSql,
  splitTenant,
  type Bind,
  type Filtered,
} from '#core/rows/index.ts';
import { effortOf, efSearchMax, type SearchRequest } from './request.ts';
import { listedMax, readsVectorIndex, type SearchPlan } from './plan.ts';
import {
  bestCandidatesSql,
  candidatesOf,
  indexOf,
  indexOfNodeSql,
  indexSetting,
  isIndexOfNodeSql,
} from './quantized.ts';
import { isRow, rankedSql } from './words.ts';
import { smallTenantSettings, smallTenantSql, tenantIndexSql } from './tenant-sql.ts';
import { inShardsSql, tableSql } from '#core/rows/filters/sample.ts';

/**
 * The least `hnsw.ef_search` that is used by default. pgvector's default of 40 misses one in ten of the nearest rows in
 * large tables.
 */
export const efSearchLeast = 128;
const efSearchPerMatch = 1.5;
/**
 * The default `hnsw.ef_search` with a filter. It is higher, because rows that pass a filter are farther away than the
 * nearest rows overall. In 100,000 rows of which a tenth pass, recall was 0.93 to 0.97 with a value of 200, and 0.99
 * with 400.
 */
const efSearchFiltered = 400;
const probesDefault = 10;
/**
 * How many rows an index scan may visit if a filter or a large k needs more. With pgvector's default of 20,000 it gives
 * up too early.
 */
export const scanTuplesMax = 200_000;
/**
 * The memory in which an index scan remembers the visited rows, as a multiple of `work_mem`, which is 4 MB by default.
 * With pgvector's default of 1, a scan ends after a tenth of `scanTuplesMax`.
 */
export const scanMemoryMultiplier = 12;

type Collection = Filtered;

export interface Search {
  readonly request: SearchRequest;
  /** The vector to search near, in pgvector's binary or text format. Null in a search by text alone. */
  readonly near: Buffer | string | null;
}

export type SearchSetting = { readonly name: string } & (
  | { readonly value: string | number }
  /** Computed by the server. The expression is the same for all searches of a collection. */
  | { readonly sql: string }
);

export interface SearchStatement {
  /** The settings are valid only for the transaction of the search. */
  readonly settings: readonly SearchSetting[];
  readonly text: string;
  readonly values: readonly unknown[];
  /**
   * True if the collection has only a few different SQL texts of this kind, so the server may keep the statement
   * prepared.
   */
  readonly isCommon: boolean;
  /** Measure how long the statement takes. */
  readonly isTimed: boolean;
}

export interface Wanted {
  /** Null: all rows of the node are searched. */
  readonly shards: readonly ShardNumber[] | null;
  readonly way: SearchPlan;
  /** The quantization of pgvector's index on the node. Default: that of the definition. */
  readonly index?: Quantization;
}

export function searchStatement(
  collection: Collection,
  search: Search,
  { shards, way, index: ofNode = collection.definition.quantization ?? 'none' }: Wanted,
): SearchStatement {
  const { table, definition } = collection;
  const index = indexOf(way, ofNode);
  const k = candidatesOf(search.request, index);
  return {
    settings: [
      ...indexSettings({ ...withinIndex(search.request, way), k }, shards !== null),
      // Postgres underestimates the cost of computing distances. In a table of some thousand rows it would compute and
      // sort all of them instead of using the index.
      ...(way.kind === 'index' || 'isTenantIndexed' in way || index !== 'none'
        ? [{ name: 'enable_sort', value: 'off' }]
        : []),
      // Postgres also underestimates the cost of a filter on JSON, and can only guess how many rows pass.
      ...(way.kind === 'all' && way.indexes !== undefined ? [{ name: 'enable_seqscan', value: 'off' }] : []),
      ...(way.kind === 'text' ? textSettings : []),
      ...('ifSmallTenant' in way ? smallTenantSettings(search.request.filter) : []),
      ...((readsVectorIndex(way) && !('isTenantIndexed' in way)) || 'checksIndex' in way
        ? [{ name: indexSetting, sql: indexOfNodeSql(table, definition) }]
        : []),
    ],
    ...searchSql(collection, search, { shards, way, index }),
    isCommon: isCommon(search.request),
    isTimed: search.request.explain,
  };
}

const isCommon = ({ filter, groupBy }: SearchRequest): boolean =>
  splitTenant(filter).rest === null && groupBy === null;

const textSettings: readonly SearchSetting[] = [
  // A sequential scan would parse the text of every row, once for each word of the search.
  { name: 'enable_seqscan', value: 'off' },
  // A bitmap scan with too little memory becomes lossy, and parses every text on the pages that have a common word.
  { name: 'work_mem', value: '64MB' },
  // The high estimated cost would trigger JIT, and compiling would take longer than the search.
  { name: 'jit', value: 'off' },
];

/** Removes the tenant from the filter if the search uses the tenant's index, since all rows in that index pass. */
const withinIndex = (request: SearchRequest, way: SearchPlan): SearchRequest =>
  'isTenantIndexed' in way ? { ...request, filter: splitTenant(request.filter).rest } : request;

/** The table may have a user's own index, of either type. So options of both types are set. */
function indexSettings(
  { efSearch: asked, probes, k, filter, recall }: SearchRequest,
  skipsRows: boolean,
): SearchSetting[] {
  const effort = effortOf({ recall });
  const usual = filter === null ? Math.max(efSearchLeast, Math.ceil(k * efSearchPerMatch)) : efSearchFiltered;
  const efSearch = Math.min(efSearchMax, Math.max(asked ?? Math.round(usual * effort), k));
  const settings: SearchSetting[] = [
    // Plan each search anew. A plan that was cached for a small table would still scan the whole table after it has
    // grown.
    { name: 'plan_cache_mode', value: 'force_custom_plan' },
    { name: 'enable_seqscan', value: 'on' },
    { name: 'hnsw.ef_search', value: efSearch },
    // Without an iterative scan, the index scan ends after ef_search rows, even if many of them are deleted or do not
    // pass the filter. The outer query sorts the rows. `strict_order` would drop rows that are found out of order.
    { name: 'hnsw.iterative_scan', value: 'relaxed_order' },
    { name: 'ivfflat.iterative_scan', value: 'relaxed_order' },
    { name: 'ivfflat.probes', value: probes ?? Math.ceil(probesDefault * effort) },
  ];
  if (filter !== null || skipsRows || k > efSearch)
    settings.push(
      { name: 'hnsw.max_scan_tuples', value: scanTuplesMax },
      { name: 'hnsw.scan_mem_multiplier', value: scanMemoryMultiplier },
    );
  return settings;
}

/** The conditions that rows must meet, on the table's alias `t`. */
function conditionsOf(
  collection: Collection,
  { filter }: Pick<SearchRequest, 'filter'>,
  { shards, way, bind }: Pick<Wanted, 'shards'> & Partial<Wanted> & { readonly bind: Bind },
): string[] {
  const { table } = collection;
  const conditions: string[] = [];
  if (way !== undefined && 'ifSmallTenant' in way) conditions.push(smallTenantSql(collection, filter, bind));
  else if (filter !== null)
    conditions.push(rowFilterSql(collection, filter, { bind, ...(way?.kind === 'all' ? way : {}) }));
  if (shards !== null) conditions.push(inShardsSql(table, shards, bind));
  return conditions;
}

/** A name that no column of a user has. */
const distanceColumn = quoteName('distance of pgquorum');

/**
 * The inner query finds the nearest rows, in a form that can use the index. The outer query adds versions and converts
 * values to text, for these few rows only.
 */
function searchSql(
  collection: Collection,
  { request, near }: Search,
  { shards, way, index: quantization = 'none' }: Wanted,
): Pick<SearchStatement, 'text' | 'values'> {
  const { table, definition } = collection;
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const embedding = embeddingColumn(table);
  const column = embedding === null ? 'null::text' : `t.${quoteName(embedding)}`;
  const target = targetSql(definition, near, bind);
  const { distance, indexed } = distancesSql(definition, quantization, column, target);
  const candidates = candidatesOf(request, quantization);
  const hasEmbedding = `${column} is not null`;
  const conditions = conditionsOf(collection, request, { shards, way, bind });
  const keyNames = table.key.map(({ name }) => `t.${quoteName(name)}`);
  const taken = takenSql(table, column);
  const limit = (rows: number): string => `limit ${bind(rows)}::int`;
  let nearest: string;
  if (way.kind === 'text') {
    // Rows with the same text have the same relevance. The nearer one comes first.
    nearest = `select ${taken}, nullif(${distance}, 'NaN') as distance, r.relevance
      from (${rankedSql(collection, { request, conditions, bind })}) r join ${tableSql(table)} t on ${isRow(table, 'r')}
      order by relevance desc, distance, ${keyNames.join(', ')} ${limit(request.k)}`;
  } else if (way.kind === 'index') {
    // The inner query reads the index in order. The outer one stops it as soon as enough rows pass.
    const ofIndex = way.isTenantIndexed ? tenantIndexSql(collection, request.filter, bind) : 'true';
    const read = `select t.*, ${indexed} as ${distanceColumn}
      from ${tableSql(table)} t where ${hasEmbedding} and ${ofIndex} order by ${indexed} ${limit(way.read)}`;
    nearest = `select ${taken}, ${indexed === distance ? `t.${distanceColumn}` : distance} as distance
      from (${read}) t where ${conditions.join(' and ')} ${limit(way.wanted)}`;
  } else {
    // `+ 0` keeps the server from using an index for this order. The result column is the same expression, so the
    // distance is computed only once.
    const shown = way.kind === 'all' ? `(${distance}) + 0` : distance;
    const order = way.kind === 'all' ? `${shown}, ${keyNames.join(', ')}` : indexed;
    nearest = `select ${taken}, ${shown} as distance from ${tableSql(table)} t
      where ${[hasEmbedding, ...conditions].join(' and ')} order by ${order} ${limit(candidates)}`;
  }
  if (quantization !== 'none') nearest = bestCandidatesSql(nearest, { k: request.k, candidates, way, bind });
  const isForNode = readsVectorIndex(way) ? isIndexOfNodeSql(quantization) : 'true';
  const first = way.kind === 'text' ? 'n.relevance desc, n.distance' : 'n.distance';
  const order = [first, ...table.key.map((_, at) => `n.key${at}`)].join(', ');
  return {
    text: `select ${shownColumns(collection, request, { way, bind }).join(', ')}
      from (${nearest}) n${versionsSql(table, request)} where ${isForNode} order by ${order} ${limit(request.k)}`,
    values,
  };
}

const targetSql = (
  { vectorType }: Collection['definition'],
  near: Search['near'],
  bind: Bind,
): string | null =>
  near === null ? null : castSql(`${bind(near)}::${typeSql[sentAs[vectorType]]}`, vectorType);

/** The parts of `rankStatement` that know the index. The last two may use `v.verdict`. */
interface RankSql {
  readonly verdict: string;
  readonly ranksIf: string;
  /** An array of the texts of keys. */
  readonly keys: string;
}

/** A generic plan would not hash a long list of values. */
const isShort = (filter: unknown): boolean => JSON.stringify(filter).length <= 300;

/**
 * Ranks the rows with the given keys. It returns at least one row, with the verdict, and with nulls if there is no
 * match. The statement allows only one plan, for all values and sizes. Planning is slow, so the plan is reused.
 */
export function rankStatement(
  collection: Collection,
  { request, near }: Search,
  { shards, sql }: Pick<Wanted, 'shards'> & { readonly sql: (bind: Bind) => RankSql },
): SearchStatement {
  const { table, definition } = collection;
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const { verdict, ranksIf, keys } = sql(bind);
  const column = `t.${quoteName(embeddingColumn(table)!)}`;
  const { distance } = distancesSql(
    definition,
    'none',
    column,
    `(select ${targetSql(definition, near, bind)})`,
  );
  // `offset 0` makes Postgres find the rows by their keys, and not by an index for the filter or for the vectors.
  const rows =
    table.key.length === 1
      ? `(select * from ${tableSql(table)} t where ${hasAnyIdSql(table, 't', `(select ${keys})`)} offset 0) t`
      : `(select distinct unnest(${keys}) as key) e,
        lateral (select * from ${tableSql(table)} t where ${hasIdSql(table, 't', 'e.key')} offset 0) t`;
  const order = ['distance', ...table.key.map((_, at) => `key${at}`)];
  const nearest = `select ${takenSql(table, column)}, ${distance} as distance from ${rows}
    where ${[ranksIf, ...conditionsOf(collection, request, { shards, bind })].join(' and ')}
    order by ${order.join(', ')} limit ${bind(request.k)}::int`;
  return {
    settings: [
      {
        name: 'plan_cache_mode',
        value: isShort(request.filter) ? 'force_generic_plan' : 'force_custom_plan',
      },
      { name: 'enable_bitmapscan', value: 'off' },
      { name: 'max_parallel_workers_per_gather', value: 0 },
    ],
    text: `select v.verdict, r.* from (select ${verdict} as verdict offset 0) v left join lateral (
      select ${shownColumns(collection, request, { way: { kind: 'codes' }, bind }).join(', ')}
      from (${nearest}) n${versionsSql(table, request)}
      order by ${order.map((name) => `n.${name}`).join(', ')}) r on true`,
    values,
    isCommon: isCommon(request),
    isTimed: request.explain,
  };
}

/** Returns the keys of the rows that pass, each followed by a zero byte. Null if there are none, or too many. */
export function listStatement(
  collection: Collection,
  { request }: Search,
  { shards, way, stampSql }: Wanted & { readonly stampSql: string },
): SearchStatement {
  const { table } = collection;
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const most = 2 * listedMax;
  return {
    settings: [
      { name: 'plan_cache_mode', value: 'force_custom_plan' },
      { name: 'enable_seqscan', value: 'indexes' in way ? 'off' : 'on' },
    ],
    text: `select ${stampSql} as stamp, case when count(*) < ${most} and sum(octet_length(key)) < ${2 ** 24}
        then string_agg(textsend(key), '\\x00'::bytea) || '\\x00'::bytea end as keys
      from (select ${idSql(table, 't')} as key from ${tableSql(table)} t
        where ${conditionsOf(collection, request, { shards, way, bind }).join(' and ')} limit ${most}) t`,
    values,
    isCommon: false,
    isTimed: request.explain,
  };
}

/** The select list of the inner query `n`, which finds the nearest rows. */
function takenSql(table: CollectionTable, embedding: string): string {
  const metadata = metadataColumn(table);
  return [
    ...table.key.map(({ name }, at) => `t.${quoteName(name)} as key${at}`),
    `${embedding} as embedding`,
    ...(metadata === null ? [] : [`t.${quoteName(metadata)} as metadata`]),
  ].join(', ');
}

/** Joins the versions `v` to the nearest rows `n`, if the answer needs them. */
function versionsSql(table: CollectionTable, { include }: SearchRequest): string {
  if (!include.some((part) => part === 'version' || part === 'crdt')) return '';
  const isVersion = keyEqualsSql(inVersions(table), 'v', (at) => `n.key${at}`);
  return ` left join ${versionTable(table)} v on ${isVersion}`;
}

/** SQL: the exact distance, and the possibly quantized distance by which the index sorts. */
function distancesSql(
  definition: Collection['definition'],
  quantization: Quantization,
  column: string,
  target: string | null,
): { readonly distance: string; readonly indexed: string } {
  const { dimension } = definition;
  const by = (kind: Quantization): string => {
    if (target === null) return 'null::float8';
    const [stored, near] = [column, target].map((vector) => quantizedSql(vector, dimension, kind));
    return `${stored} operator(public.${metricOperators[indexedAs(definition, kind).metric].operator}) ${near}`;
  };
  return { distance: by('none'), indexed: by(quantization) };
}

/** The columns of the answer. `n` is the alias of the nearest rows, `v` that of their versions. */
function shownColumns(
  collection: Collection,
  { include, groupBy, fields, rerank }: SearchRequest,
  { way, bind }: { readonly way: Pick<SearchPlan, 'kind'>; readonly bind: Bind },
): string[] {
  const { table, definition } = collection;
  // Key columns have new names, because a user's column may have the same name as one of ours.
  const key = table.key.map((part, at) => ({ ...part, name: `key${at}` }));
  const columns = [`${idSql({ ...table, key }, 'n')} as id`, 'n.distance'];
  if (groupBy !== null)
    columns.push(`(select (${groupsSql(collection, groupBy.field, bind)})::text from ${tableSql(table)} t
      where ${isRow(table, 'n')}) as "group"`);
  if (rerank !== null)
    columns.push(`(select ${passageSql(collection, rerank.fields, bind)} from ${tableSql(table)} t
      where ${isRow(table, 'n')}) as passage`);
  if (way.kind === 'text') columns.push('n.relevance');
  if (include.includes('embedding')) columns.push('n.embedding::text as embedding');
  if (include.includes('metadata')) {
    const metadata = metadataColumn(table) === null ? 'null' : chosenMetadataSql('n.metadata', fields, bind);
    columns.push(`${metadata}::text as metadata`);
  }
  const chosen = chosenColumnsSql(
    collection,
    fields ?? (include.includes('metadata') ? passageColumnOf(collection) : null),
    bind,
  );
  if (chosen !== null)
    columns.push(`(select ${chosen}::text from ${tableSql(table)} t where ${isRow(table, 'n')}) as columns`);
  if (include.includes('version'))
    columns.push('v.hlc::text as hlc', 'v.origin', 'v.counter::text as counter', 'v.clock');
  if (include.includes('crdt'))
    columns.push(
      `pgquorum.crdt_values(v.crdt, ${bind(JSON.stringify(definition.conflicts.crdt))}::jsonb) as crdt`,
    );
  return columns;
}

/**
 * A text that identifies the filter. Null if its result can change without an update of the row: CRDT fields are in
 * another table, and a column that is read as JSON depends on the names in its type.
 */
export function filterIdentity(collection: Collection, { filter }: SearchRequest): string | null {
  const values: unknown[] = [];
  const text = rowFilterSql(collection, filter, { bind: (value) => `$${values.push(value)}` });
  return text.includes(versionTable(collection.table)) || text.includes('to_jsonb(')
    ? null
    : JSON.stringify([text, values]);
}

/** Throws if the filter is invalid. */
export function checkFilter(collection: Collection, request: SearchRequest): void {
  conditionsOf(collection, request, { shards: null, bind: () => '$1' });
}
