/**
 * Runs a function in a transaction, and decides what may be repeated. The HTTP client and the in-process library share
 * this code.
 *
 * Invariant: the function runs again only if the earlier attempt is known never to commit. That is known if its commit
 * was never sent, or if the commit has answered `transaction_aborted`. An operation is never sent twice.
 */
import { pause, pauseMs } from './transport.ts';
import type {
  CommittedTransaction,
  OperationResult,
  TransactionVector,
  VectorItem,
  VectorPatch,
} from './types.ts';
import type { ChosenRows, Id } from './vectors.ts';

/** What must be true of a row. `ifMatch` and `filter` imply that it exists. */
export interface Condition {
  readonly exists?: boolean;
  readonly ifMatch?: string;
  readonly filter?: Readonly<Record<string, unknown>>;
}

export type TransactionOperation = { readonly collection: string } & (
  | { readonly op: 'upsert'; readonly vectors: readonly VectorItem[] }
  | ({ readonly op: 'patch'; readonly id: Id; readonly ifMatch?: string } & VectorPatch)
  | { readonly op: 'delete'; readonly ids: readonly Id[] }
  | ({ readonly op: 'delete' } & ChosenRows)
  | { readonly op: 'get'; readonly ids: readonly Id[]; readonly forUpdate?: boolean }
  | ({ readonly op: 'check'; readonly id: Id } & Condition)
);

export interface RetryOptions {
  /** No new attempt begins after this time. A commit is retried for up to this time, too. Default: 40 seconds. */
  readonly retryForMs?: number;
  /** The largest number of retries. Default: as many as the time allows. */
  readonly retries?: number;
  readonly signal?: AbortSignal;
}

export interface FunctionOptions extends RetryOptions {
  /** Called with the answer to the commit. It has a token for each collection, with which a read sees the writes. */
  readonly onCommit?: (committed: CommittedTransaction) => void;
}

/** Creates and reads errors. This is an interface, because the client and the library have different error classes. */
export interface Errors {
  make(code: 'invalid_request' | 'write_outcome_unknown', detail: string, more?: Explained): Error;
  /** Null for errors of other classes. Status 0 means that there was no answer. */
  read(error: unknown): { code: string; status: number; fields: Readonly<Record<string, unknown>> } | null;
}

interface Explained {
  readonly cause: unknown;
  readonly fields: Readonly<Record<string, unknown>>;
}

/** The requests of one transaction. Each is sent once. */
export interface Steps {
  readonly id: string;
  readonly errors: Errors;
  /** Only the in-process library passes `shard`; the HTTP client does not. */
  execute(operation: TransactionOperation, shard?: number): Promise<OperationResult>;
  commit(): Promise<CommittedTransaction>;
  rollback(): Promise<void>;
}

/** Runs the operations of a transaction in the order of the calls, and none after a failure. */
export class Sequence {
  failure: { readonly error: unknown } | null = null;
  readonly steps: Steps;
  #last: Promise<unknown> = Promise.resolve();
  #unfinished = 0;
  #isClosed = false;

  constructor(steps: Steps) {
    this.steps = steps;
  }

  add<T>(work: () => Promise<T>): Promise<T> {
    if (this.#isClosed)
      return Promise.reject(this.steps.errors.make('invalid_request', 'the transaction has ended'));
    this.#unfinished++;
    const done = this.#last.then(async () => {
      try {
        if (this.failure !== null) throw this.failure.error;
        return await work();
      } catch (error) {
        this.failure ??= { error };
        throw error;
      } finally {
        this.#unfinished--;
      }
    });
    // The error can be ignored here: the caller gets it through `done`, and `close` throws it again.
    this.#last = done.catch(() => undefined);
    return done;
  }

  /**
   * Throws unless all operations have succeeded. An unfinished operation counts as failed, because the code that awaits
   * it may have more to write.
   */
  close(): void {
    this.#isClosed = true;
    if (this.#unfinished > 0) {
      const detail = 'an operation of the transaction was not awaited; nothing was written';
      this.failure ??= { error: this.steps.errors.make('invalid_request', detail) };
    }
    if (this.failure !== null) throw this.failure.error;
  }
}

type Ids = Id | readonly Id[];
const listOf = (ids: Ids): readonly Id[] => (typeof ids === 'object' ? ids : [ids]);

/** An open transaction. If an operation fails, the transaction is rolled back, even if the error is caught. */
export class Transaction {
  readonly id: string;
  readonly #sequence: Sequence;

  constructor(sequence: Sequence) {
    this.id = sequence.steps.id;
    this.#sequence = sequence;
  }

  execute(operation: TransactionOperation): Promise<OperationResult> {
    return this.#sequence.add(() => this.#sequence.steps.execute(operation));
  }

  upsert(collection: string, vectors: readonly VectorItem[]): Promise<OperationResult> {
    return this.execute({ op: 'upsert', collection, vectors });
  }

  patch(
    collection: string,
    id: Id,
    patch: VectorPatch,
    { ifMatch }: Pick<Condition, 'ifMatch'> = {},
  ): Promise<OperationResult> {
    return this.execute({
      ...(ifMatch === undefined ? {} : { ifMatch }),
      ...patch,
      op: 'patch',
      collection,
      id,
    });
  }

  /** Ids without a row are skipped. */
  delete(collection: string, ids: Ids): Promise<OperationResult> {
    return this.execute({ op: 'delete', collection, ids: listOf(ids) });
  }

  deleteWhere(collection: string, rows: ChosenRows): Promise<OperationResult> {
    return this.execute({ ...rows, op: 'delete', collection });
  }

  /** Reads without a lock. For one id it returns the row or null. For a list it leaves out the ids without a row. */
  get(collection: string, id: Id): Promise<TransactionVector | null>;
  get(collection: string, ids: readonly Id[]): Promise<readonly TransactionVector[]>;
  get(collection: string, ids: Ids): Promise<unknown> {
    return this.#read(collection, ids, false);
  }

  /** As `get`, but locks the ids until the transaction ends, also those without a row. */
  getForUpdate(collection: string, id: Id): Promise<TransactionVector | null>;
  getForUpdate(collection: string, ids: readonly Id[]): Promise<readonly TransactionVector[]>;
  getForUpdate(collection: string, ids: Ids): Promise<unknown> {
    return this.#read(collection, ids, true);
  }

  /** Locks the id, and fails unless the condition holds. */
  check(collection: string, id: Id, condition: Condition): Promise<OperationResult> {
    return this.execute({ ...condition, op: 'check', collection, id });
  }

  #read(collection: string, ids: Ids, forUpdate: boolean): Promise<unknown> {
    return this.#sequence.add(async () => {
      const operation = { op: 'get', collection, ids: listOf(ids), forUpdate } as const;
      const { vectors = [] } = await this.#sequence.steps.execute(operation);
      return typeof ids === 'object' ? vectors : (vectors[0] ?? null);
    });
  }
}

/**
 * The default time for retries. It is longer than a failover, and longer than the default time for which a dead client
 * keeps its locks.
 */
const retryForMsDefault = 40_000;
const pauseMsMax = 1000;

/** Classifies an error. `busy`: the request has had no effect. `doubt`: it is unknown whether it has had an effect. */
function kindOf(errors: Errors, error: unknown): 'aborted' | 'busy' | 'doubt' | 'final' {
  const { code, status = 0 } = errors.read(error) ?? {};
  if (code === 'transaction_aborted') return 'aborted';
  if (status === 429) return 'busy';
  if (status === 0)
    return /^(connection_failed|deadline_exceeded|unexpected_answer)$/.test(code ?? '') ? 'doubt' : 'final';
  return status > 501 && status < 505 ? 'doubt' : 'final';
}

/** Calls `attempt` until it succeeds, or `mayRepeat` refuses its error, or the time is over. */
async function repeating<T>(
  errors: Errors,
  { retryForMs = retryForMsDefault, retries = Infinity, signal = new AbortController().signal }: RetryOptions,
  { attempt, mayRepeat }: { attempt: () => Promise<T>; mayRepeat: (error: unknown) => boolean },
): Promise<T> {
  const endMs = performance.now() + retryForMs;
  for (let count = 0; ; count++) {
    signal.throwIfAborted();
    try {
      return await attempt();
    } catch (error) {
      const waitMs = Math.max(
        pauseMs(count - 2, pauseMsMax),
        Number(errors.read(error)?.fields['retryAfterMs'] ?? 0),
      );
      if (!mayRepeat(error) || count >= retries || performance.now() + waitMs > endMs) throw error;
      await pause(waitMs, signal);
    }
  }
}

/**
 * Repeats a whole transaction that has an idempotency key. If an attempt has an unknown outcome and later attempts fail
 * with temporary errors, throws the error of the unknown outcome, because the transaction may have committed.
 */
export async function repeatRun<T>(
  errors: Errors,
  options: RetryOptions,
  attempt: () => Promise<T>,
): Promise<T> {
  let doubt: unknown;
  const mayRepeat = (error: unknown): boolean => {
    if (kindOf(errors, error) === 'doubt' && !isCommitted(errors, doubt)) doubt = error;
    return kindOf(errors, error) !== 'final';
  };
  try {
    return await repeating(errors, options, { attempt, mayRepeat });
  } catch (error) {
    throw kindOf(errors, error) === 'final' ? error : (doubt ?? error);
  }
}

const isCommitted = (errors: Errors, error: unknown): boolean =>
  errors.read(error)?.fields['committed'] === true;

/** Repeats the commit until its outcome is known or `retryForMs` has passed. Ignores the option `retries`. */
export async function commit(steps: Steps, options: RetryOptions): Promise<CommittedTransaction> {
  const { errors, id } = steps;
  let doubt: unknown;
  const mayRepeat = (error: unknown): boolean => {
    const kind = errors.read(error)?.status === 500 ? 'doubt' : kindOf(errors, error);
    // An error that is not a pgquorum error means that a signal has aborted the request, so the outcome is unknown too.
    if ((kind === 'doubt' || errors.read(error) === null) && !isCommitted(errors, doubt)) doubt = error;
    return kind === 'doubt' || kind === 'busy';
  };
  try {
    return await repeating(
      errors,
      { ...options, retries: Infinity },
      { attempt: () => steps.commit(), mayRepeat },
    );
  } catch (cause) {
    if (isCommitted(errors, cause)) throw cause;
    if (isCommitted(errors, doubt)) throw doubt;
    if (kindOf(errors, cause) === 'aborted') throw cause;
    if (doubt === undefined) {
      await abandon(steps);
      throw cause;
    }
    const detail = `transaction ${id} may have committed; repeat the commit to learn its outcome`;
    throw errors.make('write_outcome_unknown', detail, { cause, fields: { transaction: id } });
  }
}

// If the rollback fails, the caller still gets the original error, and the transaction ends by its timeout.
const abandon = (steps: Steps): Promise<void> => steps.rollback().catch(() => undefined);

export function runFunction<T>(
  { errors, begin }: { readonly errors: Errors; readonly begin: () => Promise<Steps> },
  work: (sequence: Sequence) => T | Promise<T>,
  options: FunctionOptions,
): Promise<T> {
  /** Set only by failures of this transaction. Errors of other calls in the user's function cause no retry. */
  let mayRetry = false;
  const failed = (error: unknown, kinds: readonly string[]): never => {
    mayRetry = kinds.includes(kindOf(errors, error));
    throw error;
  };
  const temporary = ['aborted', 'busy', 'doubt'];
  const attempt = async (): Promise<T> => {
    mayRetry = false;
    const steps = await begin().catch((error: unknown) => failed(error, temporary));
    const sequence = new Sequence(steps);
    let value: T;
    try {
      value = await work(sequence);
      sequence.close();
      options.signal?.throwIfAborted();
    } catch (error) {
      mayRetry = temporary.includes(kindOf(errors, sequence.failure?.error));
      sequence.failure ??= { error };
      await abandon(steps);
      throw error;
    }
    const committed = await commit(steps, options).catch((error: unknown) => failed(error, ['aborted']));
    options.onCommit?.(committed);
    return value;
  };
  return repeating(errors, options, { attempt, mayRepeat: () => mayRetry });
}
