/** Methods for documents. They extend the generated methods in calls.ts. */
import { pages } from './admin.ts';
import { DocumentsCalls, routes } from './calls.ts';
import { localError } from './error.ts';
import { requestTo, type CallOptions, type Request } from './transport.ts';
import type { DocumentQuery, DocumentRequest, ListedDocument, WriteQuery, WrittenDocument } from './types.ts';
import { leaseHeader, type Fenceable } from './vectors.ts';

/** `timeoutMs` and `deadlineMs` apply to each request. A long document may need several. */
export interface DocumentOptions extends CallOptions, WriteQuery, Fenceable {
  /** Called after each request, with the sums so far. */
  readonly onProgress?: (document: WrittenDocument) => void;
}

/** The gateway's default for `timeoutMs`. */
const timeoutMsDefault = 60_000;
const retryingMs = 30_000;

export class Documents extends DocumentsCalls {
  /**
   * Splits a text into passages, which replace those of its source. Embeds only what has changed. Repeats the request
   * until the document is done. If it throws, the next call continues the work.
   */
  async put(
    collection: string,
    body: DocumentRequest,
    options: DocumentOptions = {},
  ): Promise<WrittenDocument> {
    const request = requestTo(routes.putDocument, { collection }, { body });
    let sum = await this.#write(request, options);
    options.onProgress?.(sum);
    while (!sum.done) {
      if (sum.written > 2 * sum.passages)
        throw localError('deadline_exceeded', `another writer keeps changing the passages of ${body.source}`);
      const next = await this.#write(request, options);
      const written = sum.written + next.written;
      const embedded = sum.embedded + next.embedded;
      // A token covers the writes of only one request.
      sum = { ...next, written, embedded, token: null };
      options.onProgress?.(sum);
    }
    return sum;
  }

  /** Removes the passages of a document, if there are any. */
  delete(
    collection: string,
    { source, ...options }: Pick<DocumentRequest, 'source'> & Omit<DocumentOptions, 'onProgress'>,
  ): Promise<WrittenDocument> {
    return this.#write(requestTo(routes.deleteDocument, { collection }, { query: { source } }), options);
  }

  /** The documents of all pages of `list`. */
  all(
    collection: string,
    query: Omit<DocumentQuery, 'cursor'> = {},
    options?: CallOptions,
  ): AsyncGenerator<ListedDocument, void> {
    return pages((cursor) => this.list(collection, { limit: 1000, ...query, cursor }, options));
  }

  #write(request: Request, options: DocumentOptions): Promise<WrittenDocument> {
    const {
      consistency,
      copies,
      zones,
      timeoutMs,
      onTimeout,
      coordinator,
      lease,
      onProgress: _,
      ...call
    } = options;
    const query = { ...request.query, consistency, copies, zones, timeoutMs, onTimeout, coordinator };
    return this.transport.json(
      { ...request, query, headers: { lease: leaseHeader(lease) } },
      { deadlineMs: (timeoutMs ?? timeoutMsDefault) + retryingMs, ...call },
    );
  }
}
