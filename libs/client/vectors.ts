/** Methods for collections, vectors and search. */
import { CollectionsCalls, routes, VectorsCalls } from './calls.ts';
import { givenEmbedding, withEmbedding } from './embedding.ts';
import { invalidRequest } from './error.ts';
import { exportRows, importItems, type ExportRequest } from './lines.ts';
import {
  jsonText,
  randomKey,
  requestTo,
  type CallOptions,
  type Request,
  type Transport,
} from './transport.ts';
import type {
  AttachedTable,
  AttachPreview,
  AttachRequest,
  ChangedCollection,
  ChangedRows,
  CollectionChange,
  CountRequest,
  DetachRequest,
  ExportedVector,
  Facets,
  FacetsRequest,
  FailedItem,
  FailedSearch,
  ImportItem,
  ImportReport,
  LeaseInfo,
  ListedVector,
  ListRequest,
  PatchWhereRequest,
  ReadQuery,
  SearchAnswer,
  SearchBatchAnswer,
  SearchRequest,
  StartedJob,
  StoredVector,
  StoredVectors,
  VectorCount,
  VectorItem,
  VectorPage,
  VectorPatch,
  WriteAnswer,
  WriteQuery,
  WrittenVector,
} from './types.ts';

export type GetOptions = CallOptions & ReadQuery;
export type SearchOptions = CallOptions & Pick<ReadQuery, 'timeoutMs'>;
export interface Fenceable {
  /** The write fails with `fenced` unless this lease is still held. That error is never retried. */
  readonly lease?: Pick<LeaseInfo, 'resource' | 'epoch'>;
}
export const leaseHeader = (lease: Fenceable['lease']): string | undefined =>
  lease === undefined ? undefined : `${lease.resource};${lease.epoch}`;

/** The id of a row. An integer is converted to a string, and answers always contain the string. */
export type Id = string | number | bigint;

export interface WriteOptions extends CallOptions, WriteQuery, Fenceable {
  /**
   * If this is missing, the client generates a key, so that its own retries are safe. To make retries safe after a
   * restart of your program too, store a key of your own and pass it here.
   */
  readonly idempotencyKey?: string;
  /**
   * Pass true if your own key may have been sent before. The gateway then looks the key up on all nodes, which takes a
   * round trip to the farthest one. The client marks its own retries by itself.
   */
  readonly isRetry?: boolean;
}

/**
 * The value of the header `Idempotency-Retry`. It is `false` if the client generates the idempotency key, because that
 * key is new. With the caller's own key, it is `isRetry`.
 */
const retryHeader = ({ idempotencyKey, isRetry }: WriteOptions): string | undefined =>
  idempotencyKey === undefined ? 'false' : isRetry?.toString();

export interface ImportOptions extends WriteOptions {
  /** Skips this number of items. To continue an interrupted import, pass the `line` of its last report. */
  readonly from?: number;
  /** Called about once a second with the number of items that are done, also between two reports. */
  readonly onProgress?: (items: number) => void;
}
/** The rows that pass `filter`. A filter that is missing or empty needs `all: true`. */
export type ChosenRows = Omit<PatchWhereRequest, 'metadata'>;

export interface ExportOptions extends Pick<ListRequest, 'filter'> {
  /** Starts after the vector with this id. */
  readonly after?: string;
  readonly include?: readonly ('version' | 'crdt' | 'columns')[];
  /** The token of a write or an import. The export then includes all changes of that write or import. */
  readonly token?: string;
  readonly signal?: AbortSignal;
}

const detachDeadlineMs = 120_000;

export class Collections extends CollectionsCalls {
  /** Not retried if the request changes indexes, because each retry would start another job that builds the indexes. */
  change(name: string, body: CollectionChange, options?: CallOptions): Promise<ChangedCollection> {
    const repeatable = [
      body.index,
      body.quantization,
      body.metadataIndex,
      body.rangeFields,
      body.textSearch,
    ].every((setting) => setting === undefined);
    return this.transport.json(requestTo(routes.changeCollection, { name }, { body, repeatable }), options);
  }

  /** Makes an existing table a collection. */
  attach(name: string, body: Omit<AttachRequest, 'dryRun'>, options?: CallOptions): Promise<AttachedTable> {
    return this.transport.json(requestTo(routes.attachTable, { name }, { body }), options);
  }

  /** Returns what attaching would do. Changes nothing. */
  previewAttach(
    name: string,
    request: Omit<AttachRequest, 'dryRun'>,
    options?: CallOptions,
  ): Promise<AttachPreview> {
    const body = { ...request, dryRun: true };
    return this.transport.json(requestTo(routes.attachTable, { name }, { body, repeatable: true }), options);
  }

  /**
   * Detaches the table. First waits for changes that are still being replicated, and compares all rows. A large table
   * may need a longer `deadlineMs`. `losers` names a table, as `schema.table`, that is created on each node to keep the
   * losing rows of open conflicts.
   */
  detach(
    name: string,
    { losers, waitMs, force, ...options }: CallOptions & DetachRequest = {},
  ): Promise<void> {
    const body = { losers, waitMs, force };
    return this.transport.json(requestTo(routes.detachTable, { name }, { body }), {
      deadlineMs: (waitMs ?? 0) + detachDeadlineMs,
      ...options,
    });
  }
}

/**
 * Throws if JSON would change the value. `JSON.stringify` leaves out `undefined`, and writes NaN as null and a set as
 * `{}`. A filter would then match more rows than the caller means, and a patch would remove a field. A patch may
 * contain `undefined`, which leaves its field unchanged.
 */
export function checkSentUnchanged(field: 'filter' | 'metadata', content: unknown): void {
  const check = (name: string, value: unknown): unknown => {
    if (typeof value === 'bigint') return null; // the transport sends its digits
    const kind = Object.prototype.toString.call(value).slice(8, -1);
    const isKept =
      kind === 'Number' ? Number.isFinite(value) : /^(Null|Boolean|String|Array|Object)$/.test(kind);
    if (isKept || (value === undefined && field === 'metadata')) return value;
    const shown = kind === 'Number' || kind === 'Undefined' ? String(value) : `a ${kind}`;
    const detail = `${field}: ${name || 'it'} is ${shown}, which JSON cannot express; nothing was sent`;
    throw invalidRequest(detail);
  };
  try {
    JSON.stringify(content ?? null, check);
  } catch (cause) {
    throw cause instanceof TypeError ? invalidRequest(`${field}: ${cause.message}; nothing was sent`) : cause;
  }
}

export class Vectors extends VectorsCalls {
  readonly #float32: boolean;

  constructor(transport: Transport, float32: boolean) {
    super(transport);
    this.#float32 = float32;
  }

  /** Returns one result per item. An item that failed has `error`. Throws if all items failed. */
  upsert(collection: string, vectors: readonly VectorItem[], options?: WriteOptions): Promise<WriteAnswer> {
    const body = { vectors: vectors.map(withEmbedding) };
    return this.#write(requestTo(routes.upsertVectors, { collection }, { body }), options);
  }

  /** With `ifMatch`, the write only happens if that is the current version. */
  async patch(
    collection: string,
    id: Id,
    patch: VectorPatch,
    options: WriteOptions & { readonly ifMatch?: string } = {},
  ): Promise<WrittenVector> {
    checkSentUnchanged('metadata', patch.metadata);
    const headers = { 'if-match': options.ifMatch };
    return this.#write(
      requestTo(routes.patchVector, { collection, id }, { body: withEmbedding(patch), headers }),
      options,
    );
  }

  async delete(collection: string, id: Id, options?: WriteOptions): Promise<WrittenVector> {
    return this.#write(requestTo(routes.deleteVector, { collection, id }), options);
  }

  deleteAll(collection: string, ids: readonly Id[], options?: WriteOptions): Promise<WriteAnswer> {
    return this.#write(requestTo(routes.deleteVectors, { collection }, { body: { ids } }), options);
  }

  /** Deletes the rows that pass a filter. If many rows match, the answer is a job: see `jobs.wait`. */
  async deleteWhere(
    collection: string,
    { filter, all }: ChosenRows,
    options?: WriteOptions,
  ): Promise<ChangedRows | StartedJob> {
    checkSentUnchanged('filter', filter);
    return this.#write(requestTo(routes.deleteVectors, { collection }, { body: { filter, all } }), options);
  }

  /** Merges `metadata` into the rows that pass a filter. If many rows match, the answer is a job: see `jobs.wait`. */
  async patchWhere(
    collection: string,
    body: PatchWhereRequest,
    options?: WriteOptions,
  ): Promise<ChangedRows | StartedJob> {
    checkSentUnchanged('filter', body.filter);
    checkSentUnchanged('metadata', body.metadata);
    return this.#write(requestTo(routes.patchVectors, { collection }, { body }), options);
  }

  /** One page of the rows that pass a filter, in key order. Only a page without `nextCursor` is the last one. */
  async list(collection: string, body: ListRequest = {}, options?: SearchOptions): Promise<VectorPage> {
    const page = await this.transport.json<VectorPage>(
      requestTo(routes.listVectors, { collection }, { body, query: { timeoutMs: options?.timeoutMs } }),
      options,
    );
    return { ...page, items: page.items.map((item) => this.#shown(item)) };
  }

  /** The rows of all pages of `list`. `limit` is the size of a page, and the options apply to each page. */
  async *all(
    collection: string,
    request: ListRequest = {},
    options?: SearchOptions,
  ): AsyncGenerator<ListedVector, void> {
    let { cursor } = request;
    do {
      const page = await this.list(collection, { ...request, cursor }, options);
      yield* page.items;
      cursor = page.nextCursor;
    } while (cursor !== undefined);
  }

  /** The exact number of rows that pass a filter. */
  count(collection: string, body: CountRequest = {}, options?: SearchOptions): Promise<VectorCount> {
    return this.transport.json(
      requestTo(routes.countVectors, { collection }, { body, query: { timeoutMs: options?.timeoutMs } }),
      options,
    );
  }

  /** Counts the rows that pass a filter by the values of their fields. */
  facets(collection: string, body: FacetsRequest, options?: SearchOptions): Promise<Facets> {
    return this.transport.json(
      requestTo(routes.countFacets, { collection }, { body, query: { timeoutMs: options?.timeoutMs } }),
      options,
    );
  }

  async get(collection: string, id: Id, options?: GetOptions): Promise<StoredVector> {
    return this.#shown(
      await this.transport.json<StoredVector>(
        requestTo(routes.getVector, { collection, id }, { query: readQuery(options) }),
        options,
      ),
    );
  }

  /** Items that do not exist have `error`. */
  async getAll(
    collection: string,
    ids: readonly Id[],
    options?: GetOptions,
  ): Promise<readonly (StoredVector | FailedItem)[]> {
    const { items } = await this.transport.json<StoredVectors>(
      requestTo(routes.getVectors, { collection }, { body: { ids }, query: readQuery(options) }),
      options,
    );
    return items.map((item) => ('error' in item ? item : this.#shown(item)));
  }

  async search(collection: string, request: SearchRequest, options?: SearchOptions): Promise<SearchAnswer> {
    const body = withEmbedding(request);
    const answer = await this.transport.json<SearchAnswer>(
      requestTo(routes.search, { collection }, { body, query: { timeoutMs: options?.timeoutMs } }),
      options,
    );
    return this.#found(answer);
  }

  /**
   * Runs several searches in one request. Returns one result for each, in the same order. A search that failed has
   * `error`.
   */
  async searchAll(
    collection: string,
    requests: readonly SearchRequest[],
    options?: SearchOptions,
  ): Promise<readonly (SearchAnswer | FailedSearch)[]> {
    const body = { searches: requests.map((request) => withEmbedding(request)) };
    const { results } = await this.transport.json<SearchBatchAnswer>(
      requestTo(routes.searchBatch, { collection }, { body, query: { timeoutMs: options?.timeoutMs } }),
      options,
    );
    return results.map((result) => ('error' in result ? result : this.#found(result)));
  }

  #found(answer: SearchAnswer): SearchAnswer {
    return this.#float32 ? { ...answer, matches: answer.matches.map((match) => this.#shown(match)) } : answer;
  }

  /**
   * Writes any number of items, and returns a report after every few thousand. To continue after a restart of your
   * program, pass the same `idempotencyKey`, and `from`.
   */
  import(
    collection: string,
    items: Iterable<ImportItem> | AsyncIterable<ImportItem>,
    options: ImportOptions = {},
  ): AsyncGenerator<ImportReport, void> {
    const {
      consistency,
      copies,
      zones,
      timeoutMs,
      coordinator,
      onTimeout,
      from = 0,
      idempotencyKey,
    } = options;
    const key = idempotencyKey ?? randomKey();
    const query = { consistency, copies, zones, timeoutMs, coordinator, onTimeout };
    return importItems(
      this.transport,
      items,
      {
        path: requestTo(routes.importVectors, { collection }).path,
        query,
        key,
        retry: from > 0 ? 'true' : retryHeader(options),
        from,
        lease: leaseHeader(options.lease),
        onProgress: options.onProgress,
      },
      options,
    );
  }

  /** All vectors that pass the filter, each once. If the connection breaks, the export continues automatically. */
  export(collection: string, options: ExportOptions = {}): AsyncGenerator<ExportedVector, void> {
    return exportRows(this.transport, this.#exportRequest(collection, options), (row) => row);
  }

  /** As `export`, but each row is its JSON text. So numbers keep all their digits. */
  exportLines(collection: string, options: ExportOptions = {}): AsyncGenerator<string, void> {
    return exportRows(this.transport, this.#exportRequest(collection, options), (_, line) => line);
  }

  #exportRequest(
    collection: string,
    { after, include, filter, token, signal }: ExportOptions,
  ): ExportRequest {
    return {
      path: requestTo(routes.exportVectors, { collection }).path,
      after,
      include: include?.join(','),
      filter: filter == null ? undefined : jsonText(filter),
      token,
      signal,
      float32: this.#float32,
    };
  }

  #write<T>(request: Request, options: WriteOptions = {}): Promise<T> {
    const { consistency, copies, zones, timeoutMs, coordinator, onTimeout } = options;
    const key = options.idempotencyKey ?? randomKey();
    return this.transport.json(
      {
        ...request,
        query: { consistency, copies, zones, timeoutMs, coordinator, onTimeout },
        headers: {
          ...request.headers,
          'idempotency-key': key,
          'idempotency-retry': retryHeader(options),
          lease: leaseHeader(options.lease),
        },
        repeatable: true,
      },
      options,
    );
  }

  #shown<T extends object>(item: T): T {
    return 'embedding' in item ? { ...item, embedding: givenEmbedding(item.embedding, this.#float32) } : item;
  }
}

const readQuery = ({ consistency, timeoutMs, include, token }: GetOptions = {}) => ({
  consistency,
  timeoutMs,
  include,
  token,
});
