/** Methods for transactions: one for each route, and one that runs a function. */
import { routes, TransactionsCalls } from './calls.ts';
import { givenEmbedding, withEmbedding } from './embedding.ts';
import { PgquorumError } from './error.ts';
import {
  repeatRun,
  runFunction,
  Transaction,
  type Errors,
  type FunctionOptions,
  type RetryOptions,
  type Steps,
  type TransactionOperation,
} from './transaction.ts';
import { randomKey, requestTo, type CallOptions, type Request, type Transport } from './transport.ts';
import type {
  BeginQuery,
  BegunTransaction,
  CommittedTransaction,
  OperationResult,
  TransactionResults,
  TransactionVector,
} from './types.ts';
import { checkSentUnchanged, leaseHeader, type SearchOptions, type WriteOptions } from './vectors.ts';

export type CommitOptions = Omit<WriteOptions, 'coordinator'>;
/** `deadlineMs` applies to each attempt. */
export type RunOptions = CommitOptions & RetryOptions;
/** `timeoutMs` is the time for which each attempt may stay open. `deadlineMs` applies to each request. */
export type TransactionOptions = CommitOptions & FunctionOptions;

const errors: Errors = {
  make: (code, detail, more) =>
    new PgquorumError({ code, status: 0, detail, cause: more?.cause, body: more?.fields ?? {} }),
  read: (error) =>
    error instanceof PgquorumError ? { code: error.code, status: error.status, fields: error.body } : null,
};

/** The time limit for the rollback after a failure. */
const rollbackMs = 2000;

/** Converts an operation for sending. Throws if serializing it as JSON would change its meaning. */
export function sentOperation(operation: TransactionOperation): object {
  if ('filter' in operation) checkSentUnchanged('filter', operation.filter);
  if (operation.op === 'upsert') return { ...operation, vectors: operation.vectors.map(withEmbedding) };
  if (operation.op !== 'patch') return operation;
  checkSentUnchanged('metadata', operation.metadata);
  return withEmbedding(operation);
}

const commitParts = ({
  consistency,
  copies,
  zones,
  timeoutMs,
  onTimeout,
  ...options
}: CommitOptions): Partial<Request> => ({
  query: { consistency, copies, zones, timeoutMs, onTimeout },
  headers: { 'idempotency-key': options.idempotencyKey, lease: leaseHeader(options.lease) },
});

export class Transactions extends TransactionsCalls {
  readonly #float32: boolean;

  constructor(transport: Transport, float32: boolean) {
    super(transport);
    this.#float32 = float32;
  }

  /** `timeoutMs` is the time for which the transaction may stay open. */
  begin(options: CallOptions & BeginQuery = {}): Promise<BegunTransaction> {
    const query = { consistency: options.consistency, timeoutMs: options.timeoutMs };
    return this.transport.json(requestTo(routes.beginTransaction, {}, { query }), options);
  }

  /**
   * Runs one operation, and never retries it. After any error, call `rollback`: the gateway may not have seen the
   * request, and the transaction is then still open.
   */
  async execute(
    transaction: string,
    operation: TransactionOperation,
    options: Omit<SearchOptions, 'retries'> = {},
  ): Promise<OperationResult> {
    const parts = { body: sentOperation(operation), query: { timeoutMs: options.timeoutMs } };
    const request = requestTo(routes.executeInTransaction, { transaction }, parts);
    return this.#shown(await this.transport.json(request, { ...options, retries: 0 }));
  }

  /** A commit can safely be repeated, even on another gateway. */
  async commit(transaction: string, options: CommitOptions = {}): Promise<CommittedTransaction> {
    return this.transport.json(
      requestTo(routes.commitTransaction, { transaction }, commitParts(options)),
      options,
    );
  }

  async rollback(transaction: string, options: SearchOptions = {}): Promise<void> {
    const query = { timeoutMs: options.timeoutMs };
    await this.transport.json(requestTo(routes.rollbackTransaction, { transaction }, { query }), options);
  }

  /** Runs the operations and commits, in one request. It is retried with an idempotency key. */
  async run(
    operations: readonly TransactionOperation[],
    options: RunOptions = {},
  ): Promise<TransactionResults> {
    const parts = commitParts({ ...options, idempotencyKey: options.idempotencyKey ?? randomKey() });
    const body = { operations: operations.map(sentOperation) };
    const request = requestTo(routes.runTransaction, {}, { ...parts, body });
    const answer = await repeatRun(errors, this.transport.withDefaults(options), () =>
      this.transport.json<TransactionResults>(request, { ...options, retries: 0 }),
    );
    return { ...answer, results: answer.results.map((result) => this.#shown(result)) };
  }

  #shown(result: OperationResult): OperationResult {
    if (!this.#float32 || result.vectors === undefined) return result;
    const vectors = result.vectors.map((vector) => ({
      ...vector,
      embedding: givenEmbedding(vector.embedding, true),
    }));
    return { ...result, vectors: vectors as TransactionVector[] };
  }
}

export function transactionWith<T>(
  calls: Transactions,
  work: (transaction: Transaction) => T | Promise<T>,
  options: TransactionOptions,
): Promise<T> {
  const { timeoutMs, ...others } = options;
  const once = { ...others, retries: 0 };
  const begin = async (): Promise<Steps> => {
    const { id } = await calls.begin({ ...once, timeoutMs });
    return {
      id,
      errors,
      execute: (operation) => calls.execute(id, operation, once),
      commit: () => calls.commit(id, once),
      rollback: () => calls.rollback(id, { deadlineMs: rollbackMs, retries: 1 }),
    };
  };
  return runFunction({ errors, begin }, (sequence) => work(new Transaction(sequence)), options);
}
