/** The problems of the index `async` on the nodes and in this gateway. A build is none. Pure. */
import { indexDimensionMax } from '#core/tables/definition.ts';
import {
  indexStateColumns,
  type CodesInMemory,
  type IndexState,
  type PlainSearches,
  type SearchMemoryState,
} from '#core/tables/index-state.ts';
import { opclassOf } from '#core/tables/indexes.ts';
import { actions, advise, type Advice } from '#core/platform/errors/actions.ts';
import {
  explain,
  isSilent,
  noReplicator,
  otherwise,
  type ExaminedNode,
  type Finding,
  type HealthCheck,
  type HealthLimits,
} from '#core/health/index.ts';
import { rowsSql } from '#core/postgres/expressions.ts';
import { indexedRowsMin } from '#core/tables/vector-index.ts';
import { searchMemoryLimitBytes } from './settings.ts';
import { plainSearchesSql } from './indexer/plain-searches.pg.ts';

type Index = IndexState & { readonly collection: string };

interface Details {
  /** The asynchronous vector indexes that lack their codes, or have a build or a problem. */
  readonly vectorIndexes?: readonly (IndexState & { readonly collection: string })[];
  readonly plainSearches?: readonly PlainSearches[];
  /** The collections that have an edition of the index `async`. */
  readonly withCodes?: readonly string[];
}

/** A small collection needs no codes, so it is not listed for lacking them. */
const vectorIndexesSql = `select i.collection, ${indexStateColumns} from pgquorum.vector_index i
  where i.build_progress is not null or i.problem is not null
    or i.quantization is null and i.rows >= ${indexedRowsMin} order by i.collection`;

export const check: HealthCheck<Details, SearchMemoryState> = {
  detailsSql: `${rowsSql(vectorIndexesSql)} as "vectorIndexes", ${rowsSql(plainSearchesSql)} as "plainSearches",
    array(select g.collection from pgquorum.index_edition g where g.collection is not null) as "withCodes"`,

  findings: ({ nodes, limits }, _ofCore, memory) => [
    ...nodes.flatMap((node) =>
      (node.details?.vectorIndexes ?? []).flatMap((index) => failed(node, index, limits)),
    ),
    ...plainSearchFindings(nodes),
    ...(memory === undefined ? [] : memoryFindings(memory, nodes)),
  ],

  status({ nodes }, searchMemory) {
    const vectorIndexes = nodes.flatMap(({ name, details }) =>
      (details?.vectorIndexes ?? []).map((index) => ({ node: name, ...index })),
    );
    return {
      ...(vectorIndexes.length > 0 && { vectorIndexes }),
      ...(searchMemory !== undefined && searchMemory.collections.length > 0 && { searchMemory }),
    };
  },

  gauges(gauge) {
    const unindexed = gauge(
      'pgquorum_unindexed_rows',
      'The rows of a large collection whose index async has no codes yet. No value otherwise.',
      ['node', 'collection'],
    );
    const build = gauge(
      'pgquorum_index_build_ratio',
      'How far the build of an index async is, from 0 to 1. No value while none is built.',
      ['node', 'collection'],
    );
    return ({ vectorIndexes = [] }) => {
      unindexed.reset();
      build.reset();
      for (const { node, collection, quantization, rows, buildProgress } of vectorIndexes) {
        if (quantization === null) unindexed.set({ node, collection }, rows);
        if (buildProgress !== null) build.set({ node, collection }, buildProgress);
      }
    };
  },
};

function failed(
  { name: node, facts }: ExaminedNode,
  { collection, problem }: Index,
  limits: HealthLimits,
): Finding[] {
  if (problem === null) return [];
  const explanation =
    explain(problem, node) ??
    (facts !== null && isSilent(facts, limits) ? noReplicator(node) : null) ??
    otherwise(
      `a statement of the replicator has failed on node ${node}; searches stay right, but get slower`,
      advise`remove the cause on node ${node}, and its replicator tries again, within half an hour at most;
        ${actions.collection(collection)} shows the state of the index`,
    );
  const what = `node ${node} cannot maintain the vector index of ${collection}: ${problem}`;
  return [{ code: 'index_failed', node, collection, what, ...explanation }];
}

/** One finding for a collection, because one command helps on all nodes. */
function plainSearchFindings(nodes: readonly ExaminedNode<Details>[]): Finding[] {
  const all = nodes.flatMap(({ name, details }) =>
    (details?.plainSearches ?? []).map((searches) => ({ node: name, ...searches })),
  );
  return [...Map.groupBy(all, ({ collection }) => collection)].map(([collection, found]) => ({
    code: 'sql_needs_index',
    collection,
    what:
      `searches in SQL keep reading all ${found[0]!.rows} rows of ${collection} ` +
      `on ${found.map(({ node }) => node).join(', ')}`,
    ...otherwise(
      'a plain "order by" with a distance cannot use the index async',
      plainSearchAdvice(found[0]!),
    ),
  }));
}

function plainSearchAdvice({ collection, definition, table, column, isPartitioned }: PlainSearches): Advice {
  const { attached, dimension, vectorType, replicationFactor } = definition;
  const search =
    replicationFactor === undefined ? 'search with pgquorum.search()' : 'search through a gateway';
  if (dimension > indexDimensionMax[vectorType])
    return advise`${search}, because pgvector cannot index whole vectors with so many dimensions`;
  if (attached === undefined)
    return advise`add pgvector's index with ${actions.useHnsw(collection)}, or ${search}`;
  return advise`${search}, or add pgvector's index on each node: create index${isPartitioned ? '' : ' concurrently'}
    on ${table} using hnsw (${column} ${opclassOf(definition)})`;
}

/** The memory still lists a collection for some minutes after it was dropped, or got another index. */
function memoryFindings(memory: SearchMemoryState, nodes: readonly ExaminedNode<Details>[]): Finding[] {
  const withCodes = new Set(nodes.flatMap(({ details }) => details?.withCodes ?? []));
  const collections = memory.collections.filter(({ collection }) => withCodes.has(collection));
  return collections.flatMap((codes) => [
    ...tooLarge(codes, { ...memory, collections }),
    ...unreadable(codes),
  ]);
}

const mebibyte = 2 ** 20;
const inMebibytes = (bytes: number): number => Math.ceil(bytes / mebibyte);
/** The advice leaves room for outdated entries, and for rearranging the codes. */
const headroom = 1.5;

function tooLarge({ collection, neededBytes }: CodesInMemory, memory: SearchMemoryState): Finding[] {
  if (neededBytes === null) return [];
  const allBytes = memory.collections.reduce((sum, codes) => sum + (codes.neededBytes ?? codes.bytes), 0);
  const wantedBytes = mebibyte * inMebibytes(headroom * Math.max(allBytes, memory.bytesMax));
  const more =
    allBytes > searchMemoryLimitBytes || memory.bytesMax === searchMemoryLimitBytes
      ? 'let each gateway search fewer collections'
      : `restart the gateways with PGQUORUM_SEARCH_MEMORY_BYTES_MAX=${Math.min(wantedBytes, searchMemoryLimitBytes)}`;
  const explanation = otherwise(
    `they need about ${inMebibytes(neededBytes)} MiB, and ${inMebibytes(memory.bytes)} of the gateway's ` +
      `${inMebibytes(memory.bytesMax)} MiB are in use`,
    `${more}, or give ${collection} the index hnsw instead of async`,
  );
  const what = `the codes of ${collection} do not fit into the memory of this gateway, so its searches are slow`;
  return [{ code: 'search_memory_full', collection, what, ...explanation }];
}

function unreadable({ collection, problem }: CodesInMemory): Finding[] {
  if (problem === null) return [];
  const explanation = otherwise(
    problem,
    'remove the cause on that node; while searches go on, the gateway tries again within a minute',
  );
  const what = `this gateway cannot read the codes of ${collection}, so its searches get slower`;
  return [{ code: 'codes_unreadable', collection, what, ...explanation }];
}
