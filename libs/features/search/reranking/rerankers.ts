/** The reranking endpoints of a gateway. They speak the rerank API of Cohere. A failed call is not repeated here. */
import { z } from 'zod';
import type { KnownEndpoint } from '#core/tables/embedder.ts';
import type { ModelEndpoint } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { Histogram, type Registry } from '#core/platform/observability/metrics.ts';
import { activeSpan } from '#core/platform/observability/tracing.ts';
import { monotonicMs, timeoutSignal } from '#core/platform/runtime.ts';
import { remainingMs, type Deadline } from '#core/postgres/deadline.ts';
import type { Rerank } from '../queries/request.ts';
import { post, type FailedCall } from '#core/platform/models/call.ts';

/** Returns a score for each passage, in the same order. */
export type Reranker = (passages: readonly string[], deadline: Deadline) => Promise<number[]>;

type Outcome = FailedCall | { readonly kind: 'ok'; readonly scores: number[] };

const answerSchema = z.object({
  results: z.array(z.object({ index: z.int(), relevance_score: z.number() })),
});

const codes = {
  busy: 'reranker_unavailable',
  down: 'reranker_unavailable',
  broken: 'reranker_unavailable',
  refused: 'reranker_misfit',
  misfit: 'reranker_misfit',
} as const;

export class Rerankers {
  /** The names and models of the endpoints, without their URLs and API keys. */
  readonly known: readonly KnownEndpoint[];
  readonly #endpoints: readonly ModelEndpoint[];
  readonly #calls: Histogram<'endpoint' | 'outcome'>;

  constructor(endpoints: readonly ModelEndpoint[], registry: Registry) {
    this.known = endpoints.map(({ name, model }) => ({ name, model }));
    this.#endpoints = endpoints;
    this.#calls = new Histogram({
      name: 'pgquorum_reranker_call_seconds',
      help: 'Calls of an endpoint that reranks matches, by outcome: ok, busy, down, broken, refused or misfit.',
      labelNames: ['endpoint', 'outcome'],
      buckets: [0.03, 0.1, 0.3, 1, 3, 10, 30],
      registers: [registry],
    });
  }

  /** Throws if the settings have no such endpoint. */
  choose({ endpoint: name, model: asked, text: query }: Rerank): Reranker {
    const endpoint = this.#endpointOf(name);
    const model = asked ?? endpoint.model;
    return async (documents, deadline) => {
      if (documents.length === 0) return [];
      const span = activeSpan()?.beginStep('rerank', { 'gen_ai.request.model': model ?? '' });
      const beganMs = monotonicMs();
      const timeOver = timeoutSignal(Math.max(0, Math.ceil(remainingMs(deadline))));
      const signal = AbortSignal.any([timeOver, ...(deadline.signal ? [deadline.signal] : [])]);
      const answer = await post(endpoint, 'rerank', { model, query, documents }, signal);
      const outcome = answer.kind === 'ok' ? scoresOf(answer.body, documents.length) : answer;
      span?.end(outcome.kind === 'ok' ? undefined : outcome.kind);
      this.#calls.observe(
        { endpoint: endpoint.name, outcome: outcome.kind },
        (monotonicMs() - beganMs) / 1000,
      );
      if (outcome.kind === 'ok') return outcome.scores;
      const why = timeOver.aborted ? `needs more than ${deadline.timeoutMs} ms` : outcome.why;
      throw new PgquorumError(codes[outcome.kind], `the reranker ${endpoint.name} ${why}`);
    };
  }

  #endpointOf(name: string | undefined): ModelEndpoint {
    const fitting = this.#endpoints.filter((endpoint) => endpoint.name === (name ?? endpoint.name));
    if (fitting.length === 1) return fitting[0]!;
    const known = this.known.map((endpoint) => endpoint.name).join(', ');
    const what = name === undefined ? 'name an endpoint' : `there is no endpoint ${JSON.stringify(name)}`;
    throw new PgquorumError(
      'reranker_misfit',
      known === ''
        ? 'rerank: PGQUORUM_RERANKERS has no endpoint; for a trial, start pgquorum with --local-model'
        : `rerank: ${what}; PGQUORUM_RERANKERS has ${known}`,
    );
  }
}

function scoresOf(body: unknown, count: number): Outcome {
  const results = answerSchema.safeParse(body).data?.results.toSorted((a, b) => a.index - b.index) ?? [];
  return results.length === count && results.every(({ index }, at) => index === at)
    ? { kind: 'ok', scores: results.map((result) => result.relevance_score) }
    : { kind: 'misfit', why: 'does not answer with one score for each text' };
}
