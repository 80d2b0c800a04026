/** Invalid indexes, and the problems of the index `async` on the nodes and in this gateway. A build is none. Pure. */
import { indexDimensionMax } from '#core/tables/definition.ts';
import type {
  CodesInMemory,
  IndexState,
  PlainSearches,
  SearchMemoryState,
} from '#core/tables/index-state.ts';
import { opclassOf } from '#core/tables/indexes.ts';
import { searchMemoryLimitBytes } from '#core/platform/config/settings.ts';
import { actions, advise, type Advice } from '#core/platform/errors/actions.ts';
import { isSilent } from '#core/health/status/status.ts';
import { explain, noReplicator, otherwise } from '#core/health/problems/causes.ts';
import type { Evidence, ExaminedNode, HealthLimits } from '#core/health/problems/evidence.ts';
import type { Finding, Health } from '#core/health/problems/problem.ts';

type Index = IndexState & { readonly collection: string };

export const vectorIndexesOf = ({ nodes }: Evidence): NonNullable<Health['vectorIndexes']> =>
  nodes.flatMap(({ name, details }) =>
    (details?.vectorIndexes ?? []).map((index) => ({ node: name, ...index })),
  );

export const indexFindings = ({ nodes, limits, searchMemory }: Evidence): Finding[] => [
  ...nodes.flatMap((node) =>
    (node.details?.vectorIndexes ?? []).flatMap((index) => failed(node, index, limits)),
  ),
  ...nodes.flatMap(invalid),
  ...plainSearchFindings(nodes),
  ...(searchMemory === undefined ? [] : memoryFindings(searchMemory, nodes)),
];

const invalid = ({ name: node, details }: ExaminedNode): Finding[] =>
  (details?.schemas?.invalidIndexes ?? []).map(({ name, problem }) => ({
    code: 'index_invalid',
    node,
    what: `index ${name} is invalid on node ${node}, so queries do not use it, and it may admit duplicates`,
    ...(problem === null
      ? otherwise(
          `a statement with "concurrently" has failed on node ${node}`,
          `as the migration role, run "drop index concurrently ${name}" there, and create it again if you need it`,
        )
      : otherwise(
          `node ${node} cannot build the index: ${problem}`,
          `remove the cause on node ${node}, such as a duplicate row; its replicator tries again within ten minutes`,
        )),
  }));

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
function plainSearchFindings(nodes: readonly ExaminedNode[]): Finding[] {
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
function memoryFindings(memory: SearchMemoryState, nodes: readonly ExaminedNode[]): Finding[] {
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
