/** Serves searches over HTTP. */
import { Controller, Inject, Param, Req } from '@nestjs/common';
import type { FastifyRequest } from 'fastify';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { bodyOf, readCall } from '#host/gateway/http/call.ts';
import { refuseIfAllFailed, showError } from '#host/gateway/http/problem.ts';
import { Route } from '#host/gateway/serving/decorators.ts';
import { api } from '../contract.ts';
import { SearchOperations } from './searches.ts';
import type { SearchOutcome } from '../queries/result.ts';

@Controller()
export class SearchHttpController {
  constructor(@Inject(SearchOperations) private readonly searches: SearchOperations) {}

  @Route(api.search)
  search(@Param('collection') collection: string, @Req() request: FastifyRequest): Promise<object> {
    return this.searches.search(collection, bodyOf(request), readCall(request));
  }

  @Route(api.searchBatch)
  async searchAll(@Param('collection') collection: string, @Req() request: FastifyRequest): Promise<object> {
    return showSearches(await this.searches.searchAll(collection, bodyOf(request), readCall(request)));
  }
}

/** If all searches have failed, the whole request fails, with the status of the first error. */
function showSearches(outcomes: readonly SearchOutcome[]): object {
  const results = outcomes.map((outcome) =>
    isPgquorumError(outcome) ? { error: showError(outcome) } : outcome,
  );
  refuseIfAllFailed(
    outcomes.map((outcome) => (isPgquorumError(outcome) ? outcome : null)),
    results,
  );
  return { results };
}
