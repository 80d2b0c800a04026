/**
 * Finds the nearest rows of a collection. Turns requests into plain searches, has shard-searcher.pg.ts run them on the
 * nodes, and merges the rows of the nodes into results.
 *
 * Searches of one request are grouped where possible: a node answers a group on one connection, without a round trip
 * between the searches.
 */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { inLanes } from '#core/postgres/await-all.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import {
  checkTokenOf,
  jsonOfEmbedding,
  textOfEmbedding,
  type Reader,
  type ReadResult,
} from '#core/quorum/index.ts';
import type { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { JsonText } from '#core/platform/requests/json-text.ts';
import { staleField, type OnSecondRead } from '#core/nodes/index.ts';
import type { Nodes } from '#core/nodes/index.pg.ts';
import { versionView } from '#core/model/versioning/version-view.ts';
import { attempt, connectionsMax, partsOf } from './batch.ts';
import type { SearchMemory } from '../codes/memory.pg.ts';
import type { FoundRows } from './node-searcher.pg.ts';
import { checkDirection, scoreOf, type SearchRequest } from './request.ts';
import { chosenColumnsSql, groupsSql, passageSql } from '#core/rows/index.ts';
import { fuse, sidesOf } from './fusion.ts';
import { pageOf } from './page.ts';
import { byDistance, type Candidate, type Row, type SearchOutcome, type SearchResult } from './result.ts';
import { ShardSearcher, type SearchedShards } from './shard-searcher.pg.ts';
import { checkFilter, type Search } from './statement.ts';

export class Searcher {
  readonly #nodes: Nodes;
  readonly #reader: Reader;
  readonly #shardSearcher: ShardSearcher;

  constructor(options: {
    readonly router: ReplicaRouter;
    readonly reader: Reader;
    readonly memory: SearchMemory;
    readonly onSecondRead?: OnSecondRead;
  }) {
    this.#nodes = options.router.nodes;
    this.#reader = options.reader;
    this.#shardSearcher = new ShardSearcher(options.router, options.memory, options.onSecondRead);
  }

  /**
   * Returns an outcome for each request, in the same order. Requests that are errors already are returned as they are.
   * A search near a stored vector may have to wait until that vector has the writes of the token. Other searches do not
   * wait for it.
   */
  async searchAll(
    collection: CollectionRow,
    requests: readonly (SearchRequest | PgquorumError)[],
    deadline: Deadline,
  ): Promise<SearchOutcome[]> {
    const outcomes = requests.map((request): SearchOutcome | undefined =>
      isPgquorumError(request) ? request : undefined,
    );
    let open = requests.flatMap((request, at) => {
      if (isPgquorumError(request)) return [];
      const page = pageOf(request);
      return [{ at, page, search: page.next().value as SearchRequest }];
    });
    // A request with `groupBy` may need further searches (page.ts). In each round, the next searches of all requests
    // run together.
    while (open.length > 0) {
      const sides = open.map(({ search }) => sidesOf(search));
      const found = await this.#searchRound(collection, sides.flat(), deadline);
      open = open.flatMap(({ at, page, search }, place) => {
        const outcome = fuse(search, found.splice(0, sides[place]!.length));
        const next = isPgquorumError(outcome) ? outcome : attempt(() => page.next(outcome));
        if (isPgquorumError(next)) outcomes[at] = next;
        else if (next.done === true) outcomes[at] = next.value;
        else return [{ at, page, search: next.value }];
        return [];
      });
    }
    return outcomes as SearchOutcome[];
  }

  /** Runs plain searches. Returns an outcome for each, in the same order. */
  async #searchRound(
    collection: CollectionRow,
    requests: readonly SearchRequest[],
    deadline: Deadline,
  ): Promise<SearchOutcome[]> {
    const outcomes = new Map<SearchRequest, SearchOutcome>();
    const groups = [...Map.groupBy(requests, awaitedOf).values()];
    await Promise.all(
      groups.map(async (group) => {
        const { searches, refusals } = await this.#prepareSearches(collection, group, deadline);
        for (const [request, error] of refusals) outcomes.set(request, error);
        const parts = partsOf(searches);
        await inLanes(parts, Math.min(parts.length, connectionsMax), async (part) => {
          const results = await this.#searchPart(collection, part, deadline);
          part.forEach(({ request }, at) => outcomes.set(request, results[at]!));
        });
      }),
    );
    return requests.map((request) => outcomes.get(request)!);
  }

  /**
   * Checks what depends on the collection, and reads the stored vectors to search near. All searches near a stored
   * vector must have the same token.
   */
  async #prepareSearches(
    collection: CollectionRow,
    requests: readonly SearchRequest[],
    deadline: Deadline,
  ): Promise<{ searches: Search[]; refusals: Map<SearchRequest, PgquorumError> }> {
    const refusals = new Map<SearchRequest, PgquorumError>();
    for (const request of requests) {
      const error = attempt(() => checkRequest(collection, request));
      if (isPgquorumError(error)) refusals.set(request, error);
    }
    const valid = requests.filter((request) => !refusals.has(request));
    const stored = await this.#readStoredVectors(collection, valid, deadline);
    const searches: Search[] = [];
    for (const request of valid) {
      const near = attempt(() => nearOf(collection, request, stored));
      if (isPgquorumError(near)) refusals.set(request, near);
      else searches.push({ request, near });
    }
    return { searches, refusals };
  }

  async #readStoredVectors(
    collection: CollectionRow,
    requests: readonly SearchRequest[],
    deadline: Deadline,
  ): Promise<Map<string | null, ReadResult>> {
    const wanted = requests.flatMap(({ near, token }) =>
      near.kind === 'id' ? [{ id: near.id, token }] : [],
    );
    if (wanted.length === 0) return new Map();
    const ids = [...new Set(wanted.map(({ id }) => id))];
    const results = await this.#reader.getAll(
      collection,
      ids.map((id) => ({ ok: true, item: { id, shard: shardOf(id, collection.table) } })),
      { deadline, siblings: false, token: wanted[0]!.token, level: 'one' },
    );
    return new Map(results.map((result) => [result.id, result]));
  }

  async #searchPart(
    collection: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchOutcome[]> {
    try {
      const searched =
        collection.map === undefined
          ? await this.#shardSearcher.searchWhole(collection, part, deadline)
          : await this.#shardSearcher.searchSharded(collection, part, deadline);
      return this.#mergeAnswers(collection, part, searched);
    } catch (cause) {
      // Errors of single searches were found earlier. This error concerns the nodes or the deadline, so it applies to
      // all searches of the group.
      if (!isPgquorumError(cause)) throw cause;
      return part.map(() => cause);
    }
  }

  #mergeAnswers(
    collection: CollectionRow,
    part: readonly Search[],
    { answers, shardsSearched }: SearchedShards,
  ): SearchResult[] {
    const shardsTotal = collection.table.shards;
    const nodes = [...new Set(answers.flatMap((answer) => answer.nodes))];
    const stale = staleField(...answers.map(({ staleMs }) => staleMs));
    return part.map((search, at) => {
      const rows = answers.flatMap((answer) => answer.rows[at]!).filter(isMatch(search));
      // Without a shard map, the rows come from one statement, which has sorted and limited them.
      const best = collection.map === undefined ? rows : nearest(rows, search.request.k);
      return {
        matches: best.map((row) => this.#match(collection, search, row)),
        shardsSearched,
        shardsTotal,
        partial: shardsSearched < shardsTotal,
        nodes,
        ...stale,
        ...explained(search, answers),
      };
    });
  }

  #match(collection: CollectionRow, { request }: Search, row: Row): Candidate {
    const { hlc, origin, counter, clock } = row;
    const vectorScore = row.distance === null ? null : scoreOf(collection.definition.metric, row.distance);
    return {
      id: row.id,
      distance: row.distance,
      score: request.by === 'text' ? row.relevance! : vectorScore!,
      ...((request.text ?? request.rerank) === null || vectorScore === null ? {} : { vectorScore }),
      ...(row.group == null ? {} : { group: new JsonText(row.group) }),
      ...(row.passage == null ? {} : { passage: row.passage }),
      ...(row.embedding == null ? {} : { embedding: jsonOfEmbedding(row.embedding) }),
      ...(row.metadata === undefined
        ? {}
        : { metadata: row.metadata === null ? null : new JsonText(row.metadata) }),
      ...(row.columns == null ? {} : { columns: new JsonText(row.columns) }),
      ...(row.crdt === undefined ? {} : { crdt: row.crdt }),
      ...(hlc != null && origin != null && counter != null && clock != null
        ? { version: versionView({ hlc, origin, counter, clock }, (number) => this.#nodes.nameOf(number)) }
        : {}),
    };
  }
}

/** Throws if the request does not fit the collection. Building SQL checks the fields that the request names. */
function checkRequest(collection: CollectionRow, request: SearchRequest): void {
  if (request.token !== null) checkTokenOf(request.token, collection.name);
  if (request.filter !== null) checkFilter(collection, request);
  if (request.groupBy !== null) groupsSql(collection, request.groupBy.field, () => '$1');
  chosenColumnsSql(collection, request.fields, () => '$1');
  if (request.rerank !== null) passageSql(collection, request.rerank.fields, () => '$1');
}

/** The token that the read of a search's stored vector must wait for, as JSON. 'null' for other searches. */
const awaitedOf = (request: SearchRequest): string =>
  request.near.kind === 'id' ? JSON.stringify(request.token) : 'null';

/** The vector to search near, in pgvector's binary or text format. */
function nearOf(
  { definition }: CollectionRow,
  { near }: SearchRequest,
  stored: ReadonlyMap<string | null, ReadResult>,
): Buffer | string | null {
  if (near.kind === 'none') return null;
  if (near.kind === 'embedding') return near.embedding;
  const found = stored.get(near.id)!;
  if ('error' in found) throw found.error;
  if (found.embedding === null)
    throw new PgquorumError('invalid_request', 'id: this vector has no embedding to search with');
  const embedding = found.embedding.parse();
  checkDirection(embedding, definition);
  return textOfEmbedding(embedding);
}

const explained = (search: Search, found: readonly FoundRows[]): Pick<SearchResult, 'explain'> =>
  search.request.explain ? { explain: found.flatMap((rows) => rows.explained.get(search) ?? []) } : {};

/**
 * Drops rows beyond `maxDistance`. This is not a condition in the SQL: if too few rows were near enough, the index scan
 * would continue up to its limit.
 */
const isMatch =
  ({ request: { maxDistance } }: Search) =>
  ({ distance }: Row): boolean =>
    !Number.isNaN(distance) && (maxDistance === null || (distance !== null && distance <= maxDistance));

/** Merges the rows of several nodes, in the same order in which each node returns its own. */
const nearest = (rows: readonly Row[], k: number): Row[] =>
  rows
    .toSorted(
      (a, b) =>
        (b.relevance ?? 0) - (a.relevance ?? 0) ||
        byDistance(a, b) ||
        Buffer.compare(Buffer.from(a.id), Buffer.from(b.id)),
    )
    .slice(0, k);
