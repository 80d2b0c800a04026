/** A collection with the vectors of a corpus. It is written and searched through a gateway, by HTTP with base64. */
import { CorpusRows, k, replacedPerSecond, type Row } from './corpus-rows.ts';
import { bytesOf, type Corpus } from './corpus.ts';
import {
  allCells,
  efforts,
  highRecallTargets,
  measure,
  showRecall,
  timeText,
  type Effort,
  type Searched,
} from './equal-recall.ts';
import { say, show, size, whole, type Targets } from './figures.ts';
import { lotOf, noFilter, tagsOf, type FilterKind } from './filters.ts';
import type { HttpSender } from './http-sender.ts';
import { awaitCodes } from './indexer.ts';
import { indexRequests } from './servers.ts';

export const batchRows = 200;
/** The number of questions of one measurement. */
export const searches = size('SEARCHES', 500);

/** A gateway loads a field once the searches by it have cost as much as the load, which grows with the rows. */
export const warmUpMsFor = (rows: number): number => 1000 * size('WARM_UP_SECONDS', Math.ceil(rows / 40_000));

const embeddingOf = (vector: Float32Array): object => ({ base64: bytesOf(vector).toString('base64') });

interface CollectionOptions {
  readonly name: string;
  readonly corpus: Corpus;
  readonly sender: HttpSender;
  /** Whether the metadata has the array `tags`, beside the number `lot`. */
  readonly hasTags?: boolean;
}

export class CorpusCollection {
  readonly name: string;
  readonly rows: CorpusRows;
  readonly #sender: HttpSender;
  readonly #corpus: Corpus;
  readonly #hasTags: boolean;

  constructor({ name, corpus, sender, hasTags = false }: CollectionOptions) {
    this.name = name;
    this.rows = new CorpusRows(corpus);
    this.#corpus = corpus;
    this.#sender = sender;
    this.#hasTags = hasTags;
  }

  async create(kind: keyof typeof indexRequests, options: object = {}): Promise<this> {
    await this.#ask('PUT', '', { dimension: this.#corpus.dimension, ...indexRequests[kind], ...options });
    return this;
  }

  metadataOf({ vector }: Row): object {
    return { lot: lotOf(vector), ...(this.#hasTags ? { tags: tagsOf(vector) } : {}) };
  }

  /** Two clients write batches, until the collection has so many rows or the signal aborts. */
  async load(count: number, signal?: AbortSignal): Promise<void> {
    const client = async (): Promise<void> => {
      while (this.rows.count < count && signal?.aborted !== true)
        await this.#write(this.rows.append(Math.min(batchRows, count - this.rows.count)));
    };
    await Promise.all([client(), client()]);
  }

  /** Runs searches while rows are replaced. */
  async whileReplacing(work: () => Promise<unknown>): Promise<void> {
    await this.rows.rank();
    const reached = await this.rows.replaceDuring((rows) => this.#write(rows), work);
    say(`  ${whole(reached)} of ${replacedPerSecond} rows a second were replaced in ${this.name}`);
  }

  async search(question: number, options: Effort & { readonly filter?: object } = {}): Promise<string[]> {
    const embedding = embeddingOf(this.#corpus.question(question));
    const answer = await this.#ask('POST', '/search', { embedding, k, ...options });
    return (JSON.parse(answer) as { matches: { id: string }[] }).matches.map(({ id }) => id);
  }

  /** The searches with filters of one kind. The rows must have been ranked. */
  searched(index: 'async' | 'hnsw', kind: FilterKind): Searched {
    return {
      name: index,
      efforts: index === 'async' ? efforts.codes : efforts.graph,
      questions: searches,
      ask: async (question, effort) => {
        const filter = kind.next();
        const found = await this.search(question, { filter: filter.json, ...effort });
        return this.rows.recallOf(found, question, filter);
      },
    };
  }

  /** Lets the gateway learn which fields are filtered. It uses questions that no measurement has. */
  async warmUp(kinds: readonly FilterKind[]): Promise<void> {
    for (const kind of kinds) {
      const end = performance.now() + warmUpMsFor(this.rows.count) / kinds.length;
      for (let turn = 0; performance.now() < end; turn += 1)
        await this.search(searches + (turn % searches), { filter: kind.next().json, ...allCells });
    }
  }

  /** Compares the time of searches with filters and without, in turns. All of them read all cells. */
  async compareFilters(filtered: readonly (Targets & { readonly kind: FilterKind })[]): Promise<void> {
    const cases = [{ kind: noFilter }, ...filtered];
    const measured = await measure(
      cases.map(({ kind }) => ({ index: this.searched('async', kind), effort: allCells })),
    );
    for (const [at, { kind, ...targets }] of cases.entries()) {
      const { ms, recall } = measured[at]!;
      const name = `${kind.name}, all cells`;
      const compared = kind === noFilter ? {} : { ratio: ms / measured[0]!.ms, against: noFilter.name };
      show({ name, value: timeText(measured[at]!), ...compared, ...targets });
      showRecall(`${name}: recall`, recall, highRecallTargets);
    }
  }

  awaitCodes(): Promise<void> {
    return awaitCodes(this.#sender, this.name, [...this.#corpus.question(0)]);
  }

  #write(rows: readonly Row[]): Promise<unknown> {
    const vectors = rows.map((row) => ({
      id: String(row.id),
      embedding: embeddingOf(this.#corpus.vector(row.vector)),
      metadata: this.metadataOf(row),
    }));
    return this.#ask('POST', '/vectors?consistency=quorum&timeoutMs=60000', { vectors });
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
