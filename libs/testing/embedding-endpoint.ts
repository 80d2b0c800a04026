/**
 * A server that implements the embeddings API of OpenAI, and that a test can slow down or break. Its vectors have no
 * meaning, but a test can compute them. The name of a model ends with its dimension, as in `first-4`.
 *
 * It also implements the rerank API of Cohere. The longer a text is, the higher is its score.
 */
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import { createServer, type IncomingMessage, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import { json } from 'node:stream/consumers';

export interface EmbeddingCall {
  readonly model: string;
  readonly input: readonly string[];
  readonly dimensions?: number;
}

export interface RerankCall {
  readonly model?: string;
  readonly query: string;
  readonly documents: readonly string[];
}

export interface Refusal {
  readonly status: number;
  readonly headers?: Record<string, string>;
  readonly body?: object;
}

export const endpointKey = 'key-of-the-endpoint';

/** The embedding of a text. It consists of integers from 1 to 256, which every vector type stores exactly. */
export function vectorOf(text: string, model: string): number[] {
  const hash = createHash('shake256', { outputLength: Number(model.split('-').at(-1)) });
  return Array.from(hash.update(`${model} ${text}`).digest(), (byte) => byte + 1);
}

export class EmbeddingEndpoint implements AsyncDisposable {
  /** All calls with the right key, whatever their answer was. */
  readonly calls: EmbeddingCall[] = [];
  /** A hook that runs before each response. It may delay the response, or return a refusal to send instead. */
  before: (call: EmbeddingCall) => Promise<Refusal | void> | Refusal | void = () => undefined;
  readonly rerankCalls: RerankCall[] = [];
  beforeRerank: () => Promise<Refusal | void> | Refusal | void = () => undefined;
  mostAtOnce = 0;
  #atOnce = 0;
  readonly #server = createServer((request, response) => {
    this.#answer(request, response).catch(() => response.destroy());
  });

  static async start(): Promise<EmbeddingEndpoint> {
    const endpoint = new EmbeddingEndpoint();
    await once(endpoint.#server.listen(0, '127.0.0.1'), 'listening');
    return endpoint;
  }

  get url(): string {
    return `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}/v1`;
  }

  get texts(): string[] {
    return this.calls.flatMap(({ input }) => input);
  }

  /** The settings for an endpoint with the name `test`. */
  env(more: object = {}): { PGQUORUM_EMBEDDERS: string } {
    const endpoint = { name: 'test', url: this.url, key: endpointKey, model: 'first-4', ...more };
    return { PGQUORUM_EMBEDDERS: JSON.stringify([endpoint]) };
  }

  /** The settings for a reranker with the name `test`. */
  rerankerEnv(): { PGQUORUM_RERANKERS: string } {
    return {
      PGQUORUM_RERANKERS: JSON.stringify([
        { name: 'test', url: this.url, key: endpointKey, model: 'by-length' },
      ]),
    };
  }

  async #answer(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const call = (await json(request)) as EmbeddingCall & RerankCall;
    const refuse = ({ status, headers, body }: Refusal, message: string): void =>
      void response.writeHead(status, headers).end(JSON.stringify(body ?? { error: { message } }));
    if (!['/v1/embeddings', '/v1/rerank'].includes(request.url!))
      return refuse({ status: 404 }, 'no such path');
    if (request.headers.authorization !== `Bearer ${endpointKey}`)
      return refuse({ status: 401 }, `wrong key: ${request.headers.authorization}`);
    if (request.url === '/v1/rerank') {
      this.rerankCalls.push(call);
      const failure = await this.beforeRerank();
      if (failure) return refuse(failure, 'not this time');
      const results = call.documents.map(({ length }, index) => ({ index, relevance_score: length / 100 }));
      return void response.end(JSON.stringify({ results: results.toReversed() }));
    }
    if (!/-\d+$/.test(call.model)) return refuse({ status: 404 }, `no model ${call.model}`);
    this.calls.push(call);
    this.mostAtOnce = Math.max(this.mostAtOnce, ++this.#atOnce);
    const refusal = await this.before(call);
    this.#atOnce -= 1;
    if (refusal) return refuse(refusal, 'not this time');
    const data = call.input.map((text, index) => ({ index, embedding: vectorOf(text, call.model) }));
    response.end(JSON.stringify({ data: data.toReversed(), usage: { total_tokens: 3 * data.length } }));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#server.closeAllConnections();
    await this.#server[Symbol.asyncDispose]();
  }
}
