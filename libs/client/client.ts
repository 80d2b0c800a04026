/** The client for a gateway. It has a method for each route, grouped like the routes. */
import { Groups, routes } from './calls.ts';
import { Documents } from './documents.ts';
import { invalidRequest, localError, PgquorumError } from './error.ts';
import { Leases } from './leases.ts';
import { Cluster, Conflicts, DeadLetters, Jobs, Replication } from './admin.ts';
import { serverEvents, type StreamOptions } from './server-events.ts';
import type { Transaction } from './transaction.ts';
import { Transactions, transactionWith, type TransactionOptions } from './transactions.ts';
import { requestTo, Transport, type CallOptions, type TransportOptions } from './transport.ts';
import type { ChangeData, EventData, EventType, Ready, TransactionPlace } from './types.ts';
import { Collections, Vectors } from './vectors.ts';

export interface ClientOptions extends TransportOptions {
  /** Return dense embeddings as `Float32Array` instead of arrays of numbers. */
  readonly float32?: boolean;
}

export interface Readiness {
  readonly ready: boolean;
  /** Why the gateway is not ready. Empty if it is ready. */
  readonly reasons: readonly string[];
}

export interface ClusterEvent extends EventData {
  readonly id: string;
}

export interface Change extends ChangeData {
  /** The position from which the stream can continue. Only the last change of a transaction has one. */
  readonly position: string | null;
}

/** The copy must be emptied, and its stored position deleted. All rows follow. */
export interface Clear {
  readonly op: 'clear';
}

/** The changes that one transaction made in one collection. */
export interface ChangedTransaction {
  /** The node that committed the transaction. */
  readonly origin: string;
  readonly changes: readonly Change[];
  /** The position from which the stream can continue. Null if more of this transaction follows. */
  readonly position: string | null;
  /** Why these changes are not exactly one transaction as it was committed. Null if they are. */
  readonly rowByRow: NonNullable<TransactionPlace['rowByRow']> | null;
}

export interface ChangesOptions {
  /** A position. Default: from now on. */
  readonly from?: string;
  /** Ends the stream when it has returned everything that was committed before the call. */
  readonly until?: 'now';
  /** Called with each position that arrives without a change, such as the position at the end of the stream. */
  readonly onPosition?: (position: string) => void;
  /**
   * Called with each report of progress. Gets the nodes whose changes do not arrive at the moment, each with the
   * reason. While there are any, the stream is not up to date.
   */
  readonly onWaiting?: (nodes: Readonly<Record<string, string>>) => void;
  readonly signal?: AbortSignal;
}

/** A transaction that is too large for memory is returned in parts of this many changes. */
const partChanges = 1000;

export class PgquorumClient extends Groups {
  override readonly collections: Collections;
  override readonly vectors: Vectors;
  override readonly documents: Documents;
  override readonly transactions: Transactions;
  override readonly conflicts: Conflicts;
  override readonly deadLetters: DeadLetters;
  override readonly replication: Replication;
  override readonly cluster: Cluster;
  override readonly jobs: Jobs;
  override readonly leases: Leases;
  readonly #transport: Transport;

  constructor(options: ClientOptions) {
    const transport = new Transport(options);
    super(transport);
    this.#transport = transport;
    this.collections = new Collections(transport);
    this.vectors = new Vectors(transport, options.float32 === true);
    this.documents = new Documents(transport);
    this.transactions = new Transactions(transport, options.float32 === true);
    this.conflicts = new Conflicts(transport);
    this.deadLetters = new DeadLetters(transport);
    this.replication = new Replication(transport);
    this.cluster = new Cluster(transport);
    this.jobs = new Jobs(transport);
    this.leases = new Leases(transport);
  }

  /**
   * Runs the function in a transaction, commits, and returns its result. If the function throws, the transaction is
   * rolled back. After a deadlock or the failure of a node the function runs again, so it should have no other effects.
   */
  transaction<T>(
    work: (transaction: Transaction) => T | Promise<T>,
    options: TransactionOptions = {},
  ): Promise<T> {
    return transactionWith(this.transactions, work, this.#transport.withDefaults(options));
  }

  /**
   * Events of the cluster, from now on or after the event `after`. Reconnects automatically. Ends when the signal
   * aborts or the caller stops.
   */
  async *events(
    options: StreamOptions & { readonly types?: readonly EventType[] } = {},
  ): AsyncGenerator<ClusterEvent, void> {
    const query = { types: options.types?.join(',') };
    for await (const { id, data } of serverEvents(
      this.#transport,
      { path: routes.streamEvents.path, query },
      options,
    ))
      yield { ...(JSON.parse(data) as object), id } as ClusterEvent;
  }

  /**
   * Every committed change of a collection, from now on or after the `position` of a change. Reconnects and ends like
   * `events`.
   */
  async *changes(collection: string, options: ChangesOptions = {}): AsyncGenerator<Change, void> {
    if (options.from === 'snapshot') throw invalidRequest('from: to begin with all rows, call copy');
    yield* this.#stream(collection, options) as AsyncGenerator<Change, void>;
  }

  /**
   * All that is needed to keep a copy of a collection: `clear`, all rows and tombstones, and then the changes. Store a
   * change only if its `order` is greater than that of its key in the copy. With `from`, an earlier copy is continued.
   * Whenever changes are missing, it begins again with `clear`.
   */
  async *copy(collection: string, options: ChangesOptions = {}): AsyncGenerator<Change | Clear, void> {
    for (let from = options.from ?? 'snapshot'; ; from = 'snapshot')
      try {
        return yield* this.#stream(collection, { ...options, from });
      } catch (cause) {
        if (!(cause instanceof PgquorumError) || cause.code !== 'position_expired') throw cause;
      }
  }

  async *#stream(
    collection: string,
    { from, until, onPosition, onWaiting, signal }: ChangesOptions,
  ): AsyncGenerator<Change | Clear, void> {
    const request = { path: requestTo(routes.streamChanges, { collection }).path, query: { from, until } };
    for await (const { id, type, data } of serverEvents(this.#transport, request, { signal })) {
      if (type === 'position') onWaiting?.((JSON.parse(data) as { waiting: Record<string, string> }).waiting);
      if (type === 'position' || type === 'end') onPosition?.(id!);
      else yield { ...(JSON.parse(data) as object), position: id } as Change;
      if (type === 'end') return;
    }
    // With `until`, an abort must throw. If the stream just ended, the caller would think that it has received all
    // changes.
    if (until !== undefined) signal?.throwIfAborted();
  }

  /**
   * Like `changes`, but returns the changes of each transaction together, once the last change of the transaction has
   * arrived. A transaction that is too large for memory comes in parts.
   */
  async *changedTransactions(
    collection: string,
    options: ChangesOptions = {},
  ): AsyncGenerator<ChangedTransaction, void> {
    const open = new Map<string, Change[]>();
    for await (const change of this.changes(collection, options)) {
      const { origin, position, transaction } = change;
      // After a reconnect, a transaction that had not ended comes again from its start.
      const changes = (transaction.index === 0 ? undefined : open.get(origin)) ?? [];
      open.set(origin, changes);
      changes.push(change);
      const { last, rowByRow = null } = transaction;
      if (!last && (rowByRow !== 'size' || changes.length < partChanges)) continue;
      open.delete(origin);
      yield { origin, changes, position, rowByRow };
    }
  }

  /**
   * The current position in the changes of a collection. A read that follows may still lack earlier changes, because
   * its replica may lag. To keep a copy, call `copy`.
   */
  async position(collection: string, { signal }: { readonly signal?: AbortSignal } = {}): Promise<string> {
    const request = { path: requestTo(routes.streamChanges, { collection }).path, query: {} };
    for await (const { id } of serverEvents(this.#transport, request, { signal })) if (id !== null) return id;
    signal?.throwIfAborted();
    throw localError('connection_failed', 'the stream ended before its first event');
  }

  /** Whether this gateway can serve. `cluster.health()` has the state of the cluster. */
  async ready(options?: CallOptions): Promise<Readiness> {
    try {
      await this.#transport.json<Ready>(routes.getReadiness, options);
      return { ready: true, reasons: [] };
    } catch (cause) {
      if (!(cause instanceof PgquorumError) || cause.code !== 'not_ready') throw cause;
      return { ready: false, reasons: cause.body['reasons'] as string[] };
    }
  }

  /** Resolves if the gateway's process answers. */
  async alive(options?: CallOptions): Promise<void> {
    await this.#transport.json(routes.getProcess, options);
  }

  /** Metrics in the format of Prometheus. */
  metrics(options?: CallOptions): Promise<string> {
    return this.#transport.text(routes.getMetrics, options);
  }

  /** The OpenAPI document of this gateway. */
  document(options?: CallOptions): Promise<Record<string, unknown>> {
    return this.#transport.json(routes.getDocument, options);
  }
}
