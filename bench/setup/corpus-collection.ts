/** A collection with the first rows of a corpus. It is written and searched through a gateway, by HTTP with base64. */
import { bytesOf, filterFor, metadataOf, questions, type Corpus } from './corpus.ts';
import { efforts, type Effort, type Searched } from './equal-recall.ts';
import { size } from './figures.ts';
import type { HttpSender } from './http-sender.ts';
import { awaitCodes } from './indexer.ts';
import { indexRequests } from './servers.ts';

export const batchRows = 200;
/** The number of questions without a filter. Searches with a filter take longer, and so get half as many. */
const searches = size('SEARCHES', questions);

const embeddingOf = (vector: Float32Array): object => ({ base64: bytesOf(vector).toString('base64') });

export class CorpusCollection {
  readonly name: string;
  rows = 0;
  readonly #sender: HttpSender;
  readonly #corpus: Corpus;

  constructor(name: string, corpus: Corpus, sender: HttpSender) {
    this.name = name;
    this.#corpus = corpus;
    this.#sender = sender;
  }

  async create(kind: keyof typeof indexRequests): Promise<this> {
    await this.#ask('PUT', '', { dimension: this.#corpus.dimension, ...indexRequests[kind] });
    return this;
  }

  /** Takes the numbers of new rows. */
  append(count: number): number[] {
    return Array.from({ length: count }, () => this.rows++);
  }

  /** Two clients write batches at `quorum`, until the collection has so many rows or the signal aborts. */
  async load(rows: number, signal?: AbortSignal): Promise<void> {
    const write = async (): Promise<void> => {
      while (this.rows < rows && signal?.aborted !== true) {
        const vectors = this.append(Math.min(batchRows, rows - this.rows)).map((row) => ({
          id: String(row),
          embedding: embeddingOf(this.#corpus.vector(row)),
          metadata: metadataOf(row),
        }));
        await this.#ask('POST', '/vectors?consistency=quorum&timeoutMs=60000', { vectors });
      }
    };
    await Promise.all([write(), write()]);
  }

  async search(question: number, oneOf = 1, effort: Effort = {}): Promise<string[]> {
    const embedding = embeddingOf(this.#corpus.question(question));
    const answer = await this.#ask('POST', '/search', {
      embedding,
      k: 10,
      filter: filterFor(question, oneOf),
      ...effort,
    });
    return (JSON.parse(answer) as { matches: { id: string }[] }).matches.map(({ id }) => id);
  }

  /** The searches among the present rows, of which one of `oneOf` passes the filter. */
  searched(kind: 'async' | 'hnsw', oneOf: number): Searched {
    return {
      name: kind,
      efforts: kind === 'async' ? efforts.codes : efforts.graph,
      truth: this.#corpus.truth(this.rows, oneOf).slice(0, oneOf === 1 ? searches : Math.ceil(searches / 2)),
      ask: (question, effort) => this.search(question, oneOf, effort),
    };
  }

  awaitCodes(): Promise<void> {
    return awaitCodes(this.#sender, this.name, [...this.#corpus.question(0)]);
  }

  async #ask(method: string, path: string, body: object): Promise<string> {
    const { status, text } = await this.#sender.ask(
      method,
      `/v1/collections/${this.name}${path}`,
      JSON.stringify(body),
    );
    // A batch reports the errors of its rows with a status of success.
    const errorAt = text.indexOf('"error":{');
    if (status >= 300 || errorAt >= 0)
      throw new Error(
        `the gateway answered ${status} for ${this.name}${path}: ${text.slice(Math.max(0, errorAt)).slice(0, 500)}`,
      );
    return text;
  }
}
