/**
 * Transactions for a program that connects to the nodes directly. It runs the same transaction manager as the
 * gateway, and retries by the same rules as libs/client. It starts no replicator.
 */
import { fenceText } from '#core/topology/index.ts';
import type { CommitCall } from '#features/transactions/protocol/transactions.ts';
import { anonymous } from '#core/platform/access/rights.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import type { Operations } from './transactions.ts';
import { PgquorumError as ClientError } from '../../../libs/client/error.ts';
import {
  commit,
  repeatRun,
  runFunction,
  Sequence,
  Transaction,
  type Errors,
  type FunctionOptions,
  type RetryOptions,
  type Steps,
  type TransactionOperation,
} from '../../../libs/client/transaction.ts';
import { sentOperation } from '../../../libs/client/transactions.ts';
import { randomKey } from '../../../libs/client/transport.ts';
import type {
  BeginQuery,
  CommittedTransaction,
  OperationResult,
  TransactionResults,
} from '../../../libs/client/types.ts';
import { loggerOf, requireRuntime, settingsOf, type ReplicationConfig } from './replication-config.ts';
import type { WriteOptions } from './replicator.ts';

export interface CommitOptions extends Omit<WriteOptions, 'collection' | 'coordinator'>, RetryOptions {
  readonly onTimeout?: 'fail' | 'degrade';
}

/** `timeoutMs` is the time for which each attempt may stay open. */
export type TransactionOptions = CommitOptions & FunctionOptions;

const errors: Errors = {
  make: (code, detail, more) =>
    new PgquorumError(code, detail, { cause: more?.cause, extra: more?.fields ?? {} }),
  read: (error) =>
    isPgquorumError(error) ? { code: error.code, status: error.entry.http, fields: error.extra } : null,
};

const caller = { principal: anonymous };

function checked(operation: TransactionOperation): object {
  try {
    return sentOperation(operation);
  } catch (cause) {
    throw cause instanceof ClientError ? invalid(cause.detail) : cause;
  }
}

function commitCall({ input }: Operations, options: CommitOptions): CommitCall {
  const { consistency, copies, zones, timeoutMs, onTimeout, idempotencyKey, lease } = options;
  const fields = {
    consistency,
    copies,
    zones,
    timeoutMs,
    onTimeout,
    idempotencyKey,
    lease: lease && fenceText(lease),
  };
  return { ...input('commitTransaction', fields), ...caller };
}

const resolved = ({ aliases }: Operations, operation: TransactionOperation): TransactionOperation => ({
  ...operation,
  collection: aliases.resolve(operation.collection),
});

function stepsOf(operations: Operations, id: string, options: CommitOptions): Steps {
  const { transactions } = operations;
  return {
    id,
    errors,
    execute: (operation, shard) =>
      transactions.execute(id, checked(resolved(operations, operation)), {
        ...caller,
        shard,
        signal: options.signal,
      }) as Promise<OperationResult>,
    commit: async () => transactions.commit(id, commitCall(operations, options)),
    rollback: () => transactions.rollback(id, { ...caller, onlyOpen: true }),
  };
}

function begin(operations: Operations, { consistency, timeoutMs }: BeginQuery): string {
  const query = operations.input('beginTransaction', { consistency, timeoutMs });
  return operations.transactions.begin({ ...query, ...caller }).id;
}

const sequences = new WeakMap<Transaction, Sequence>();

export class ShardTransaction extends Transaction {
  constructor(sequence: Sequence) {
    super(sequence);
    sequences.set(this, sequence);
  }

  /** Like `execute`, but refuses keys outside `shard`, and limits a delete by filter to `shard`. */
  executeOnShard(shard: number, operation: TransactionOperation): Promise<OperationResult> {
    const sequence = sequences.get(this)!;
    // Pass NaN if an untyped caller omits `shard`. With undefined, a delete by filter would apply to all shards.
    return sequence.add(() => sequence.steps.execute(operation, shard ?? Number.NaN));
  }
}

export class TransactionCoordinator {
  readonly #config: ReplicationConfig;
  readonly #settings: ReturnType<typeof settingsOf>;
  readonly #closed = new AbortController();
  #opening: Promise<Operations> | null = null;

  /** Connects when it is first used. Throws `settings_invalid`, which lists every mistake in the configuration. */
  constructor(config: ReplicationConfig) {
    this.#config = config;
    this.#settings = settingsOf(config);
  }

  /** `timeoutMs` is the time for which the transaction may stay open. */
  async begin(options: BeginQuery = {}): Promise<ShardTransaction> {
    const operations = await this.#open();
    return new ShardTransaction(new Sequence(stepsOf(operations, begin(operations, options), {})));
  }

  executeOnShard(
    transaction: ShardTransaction,
    shard: number,
    operation: TransactionOperation,
  ): Promise<OperationResult> {
    return transaction.executeOnShard(shard, operation);
  }

  /**
   * Commits, and retries until the outcome is known. If it throws `write_outcome_unknown`, call it again. Any process
   * can do that with the id of the transaction.
   */
  async commit(
    transaction: Transaction | string,
    options: CommitOptions = {},
  ): Promise<CommittedTransaction> {
    if (typeof transaction === 'string')
      return commit(stepsOf(await this.#open(), transaction, options), this.#untilClosed(options));
    const sequence = sequences.get(transaction)!;
    try {
      sequence.close();
    } catch (cause) {
      await sequence.steps.rollback();
      throw cause;
    }
    return this.commit(transaction.id, options);
  }

  /** Throws `transaction_committed` if the transaction has already committed. */
  async rollback(transaction: Transaction | string): Promise<void> {
    const id = typeof transaction === 'string' ? transaction : transaction.id;
    await (await this.#open()).transactions.rollback(id, caller);
  }

  /** Runs the operations in one transaction and commits. Retries use an idempotency key, so it commits at most once. */
  async run(
    requested: readonly TransactionOperation[],
    options: CommitOptions = {},
  ): Promise<TransactionResults> {
    const operations = await this.#open();
    const idempotencyKey = options.idempotencyKey ?? randomKey();
    const call = { ...commitCall(operations, { ...options, idempotencyKey }), signal: options.signal };
    const all = requested.map((operation) => checked(resolved(operations, operation)));
    const attempt = () => operations.transactions.run(all, call) as Promise<TransactionResults>;
    return repeatRun(errors, this.#untilClosed(options), attempt);
  }

  /**
   * Runs the function in a transaction, commits, and returns its result. If the function throws, the transaction is
   * rolled back. After a deadlock or the failure of a node the function runs again, so it should have no other effects.
   */
  async transaction<T>(
    work: (transaction: ShardTransaction) => T | Promise<T>,
    { timeoutMs, ...options }: TransactionOptions = {},
  ): Promise<T> {
    const operations = await this.#open();
    const steps = async () => stepsOf(operations, begin(operations, { ...options, timeoutMs }), options);
    const run = (sequence: Sequence) => work(new ShardTransaction(sequence));
    return runFunction({ errors, begin: steps }, run, this.#untilClosed(options));
  }

  async getShardForKey(collection: string, key: string): Promise<number> {
    const { shards, aliases } = await this.#open();
    return (await shards.of({ collection: aliases.resolve(collection), key })).shard;
  }

  /** Rolls back the open transactions, waits for running commits, and closes all connections. */
  async close(): Promise<void> {
    this.#closed.abort(new PgquorumError('shutting_down', 'the transaction coordinator is closed'));
    const opening = this.#opening;
    this.#opening = null;
    const operations = await opening?.catch(() => null); // the first caller got the error
    await operations?.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  #untilClosed<T extends RetryOptions>(options: T): T {
    const { signal } = this.#closed;
    return {
      ...options,
      signal: options.signal === undefined ? signal : AbortSignal.any([signal, options.signal]),
    };
  }

  #open(): Promise<Operations> {
    this.#closed.signal.throwIfAborted();
    requireRuntime('TransactionCoordinator');
    this.#opening ??= import('./transactions.ts')
      .then(({ openOperations }) =>
        openOperations(this.#settings, loggerOf('gateway', this.#config, this.#settings)),
      )
      .catch((cause: unknown) => {
        this.#opening = null;
        throw cause;
      });
    return this.#opening;
  }
}
