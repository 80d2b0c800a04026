/**
 * The embedding endpoints of a process. This class adds the model's prefix to texts, checks the vectors that come back,
 * and counts the calls.
 */
import type { EmbeddedColumn } from '#core/tables/definition.ts';
import { unknownEndpoint, type Embedder, type KnownEndpoint } from '#core/tables/embedder.ts';
import type { EmbedderEndpoint } from '#core/platform/config/settings.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { Counter, Histogram, type Registry } from '#core/platform/observability/metrics.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import { embeddingBytes, type TextEmbedder, type Texts } from '#core/quorum/index.ts';
import { Endpoint, type Embedding, type OnCall } from './endpoint.ts';
import { estimateTokens } from './tokens.ts';

export class Embedders implements TextEmbedder {
  readonly known: readonly KnownEndpoint[];
  readonly #endpoints: ReadonlyMap<string, Endpoint>;
  readonly #settings: readonly EmbedderEndpoint[];

  constructor(settings: readonly EmbedderEndpoint[] = [], registry: Registry) {
    const count = countersOf(registry);
    this.known = settings.map(({ name, model }) => ({ name, model }));
    this.#endpoints = new Map(
      settings.map((embedder) => [embedder.name, new Endpoint(embedder, count(embedder.name))]),
    );
    this.#settings = settings;
  }

  /** The most texts in one call, and how many calls may run at once. */
  limitsOf({ endpoint }: Embedder): Pick<EmbedderEndpoint, 'batchSize' | 'concurrency'> {
    return this.#settings.find(({ name }) => name === endpoint) ?? { batchSize: 1, concurrency: 1 };
  }

  /** How many model tokens of a text the model reads. The settings know that only for an endpoint's own model. */
  maxTokensOf({ endpoint, model }: Embedder): number | undefined {
    const found = this.#settings.find(({ name }) => name === endpoint);
    return (found?.model ?? model) === model ? found?.maxTokens : undefined;
  }

  truncates(embedder: Embedder | undefined, text: string | undefined): boolean {
    if (embedder === undefined || text === undefined) return false;
    const most = this.maxTokensOf(embedder);
    return most !== undefined && estimateTokens((embedder.passagePrefix ?? '') + text, most) > most;
  }

  async embed(column: EmbeddedColumn, texts: Texts): Promise<(Buffer | PgquorumError)[]> {
    const { embedder, dimension } = column;
    return (await this.#embed(embedder, texts)).map((embedding) => {
      if (isPgquorumError(embedding)) return embedding;
      if (embedding.length !== dimension) return otherDimension(embedder, embedding.length, dimension);
      try {
        return embeddingBytes(embedding, column);
      } catch (cause) {
        if (!isPgquorumError(cause)) throw cause;
        return new PgquorumError(
          'text_refused',
          `the model's vector does not fit the column: ${cause.detail}`,
        );
      }
    });
  }

  async dimensionOf(embedder: Embedder, deadline: Deadline, wanted?: number): Promise<number> {
    const [found] = await this.#embed(embedder, { kind: 'passage', texts: ['pgquorum'], deadline });
    if (isPgquorumError(found))
      throw found.code === 'text_refused' ? new PgquorumError('embedder_misfit', found.detail) : found;
    if (found!.length !== (wanted ?? found!.length)) throw otherDimension(embedder, found!.length, wanted!);
    return found!.length;
  }

  async #embed(embedder: Embedder, { kind, texts, ...call }: Texts): Promise<Embedding[]> {
    const endpoint = this.#endpoints.get(embedder.endpoint);
    if (endpoint === undefined) {
      const error = unknownEndpoint(embedder.endpoint, this.known);
      return texts.map(() => error);
    }
    const prefix = (kind === 'query' ? embedder.queryPrefix : embedder.passagePrefix) ?? '';
    const distinct = [...new Set(texts)];
    const found = await endpoint.embed(
      distinct.map((text) => prefix + text),
      { ...call, embedder },
    );
    const byText = new Map(distinct.map((text, at) => [text, found[at]!]));
    return texts.map((text) => byText.get(text)!);
  }
}

const otherDimension = ({ model }: Embedder, found: number, wanted: number): PgquorumError =>
  new PgquorumError(
    'embedder_misfit',
    `the model ${model} gives ${found} dimensions, but the collection has ${wanted}`,
  );

function countersOf(registry: Registry): (endpoint: string) => OnCall {
  const registers = [registry];
  const calls = new Histogram({
    name: 'pgquorum_embedder_call_seconds',
    help: 'Calls of an endpoint that embeds texts, by outcome: ok, busy, down, broken, refused or misfit.',
    labelNames: ['endpoint', 'outcome'],
    buckets: [0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30],
    registers,
  });
  const texts = new Counter({
    name: 'pgquorum_embedder_texts_total',
    help: 'Texts that an endpoint has embedded.',
    labelNames: ['endpoint'],
    registers,
  });
  const modelTokens = new Counter({
    name: 'pgquorum_embedder_model_tokens_total',
    help: 'The model tokens of these texts, if the endpoint reports them.',
    labelNames: ['endpoint'],
    registers,
  });
  return (endpoint) => (outcome, count, tookMs) => {
    calls.observe({ endpoint, outcome: outcome.kind }, tookMs / 1000);
    if (outcome.kind !== 'ok') return;
    texts.inc({ endpoint }, count);
    modelTokens.inc({ endpoint }, Math.max(0, outcome.modelTokens));
  };
}
