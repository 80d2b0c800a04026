/** Checks the options and the body of a search, and returns its matches with the ids that the caller knows. */
import type { ReadRates } from '#core/rebalancing/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { checkTenant } from '#core/tables/tenants.ts';
import type { CollectionDirectory } from '#core/ddl/index.pg.ts';
import {
  checkTokenTenant,
  checkVerb,
  parseTimeout,
  storedIds,
  type TextEmbedder,
  type WriteContext,
} from '#core/quorum/index.ts';
import { tenantFilter, throwPlain } from '#core/rows/index.ts';
import { isPgquorumError, type PgquorumError } from '#core/platform/errors/error.ts';
import { unknownField } from '#core/platform/requests/fields.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import type { GatewayMetrics } from '#host/gateway/metrics.ts';
import { deadlineOf, type ReadCall } from '#host/gateway/serving/caller.ts';
import type { Searcher } from '../queries/searcher.pg.ts';
import { attempt, embedSearches, parseSearches } from '../queries/batch.ts';
import { parseSearch, type SearchRequest } from '../queries/request.ts';
import { plainOutcome, type SearchOutcome, type SearchResult } from '../queries/result.ts';
import { searchAndRerank } from '../reranking/reranking.ts';
import type { Rerankers } from '../reranking/rerankers.ts';

interface Parts {
  readonly directory: CollectionDirectory;
  readonly searcher: Searcher;
  readonly reads: ReadRates;
  readonly embedders: TextEmbedder;
  readonly rerankers: Rerankers;
  readonly metrics: GatewayMetrics;
}

export class SearchOperations {
  readonly #parts: Parts;

  constructor(parts: Parts) {
    this.#parts = parts;
  }

  async search(name: string, body: unknown, call: ReadCall): Promise<SearchResult> {
    const { collection, deadline } = await this.#searchContext(name, call);
    const { tenant } = call.caller;
    const parsed = storedSearch(collection, parseSearch(body, collection.definition), tenant);
    const [found] = await this.#search({ collection, deadline }, [parsed], tenant);
    if (isPgquorumError(found)) throw found;
    return found!;
  }

  /** Returns an outcome for each search, in the same order. */
  async searchAll(name: string, body: unknown, call: ReadCall): Promise<SearchOutcome[]> {
    const { collection, deadline } = await this.#searchContext(name, call);
    const { tenant } = call.caller;
    const parsed = (await parseSearches(body, collection.definition)).map((request) =>
      isPgquorumError(request) ? request : attempt(() => storedSearch(collection, request, tenant)),
    );
    return this.#search({ collection, deadline }, parsed, tenant);
  }

  async #search(
    { collection, deadline }: Pick<WriteContext, 'collection' | 'deadline'>,
    parsed: readonly (SearchRequest | PgquorumError)[],
    tenant: string | null,
  ): Promise<SearchOutcome[]> {
    const { searcher, reads, embedders, rerankers, metrics } = this.#parts;
    const outcomes = await searchAndRerank(parsed, { rerankers, deadline }, async (plain) => {
      const requests = await embedSearches({ embedders, collection, deadline }, plain);
      const nowMs = monotonicMs();
      for (const request of requests) if (!isPgquorumError(request)) reads.note(collection.name, null, nowMs);
      return searcher.searchAll(collection, requests, deadline).catch(throwPlain(tenant));
    });
    for (const outcome of outcomes)
      if (!isPgquorumError(outcome)) metrics.countIfStale(collection.name, outcome.staleMs);
    return outcomes.map((outcome) => plainOutcome(tenant, outcome));
  }

  async #searchContext(
    name: string,
    { options, caller }: ReadCall,
  ): Promise<{ collection: CollectionRow; deadline: Deadline }> {
    for (const field of Object.keys(options)) if (field !== 'timeoutMs') throw unknownField(field);
    const deadline = deadlineOf(caller, parseTimeout(options['timeoutMs']));
    const collection = await this.#parts.directory.get(name, deadline);
    checkVerb(collection, 'search');
    checkTenant(collection, caller.tenant);
    return { collection, deadline };
  }
}

function storedSearch(
  collection: CollectionRow,
  request: SearchRequest,
  tenant: string | null,
): SearchRequest {
  const { near, filter, token } = request;
  checkTokenTenant(token, tenant);
  return {
    ...request,
    near: near.kind === 'id' ? { ...near, id: storedIds(collection, tenant)(near.id) } : near,
    filter: tenantFilter(collection, filter, tenant),
  };
}
