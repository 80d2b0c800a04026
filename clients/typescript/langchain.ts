/**
 * A vector store for LangChain.js. It keeps each document as a row, with its text as a field of the metadata. The store
 * for Python does the same, so both can use one collection.
 */
import { Document, type DocumentInterface } from '@langchain/core/documents';
import type { EmbeddingsInterface } from '@langchain/core/embeddings';
import { maximalMarginalRelevance } from '@langchain/core/utils/math';
import { VectorStore, type MaxMarginalRelevanceSearchOptions } from '@langchain/core/vectorstores';
import { invalidRequest, PgquorumError } from '../../libs/client/error.ts';
import type { ChosenRows, PgquorumClient } from '../../libs/client/index.ts';
import { randomKey } from '../../libs/client/transport.ts';
import type * as Api from '../../libs/client/types.ts';

export interface PgquorumStoreOptions {
  readonly client: PgquorumClient;
  /** The name of a collection, or an alias. */
  readonly collection: string;
  /** Whether the first write creates the collection, or the definition for that. Default: true. */
  readonly create?: boolean | Api.CollectionRequest;
  /** A language of Postgres, such as `english`. Searches then look for the words of the query too. */
  readonly textSearch?: string;
  /** The field of the metadata that has the text. Default: that of the collection's embedder, or `page_content`. */
  readonly textField?: string;
  /** The level of writes. */
  readonly consistency?: Api.Consistency;
}

type Filter = Readonly<Record<string, unknown>>;
type Scored = [DocumentInterface, number];
type Ids = { readonly ids?: readonly (string | undefined)[] };

/** More rows than this are imported, and more ids are split. */
const batchSize = 500;
/** A token makes reads wait for a write. By this time every node that is well has it. */
const tokenMs = 60_000;

const hasCode = (cause: unknown, code: string): boolean =>
  cause instanceof PgquorumError && cause.code === code;

const partsOf = <T>(all: readonly T[]): T[][] =>
  Array.from({ length: Math.ceil(all.length / batchSize) }, (_, at) =>
    all.slice(at * batchSize, (at + 1) * batchSize),
  );

/** Passed instead of a model if the collection has an embedder. pgquorum then embeds all texts. */
export const embedderOfCollection: EmbeddingsInterface = {
  embedDocuments: () =>
    Promise.reject(invalidRequest('the collection embeds the texts, so no vector is made here')),
  embedQuery: () => embedderOfCollection.embedDocuments([]).then(([vector]) => vector!),
};

/** A read sees the last write of the store. A greater score is better, and says how near the vectors are. */
export class PgquorumVectorStore extends VectorStore {
  declare FilterType: Filter;
  readonly #options: PgquorumStoreOptions;
  /** Where the texts are. Undefined until the collection has said that. */
  #text: Pick<Api.Embedder, 'field' | 'column'> | undefined;
  #written: { readonly token?: string | undefined; readonly untilMs: number } = { untilMs: 0 };

  constructor(embeddings: EmbeddingsInterface, options: PgquorumStoreOptions) {
    // LangChain may show its second argument in traces, and the client has the key.
    super(embeddings, {});
    this.#options = options;
    if (options.textField !== undefined) this.#text = { field: options.textField };
  }

  static override async fromDocuments(
    documents: DocumentInterface[],
    embeddings: EmbeddingsInterface,
    options: PgquorumStoreOptions,
  ): Promise<PgquorumVectorStore> {
    const store = new this(embeddings, options);
    await store.addDocuments(documents);
    return store;
  }

  static override fromTexts(
    texts: string[],
    metadata: object[] | object,
    embeddings: EmbeddingsInterface,
    options: PgquorumStoreOptions,
  ): Promise<PgquorumVectorStore> {
    const documents = texts.map(
      (pageContent, at) =>
        new Document({ pageContent, metadata: Array.isArray(metadata) ? metadata[at] : metadata }),
    );
    return this.fromDocuments(documents, embeddings, options);
  }

  _vectorstoreType(): string {
    return 'pgquorum';
  }

  get #hasModel(): boolean {
    return this.embeddings !== embedderOfCollection;
  }

  get #textField(): string {
    return this.#text?.field ?? 'page_content';
  }

  async #findText(): Promise<void> {
    const { client, collection } = this.#options;
    if (this.#text !== undefined || this.#hasModel) return;
    const found = await this.#unlessMissing(() => client.collections.get(collection));
    this.#text = found && (found.definition.embedder ?? {});
  }

  /** A document replaces the one with its id. Returns the ids. */
  async addDocuments(documents: DocumentInterface[], options?: Ids): Promise<string[]> {
    // This comes first, so that a mistake costs no embeddings.
    const rows = await this.#rowsOf(documents, options);
    if (!this.#hasModel || rows.length === 0) return this.#add(rows);
    return this.#add(
      rows,
      await this.embeddings.embedDocuments(documents.map(({ pageContent }) => pageContent)),
    );
  }

  async addVectors(vectors: number[][], documents: DocumentInterface[], options?: Ids): Promise<string[]> {
    return this.#add(await this.#rowsOf(documents, options), vectors);
  }

  /** Deletes the documents with these ids, or those that pass the filter. All of them need `all: true`. */
  override async delete({
    ids,
    filter,
    all,
  }: ChosenRows & { readonly ids?: readonly string[] } = {}): Promise<void> {
    const { client, collection, consistency } = this.#options;
    if ((ids === undefined) === (filter === undefined && all !== true))
      throw invalidRequest('delete needs either ids, or a filter, or all: true');
    await this.#unlessMissing(async () => {
      for (const part of partsOf([...new Set(ids)])) {
        const deleted = await client.vectors
          .deleteAll(collection, part, { consistency })
          .catch((cause: unknown) => {
            if (!(cause instanceof PgquorumError) || !Array.isArray(cause.body['results'])) throw cause;
            return cause.body as unknown as Api.WriteAnswer;
          });
        succeeded(deleted.results, 'vector_not_found');
        this.#remember(deleted.token);
      }
      if (ids !== undefined) return;
      const answer = await client.vectors.deleteWhere(collection, { filter, all }, { consistency });
      if ('job' in answer) await client.jobs.wait(answer.job.id);
      else this.#remember(answer.token);
    });
  }

  /** Leaves out the ids without a document. */
  async getByIds(ids: readonly string[]): Promise<DocumentInterface[]> {
    const { client, collection } = this.#options;
    const found: Api.StoredVector[] = [];
    for (const part of partsOf([...new Set(ids)])) {
      const items = await this.#read((token) => client.vectors.getAll(collection, part, { token }));
      found.push(...succeeded<Api.StoredVector>(items ?? [], 'vector_not_found'));
    }
    return found.map((row) => this.#documentOf(row));
  }

  override async similaritySearch(query: string, k = 4, filter?: Filter): Promise<DocumentInterface[]> {
    return (await this.similaritySearchWithScore(query, k, filter)).map(([document]) => document);
  }

  override async similaritySearchWithScore(query: string, k = 4, filter?: Filter): Promise<Scored[]> {
    return this.#scored({ ...(await this.#near(query)), k, filter });
  }

  similaritySearchVectorWithScore(embedding: number[], k: number, filter?: Filter): Promise<Scored[]> {
    return this.#scored({ embedding, k, filter });
  }

  override async maxMarginalRelevanceSearch(
    query: string,
    { k, fetchK = 20, lambda = 0.5, filter }: MaxMarginalRelevanceSearchOptions<Filter>,
  ): Promise<DocumentInterface[]> {
    const near = await this.#near(query);
    const found = await this.#search({
      ...near,
      k: Math.max(k, fetchK),
      filter,
      include: ['metadata', 'embedding'],
    });
    const matches = found.filter(({ embedding }) => embedding != null);
    const vectors = matches.map(({ embedding }) => Array.from(embedding as ArrayLike<number>));
    if (vectors[0] === undefined) return [];
    // If the collection has embedded the query, the best match stands for it.
    const chosen = maximalMarginalRelevance(near.embedding ?? vectors[0], vectors, lambda, k);
    return chosen.map((at) => this.#documentOf(matches[at]!));
  }

  async #near(
    query: string,
  ): Promise<{ embedding: number[]; text?: string } | { embedding?: undefined; text: string }> {
    if (!this.#hasModel) return { text: query };
    const hasWords = this.#options.textSearch !== undefined && query.trim() !== '';
    return { embedding: await this.embeddings.embedQuery(query), text: hasWords ? query : undefined };
  }

  /** With words, `score` is a rank. LangChain compares scores with thresholds, so it gets that of the vectors. */
  async #scored(request: Api.SearchRequest): Promise<Scored[]> {
    return (await this.#search(request)).map((match) => [
      this.#documentOf(match),
      match.vectorScore ?? (match.distance === null ? 0 : match.score),
    ]);
  }

  async #search(request: Api.SearchRequest): Promise<readonly Api.Match[]> {
    const { client, collection } = this.#options;
    const usual = { include: ['metadata'] } as const;
    const answer = await this.#read((token) =>
      client.vectors.search(collection, { ...usual, ...request, token }),
    );
    return answer?.matches ?? [];
  }

  async #rowsOf(
    documents: readonly DocumentInterface[],
    { ids }: Ids = {},
  ): Promise<(Api.VectorItem & { id: string })[]> {
    await this.#findText();
    const textField = this.#textField;
    if (ids !== undefined && ids.length !== documents.length)
      throw invalidRequest(`there are ${documents.length} documents, but ${ids.length} ids`);
    return documents.map(({ id, pageContent, metadata = {} }, at) => {
      if (Object.hasOwn(metadata, textField))
        throw invalidRequest(`a document has the metadata ${textField}: choose another textField`);
      return { id: ids?.[at] ?? id ?? randomKey(), metadata: { ...metadata, [textField]: pageContent } };
    });
  }

  #documentOf({ id, metadata, columns }: Pick<Api.Match, 'id' | 'metadata' | 'columns'>): DocumentInterface {
    const fields = Object.assign({}, metadata, columns) as Record<string, unknown>;
    const { [this.#text?.column ?? this.#textField]: text, ...others } = fields;
    return new Document({ id, pageContent: typeof text === 'string' ? text : '', metadata: others });
  }

  async #add(
    rows: readonly (Api.VectorItem & { id: string })[],
    vectors?: readonly number[][],
  ): Promise<string[]> {
    const { create } = this.#options;
    if (vectors !== undefined && vectors.length !== rows.length)
      throw invalidRequest(`there are ${rows.length} documents, but ${vectors.length} vectors`);
    const withVectors = rows.map((row, at) => ({
      ...row,
      ...(vectors && { embedding: Float32Array.from(vectors[at]!) }),
    }));
    // If an id comes twice, the last one wins.
    const items = [...new Map(withVectors.map((row) => [row.id, row])).values()];
    if (items.length > 0)
      await this.#write(items).catch(async (cause: unknown) => {
        if (!hasCode(cause, 'collection_not_found') || create === false) throw cause;
        await this.#create(vectors?.[0]?.length);
        await this.#write(items);
      });
    return rows.map(({ id }) => id);
  }

  async #create(dimension: number | undefined): Promise<void> {
    const { client, collection, create, textSearch: language } = this.#options;
    const field = this.#textField;
    const overrides = typeof create === 'object' ? create : {};
    const definition = {
      dimension,
      ...(language !== undefined && { textSearch: { field, language } }),
      ...overrides,
      ...(!this.#hasModel && { embedder: { field, ...overrides.embedder } }),
    };
    await client.collections.put(collection, definition).catch((cause: unknown) => {
      if (!hasCode(cause, 'collection_exists')) throw cause;
    });
  }

  async #write(items: readonly Api.VectorItem[]): Promise<void> {
    const { client, collection, consistency } = this.#options;
    // An import has no limit of time while its texts are embedded.
    if (items.length <= batchSize && this.#hasModel) {
      const { results, token } = await client.vectors.upsert(collection, items, { consistency });
      succeeded(results);
      return this.#remember(token);
    }
    for await (const { errors = [], token } of client.vectors.import(collection, items, { consistency })) {
      succeeded(errors);
      this.#remember(token);
    }
  }

  #remember(token: string | null | undefined): void {
    if (token != null) this.#written = { token, untilMs: performance.now() + tokenMs };
  }

  async #read<T>(read: (token: string | undefined) => Promise<T>): Promise<T | undefined> {
    await this.#findText();
    const { token, untilMs } = this.#written;
    return this.#unlessMissing(() =>
      read(performance.now() < untilMs ? token : undefined).catch((cause: unknown) => {
        // The name is an alias, and stands for another collection now.
        if (!hasCode(cause, 'invalid_token')) throw cause;
        this.#written = { untilMs: 0 };
        return read(undefined);
      }),
    );
  }

  /** A collection that the first write will create counts as empty. */
  #unlessMissing<T>(work: () => Promise<T>): Promise<T | undefined> {
    return work().catch((cause: unknown) => {
      if (hasCode(cause, 'collection_not_found') && this.#options.create !== false) return undefined;
      throw cause;
    });
  }
}

/** Throws the error of the first item that has failed, unless it has the code `except`. */
function succeeded<T extends object>(
  items: readonly (T | Pick<Api.FailedItem, 'error'>)[],
  except?: string,
): T[] {
  return items.filter((item): item is T => {
    if (!('error' in item)) return true;
    if (item.error.code === except) return false;
    throw new PgquorumError(item.error);
  });
}
