/**
 * Finds the nearest rows of a collection.
 *
 * If every node holds every shard, one node is asked. Otherwise the gateway asks the smallest set of live nodes that
 * together have all shards. Each node returns only rows of the shards that it is asked for. So no row is returned
 * twice, and rows that a node should not have are never returned. Such rows belong to a shard that moved away, or were
 * written by SQL on a node without the shard.
 *
 * Searches of one request are grouped where possible: a node answers a group on one connection, without a round trip
 * between the searches.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { staleMapTries } from '../../replica/expected-topology.ts';
import type { CollectionDirectory } from '../collections/directory.pg.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import type { Reader } from '../reads/reader.ts';
import type { ReadResult } from '../reads/stored-vector.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import { retry } from '../../platform/loops.ts';
import { JsonText } from '../../platform/requests/json-text.ts';
import { pauseForLock, type OnSecondRead } from '../../cluster/nodes/index.ts';
import type { Nodes } from '../../cluster/nodes/index.pg.ts';
import { versionView } from '../../model/versioning/version-view.ts';
import { jsonOfEmbedding, textOfEmbedding } from '../writes/embedding.ts';
import { checkTokenOf, notYetVisible } from '../../replica/token.ts';
import { attempt, connectionsMax, partsOf } from './batch.ts';
import { coverInTime, NodeSearcher, type FoundRows, type Row } from './node-searcher.pg.ts';
import { checkDirection, scoreOf, type SearchRequest } from './request.ts';
import { groupsSql } from './filter-sql.ts';
import { fuse, sidesOf } from './fusion.ts';
import { pageOf } from './page.ts';
import { byDistance, type Match, type SearchOutcome, type SearchResult } from './result.ts';
import { checkFilter, type Search } from './statement.ts';
import { chosenColumnsSql } from './fields.ts';

const tokenPollMs = 20;

export class Searcher {
  readonly #nodes: Nodes;
  readonly #reader: Reader;
  readonly #directory: CollectionDirectory;
  readonly #nodeSearcher: NodeSearcher;

  constructor(options: {
    readonly nodes: Nodes;
    readonly reader: Reader;
    readonly directory: CollectionDirectory;
    readonly onSecondRead?: OnSecondRead;
  }) {
    this.#nodes = options.nodes;
    this.#reader = options.reader;
    this.#directory = options.directory;
    this.#nodeSearcher = new NodeSearcher(options.nodes, options.onSecondRead);
  }

  async search(collection: CollectionRow, request: SearchRequest, deadline: Deadline): Promise<SearchResult> {
    const [found] = await this.searchAll(collection, [request], deadline);
    if (found === undefined) throw new PgquorumError('internal', 'a search gave no result');
    if (isPgquorumError(found)) throw found;
    return found;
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
    const outcomes = requests.map((one): SearchOutcome | undefined =>
      isPgquorumError(one) ? one : undefined,
    );
    let open = requests.flatMap((one, at) => {
      if (isPgquorumError(one)) return [];
      const page = pageOf(one);
      return [{ at, page, search: page.next().value as SearchRequest }];
    });
    // A request with `groupBy` may need further searches (page.ts). In each round, the next searches of all requests
    // run together.
    while (open.length > 0) {
      const sides = open.map(({ search }) => sidesOf(search));
      const found = await this.#searchSides(collection, sides.flat(), deadline);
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

  async #searchSides(
    collection: CollectionRow,
    requests: readonly (SearchRequest | PgquorumError)[],
    deadline: Deadline,
  ): Promise<SearchOutcome[]> {
    const together = Map.groupBy(requests.keys(), (at) => awaitedOf(requests[at]!));
    const outcomes: SearchOutcome[] = [];
    await Promise.all(
      [...together.values()].map(async (places) => {
        const found = await this.#searchTogether(
          collection,
          places.map((at) => requests[at]!),
          deadline,
        );
        places.forEach((at, place) => (outcomes[at] = found[place]!));
      }),
    );
    return outcomes;
  }

  async #searchTogether(
    collection: CollectionRow,
    requests: readonly (SearchRequest | PgquorumError)[],
    deadline: Deadline,
  ): Promise<SearchOutcome[]> {
    const searches = await this.#prepare(collection, requests, deadline);
    const outcomes = new Map<Search, SearchOutcome>();
    const parts = partsOf(searches.filter((one): one is Search => !isPgquorumError(one)));
    const left = parts.values();
    const runParts = async (): Promise<void> => {
      for (const part of left) {
        const found = await this.#searchPart(collection, part, deadline);
        part.forEach((search, at) => outcomes.set(search, found[at]!));
      }
    };
    await Promise.all(Array.from({ length: Math.min(parts.length, connectionsMax) }, runParts));
    return searches.map((one) => (isPgquorumError(one) ? one : outcomes.get(one)!));
  }

  /**
   * Checks what depends on the collection, and reads the stored vectors to search near. All searches near a stored
   * vector must have the same token.
   */
  async #prepare(
    collection: CollectionRow,
    requests: readonly (SearchRequest | PgquorumError)[],
    deadline: Deadline,
  ): Promise<(Search | PgquorumError)[]> {
    const checked = requests.map((request) =>
      isPgquorumError(request)
        ? request
        : attempt(() => {
            if (request.token !== null) checkTokenOf(request.token, collection.name);
            if (request.filter !== null) checkFilter(collection, request);
            if (request.groupBy !== null) groupsSql(collection, request.groupBy.field, () => '$1');
            chosenColumnsSql(collection, request.fields, () => '$1');
            return request;
          }),
    );
    const near = checked.flatMap((one) =>
      !isPgquorumError(one) && one.near.kind === 'id' ? [{ id: one.near.id, token: one.token }] : [],
    );
    const stored =
      near.length === 0
        ? []
        : await this.#reader.getAll(
            collection,
            [...new Set(near.map(({ id }) => id))].map((id) => ({
              ok: true,
              item: { id, shard: shardOf(id, collection.table) },
            })),
            { deadline, siblings: false, token: near[0]!.token, level: 'one' },
          );
    const byId = new Map(stored.map((one) => [one.id, one]));
    return checked.map((request) =>
      isPgquorumError(request)
        ? request
        : attempt(() => ({ request, near: nearOf(collection, request, byId) })),
    );
  }

  async #searchPart(
    collection: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchOutcome[]> {
    try {
      return await this.#untilSeen(collection, part, deadline);
    } catch (cause) {
      // Errors of single searches were found earlier. This error concerns the nodes or the deadline, so it applies to
      // all searches of the group.
      if (!isPgquorumError(cause)) throw cause;
      return part.map(() => cause);
    }
  }

  #untilSeen(
    collection: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchResult[]> {
    let behind: unknown = null;
    const search = () =>
      collection.map === undefined
        ? this.#searchOne(collection, part, deadline)
        : this.#searchShards(collection, part, deadline);
    const searchUnlocked = () =>
      retry(search, {
        on: (cause) => hasCode(cause, 'table_busy'),
        onRetry: async (cause) => {
          if (!(await pauseForLock(deadline))) throw cause;
        },
      });
    return retry(searchUnlocked, {
      // The writes that the token names have not arrived yet.
      on: (cause) => hasCode(cause, 'not_yet_visible'),
      onRetry: (cause) => (behind = cause),
      everyMs: tokenPollMs,
      deadline,
      reserveMs: 0,
    }).catch((cause: unknown) => {
      // If the time runs out in a later try, `not_yet_visible` remains the answer.
      throw behind !== null && hasCode(cause, 'timeout') ? behind : cause;
    });
  }

  /** Searches on the first node that can do it and has the writes that the token names. */
  async #searchOne(
    collection: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchResult[]> {
    let behind: unknown = null;
    let lock: PgquorumError | undefined;
    for (const node of this.#nodes.anyOrder(collection.name)) {
      try {
        const found = await this.#nodeSearcher.ask(node, collection, part, { shards: null, deadline });
        const shards = collection.table.shards;
        return found.rows.map((rows, at) => ({
          matches: rows.filter(isMatch(part[at]!)).map((row) => this.#match(collection, part[at]!, row)),
          shardsSearched: shards,
          shardsTotal: shards,
          partial: false,
          nodes: found.nodes,
          ...explained(part[at]!, [found]),
        }));
      } catch (cause) {
        if (hasCode(cause, 'not_yet_visible')) behind = cause;
        else if (hasCode(cause, 'table_busy')) lock ??= cause;
        else if (!isNodeFailure(cause)) throw this.#failure(collection, cause);
      }
    }
    throw lock ?? behind ?? new PgquorumError('replicas_unavailable', 'no node could serve the request');
  }

  async #searchShards(
    given: CollectionRow,
    part: readonly Search[],
    deadline: Deadline,
  ): Promise<SearchResult[]> {
    const { allowPartial } = part[0]!.request;
    let collection = given;
    const failed = new Set<string>();
    let behind = false;
    let lock: PgquorumError | undefined;
    for (let staleTries = 0; ;) {
      const order = this.#nodes
        .anyOrder(collection.name)
        .filter((node) => node.isUp && !failed.has(node.name));
      const { nodes, missing } = coverInTime(collection, order, this.#nodes);
      const total = collection.table.shards;
      if (missing.length > 0 && lock !== undefined) throw lock;
      if (missing.length > 0 && behind) throw notYetVisible();
      if (missing.length > 0 && !allowPartial)
        throw new PgquorumError(
          'replicas_unavailable',
          `${missing.length} of ${total} shards have no available replica; to search only the other shards, ` +
            'send "allowPartial": true',
        );
      const asked = [...nodes];
      const answers = await Promise.allSettled(
        asked.map(([name, shards]) =>
          this.#nodeSearcher.ask(this.#nodes.byName(name)!, collection, part, { shards, deadline }),
        ),
      );
      const causes = answers.map((answer) =>
        answer.status === 'rejected' ? (answer.reason as unknown) : null,
      );
      const isForOthers = causes.map(
        (cause) => isNodeFailure(cause) || hasCode(cause, 'not_yet_visible', 'table_busy'),
      );
      const other = causes.find((one, at) => one !== null && !isForOthers[at] && !isKind(one, 'stale-map'));
      if (other !== undefined) throw this.#failure(collection, other);
      causes.forEach((cause, at) => {
        if (hasCode(cause, 'not_yet_visible')) behind = true;
        if (hasCode(cause, 'table_busy')) lock ??= cause;
        if (isForOthers[at]) failed.add(asked[at]![0]);
      });
      if (causes.some((cause) => cause !== null)) {
        if (causes.some((cause) => isKind(cause, 'stale-map'))) {
          staleTries += 1;
          if (staleTries > staleMapTries)
            throw new PgquorumError(
              'stale_shard_map',
              'the shards moved to other nodes during every attempt to search them',
            );
          collection = await this.#directory.newerThan(collection, deadline);
        }
        continue;
      }
      const found = answers.flatMap((answer) => (answer.status === 'fulfilled' ? [answer.value] : []));
      return this.#merge(collection, part, found, total - missing.length);
    }
  }

  #merge(
    collection: CollectionRow,
    part: readonly Search[],
    found: readonly FoundRows[],
    shardsSearched: number,
  ): SearchResult[] {
    const shardsTotal = collection.table.shards;
    const nodes = [...new Set(found.flatMap((one) => one.nodes))];
    return part.map((search, at) => {
      const rows = found.flatMap((one) => one.rows[at]!).filter(isMatch(search));
      return {
        matches: nearest(rows, search.request.k).map((row) => this.#match(collection, search, row)),
        shardsSearched,
        shardsTotal,
        partial: shardsSearched < shardsTotal,
        nodes,
        ...explained(search, found),
      };
    });
  }

  #failure(collection: CollectionRow, cause: unknown): unknown {
    if (isKind(cause, 'stale-definition')) this.#directory.forget(collection.name);
    return requestError(cause, collection.name);
  }

  #match(collection: CollectionRow, { request }: Search, row: Row): Match {
    const { hlc, origin, counter, clock } = row;
    const vectorScore = row.distance === null ? null : scoreOf(collection.definition.metric, row.distance);
    return {
      id: row.id,
      distance: row.distance,
      score: request.by === 'text' ? row.relevance! : vectorScore!,
      ...(request.text === null || vectorScore === null ? {} : { vectorScore }),
      ...(row.group == null ? {} : { group: new JsonText(row.group) }),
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

/** The token that the read of a search's stored vector must wait for, as JSON. 'null' for other searches. */
const awaitedOf = (request: SearchRequest | PgquorumError): string =>
  !isPgquorumError(request) && request.near.kind === 'id' ? JSON.stringify(request.token) : 'null';

/** The vector to search near, in pgvector's binary or text format. */
function nearOf(
  { definition }: CollectionRow,
  { near, model }: SearchRequest,
  stored: ReadonlyMap<string | null, ReadResult>,
): Buffer | string | null {
  if (near.kind === 'none') return null;
  if (near.kind === 'embedding') return near.embedding;
  const found = stored.get(near.id)!;
  if ('error' in found) throw found.error;
  if (found.embedding === null)
    throw new PgquorumError('invalid_request', 'id: this vector has no embedding to search with');
  if (model !== null && (found.model ?? definition.conflicts.models![0]) !== model)
    throw new PgquorumError(
      'invalid_request',
      `id: this vector is not of the model ${JSON.stringify(model)}`,
    );
  const embedding = found.embedding.parse();
  checkDirection(embedding, definition);
  return textOfEmbedding(embedding);
}

const explained = (search: Search, found: readonly FoundRows[]): Pick<SearchResult, 'explain'> =>
  search.request.explain ? { explain: found.flatMap((one) => one.explained.get(search) ?? []) } : {};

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
