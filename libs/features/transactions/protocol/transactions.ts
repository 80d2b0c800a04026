/**
 * Manages the transactions of one process. Begins them, limits their number and their time, and runs the requests of a
 * transaction one after the other. All arguments and answers are plain JSON, except signals.
 *
 * An open transaction exists only in the process that began it, and its id names that process. The outcome of an ended
 * transaction is stored on the nodes, so any process can answer a repeated commit (outcome.ts).
 */
import { createHash } from 'node:crypto';
import { markersKeptMs } from '#core/two-phase/index.ts';
import { parseFence } from '#core/topology/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { strongest, weakest, type Demand } from '#core/model/consistency.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasCode, isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { retry, until, type RetryPolicy } from '#core/platform/loops.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { requesterOf, largeShare, Shares } from '#core/platform/requests/shares.ts';
import { AdmissionQueue } from '#core/platform/requests/admission-queue.ts';
import {
  clearTimer,
  jittered,
  monotonicMs,
  randomHex,
  setTimer,
  wallClockMs,
  type Timer,
} from '#core/platform/runtime.ts';
import { runsAtOnce } from '#core/postgres/connection-shares.ts';
import { deadlineIn, remainingMs, type Deadline } from '#core/postgres/deadline.ts';
import { checkIdempotencyKey, defaultTimeoutMs, idWithBody } from '#core/quorum/index.ts';
import { NodeChooser } from './choose-nodes.ts';
import { commit, writersOf, type CommitPlan } from './commit.ts';
import { aborted, abortReasonOf, outcomeUnknown, type AbortReason } from './errors.ts';
import { abortAttempt, attemptKey, findByKey, replicateCommit } from './keys.ts';
import { LeaseHolders } from './lease-holders.ts';
import { headOf, isRead, type OperationResult } from './operations.ts';
import {
  acknowledge,
  notYetReached,
  settleOutcome,
  type CommitAnswer,
  type Committed,
  type KeyAtLevel,
} from './outcome.ts';
import { levelOf, Transaction, type TransactionParts } from './transaction.ts';

export interface TransactionCall {
  /** Only the caller that has begun a transaction can use it. */
  readonly principal: string;
  /** For `begin`, the timeout of the whole transaction. Otherwise the timeout of the request. */
  readonly timeoutMs?: number | undefined;
  readonly signal?: AbortSignal | undefined;
}

export interface BeginCall extends TransactionCall {
  /** If set, the operations use this tenant's plain ids. The results have stored ids, which include the tenant. */
  readonly tenant?: string | null | undefined;
  readonly consistency?: Consistency | undefined;
}

export interface CommitCall extends BeginCall, Demand {
  readonly onTimeout?: 'fail' | 'degrade' | undefined;
  readonly idempotencyKey?: string | undefined;
  /** A lease that the caller must hold, as `<resource>;<epoch>`. */
  readonly lease?: string | undefined;
}

export interface RunCall extends CommitCall {
  /** The raw body of the request, if available. It is cheaper to hash than the parsed operations. */
  readonly body?: Uint8Array | undefined;
}

export interface ExecuteCall extends TransactionCall {
  /** Refuses keys of other shards, and limits a delete by filter to this one. */
  readonly shard?: number | undefined;
}

export interface RollbackCall extends TransactionCall {
  /** If set, the rollback does nothing for a transaction that is not open, and asks no node for its outcome. */
  readonly onlyOpen?: boolean | undefined;
}

export interface Begun {
  readonly id: string;
  readonly expiresAt: string;
}

export interface RunAnswer extends CommitAnswer {
  /** Empty if the request is a repeat, and the nodes that had stored the first answer are lost. */
  readonly results: readonly OperationResult[];
}

/** How a transaction has ended, for metrics. Each attempt of `run` counts separately. */
export type TransactionEnd =
  | {
      readonly kind: 'committed';
      readonly phases: 1 | 2;
      readonly tookMs: number;
      readonly rows: Committed['rows'];
    }
  | { readonly kind: 'aborted'; readonly reason: AbortReason }
  | { readonly kind: 'rolled-back' | 'failed' | 'unknown' };

export interface ManagerOptions extends Pick<
  TransactionParts,
  'settings' | 'router' | 'replicator' | 'replicas' | 'leases'
> {
  readonly onEnd?: (end: TransactionEnd) => void;
}

interface Open {
  readonly id: string;
  readonly principal: string;
  readonly tenant: string | null;
  readonly level: Consistency | undefined;
  readonly deadline: Deadline;
  readonly timer: Timer;
  /** Null until an operation has succeeded. */
  transaction: Transaction | null;
  /** The promise of the latest request. The next request of the transaction waits for it. */
  queue: Promise<unknown>;
  /** Aborts the running operation, and the operations that wait behind it. */
  readonly ending: AbortController;
}

/**
 * The outcome of a transaction that has stored no commit marker under its own id. Many are kept, so it must be small.
 * It is not an Error, because a stack trace would keep the variables of the request in memory.
 */
type Ended =
  | { readonly kind: 'aborted'; readonly detail: string; readonly reason: AbortReason }
  | { readonly kind: 'empty'; readonly committed: Committed }
  /** The commit was a repeat: an earlier transaction had the same idempotency key. */
  | { readonly kind: 'repeat'; readonly key: KeyAtLevel };

export const operationsMax = 1000;
export const transactionMsMax = 300_000;
const runsWaiting = { waitingMax: 1024, waitMs: defaultTimeoutMs };
const retryBackoff = { firstMs: 10, maxMs: 250 };
const abortWithinMs = 2000;
/** The outcomes of this many ended transactions are kept in memory, to answer later requests about them. */
const endedKeptMax = 10_000;

const idPattern = /^([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12})\.([0-9a-f]{16})$/;

/** An id has two parts: a uuid of version 7, which begins with the time, and the name of the owning process. */
export function parseTransactionId(id: string): { uuid: string; owner: string; beganMs: number } {
  const [, uuid, owner] = idPattern.exec(id) ?? [];
  if (uuid === undefined || owner === undefined)
    throw new PgquorumError(
      'transaction_not_found',
      'this is not the whole id of a transaction, as begin has returned it',
    );
  return { uuid, owner, beganMs: Number.parseInt(uuid.replace('-', '').slice(0, 12), 16) };
}

export function checkOperations(operations: unknown): void {
  if (!Array.isArray(operations) || operations.length === 0 || operations.length > operationsMax)
    throw invalid(`operations: must be a list of 1 to ${operationsMax} items`);
}

/** A transaction is rolled back if it is still open after this time, unless `begin` sets another timeout. */
const openMsDefault = 30_000;

/**
 * Replaces the last digits of the uuid by a hash that includes the caller. So every process can check whose transaction
 * it is.
 */
function ownedBy(principal: string, uuid: string): string {
  const head = uuid.slice(0, -8);
  return head + createHash('sha256').update(`${head} ${principal}`).digest('hex').slice(0, 8);
}

function newUuid(principal: string): string {
  const hex = `${wallClockMs().toString(16).padStart(12, '0')}7${randomHex(10).slice(1)}`;
  return ownedBy(principal, hex.replace(/^(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-'));
}

export class TransactionManager {
  /** The name of this process in the ids of its transactions. */
  readonly owner = randomHex(8);
  readonly #parts: TransactionParts;
  readonly #onEnd: (end: TransactionEnd) => void;
  readonly #open = new Map<string, Open>();
  readonly #ended = new Map<string, Ended>();
  readonly #runs = new AdmissionQueue({ runningMax: runsAtOnce, share: largeShare, ...runsWaiting });
  /** The collections of the runs whose triggers have counted. Later runs then need not be refused first. */
  readonly #counting = new Set<string>();
  #isDraining = false;
  #isClosed = false;

  constructor({ onEnd = () => undefined, ...options }: ManagerOptions) {
    const { router, replicas, settings } = options;
    this.#onEnd = onEnd;
    this.#parts = {
      ...options,
      chooser: new NodeChooser(router, settings.failureTimeoutMs),
      holders: new LeaseHolders(router.nodes, replicas),
    };
  }

  get openCount(): number {
    return this.#open.size;
  }

  isOpen(id: string): boolean {
    return this.#open.has(id);
  }

  /** Lists the open transactions for operators, the oldest first. */
  listOpen() {
    return [...this.#open.values()].map(({ id, principal, deadline, transaction }) => {
      const { uuid, beganMs } = parseTransactionId(id);
      return {
        id: uuid,
        caller: principal,
        since: new Date(beganMs).toISOString(),
        ageMs: wallClockMs() - beganMs,
        expiresAt: new Date(beganMs + deadline.timeoutMs).toISOString(),
        nodes:
          transaction?.participants.flatMap((participant) =>
            participant.transaction.isLost ? [] : [participant.node.name],
          ) ?? [],
      };
    });
  }

  /** Begins a transaction without contacting any node. A transaction takes its connections when it needs them. */
  begin({ principal, tenant = null, consistency, timeoutMs = openMsDefault }: BeginCall): Begun {
    this.#admit(principal, tenant);
    if (timeoutMs > transactionMsMax) throw invalid(`timeoutMs: must be at most ${transactionMsMax}`);
    const id = this.#newId(principal);
    const expire = () =>
      void this.#abort(open, aborted('timeout', `the transaction was open for ${timeoutMs} ms`));
    const open: Open = {
      id,
      principal,
      tenant,
      level: consistency,
      deadline: deadlineIn(timeoutMs),
      timer: setTimer(expire, timeoutMs),
      transaction: null,
      queue: Promise.resolve(),
      ending: new AbortController(),
    };
    this.#open.set(id, open);
    return { id, expiresAt: new Date(wallClockMs() + timeoutMs).toISOString() };
  }

  /**
   * Runs one operation. Any failure rolls the whole transaction back, so that a later commit cannot write half of it.
   */
  execute(id: string, operation: unknown, call: ExecuteCall): Promise<OperationResult> {
    return this.#inTurn(id, call, async (open) => {
      if (open === undefined) throw await this.#whyEnded(id, call);
      const signal = AbortSignal.any([open.ending.signal, ...(call.signal ? [call.signal] : [])]);
      const deadline = deadlineIn(
        Math.min(call.timeoutMs ?? defaultTimeoutMs, remainingMs(open.deadline)),
        signal,
      );
      const first = async (): Promise<OperationResult[]> => {
        const transaction = new Transaction(this.#parts, open);
        const results = await transaction.execute([operation], deadline, call.shard);
        open.transaction = transaction;
        return results;
      };
      try {
        // The caller has seen nothing yet, so the first operation can simply run again.
        return (
          await (open.transaction?.execute([operation], deadline, call.shard) ??
            retry(first, afterAborts(deadline)))
        )[0]!;
      } catch (cause) {
        const failure = open.ending.signal.aborted ? (open.ending.signal.reason as unknown) : cause;
        this.#forget(open, failure);
        throw failure;
      }
    });
  }

  /** A commit may be repeated, also in another process. */
  async commit(id: string, call: CommitCall): Promise<CommitAnswer> {
    const options = commitOptions(call);
    const committed = await this.#inTurn(id, call, (open) =>
      open === undefined
        ? this.#committedBefore(id, options.deadline, this.#keyOf(call, '', options.level, []))
        : this.#commitOpen(open, call, options),
    );
    return this.#acknowledge(committed, options);
  }

  /** A rollback may be repeated. Throws `transaction_committed` if the transaction has already committed. */
  async rollback(id: string, call: RollbackCall): Promise<void> {
    const open = this.#find(id, call);
    if (open !== undefined) await this.#abort(open, rolledBack());
    if (call.onlyOpen === true) return;
    const reason = await this.#whyEnded(id, call);
    if (abortReasonOf(reason) === undefined) throw reason;
  }

  /**
   * Runs the operations and commits. The transaction is retried here after a deadlock, or if a node or a shard changes.
   */
  async run(operations: readonly unknown[], call: RunCall): Promise<RunAnswer> {
    checkOperations(operations);
    const { tenant = null } = call;
    const options = commitOptions(call);
    const deadline = { ...options.deadline, ...(call.signal && { signal: call.signal }) };
    // A read-only transaction ignores its idempotency key, since it can simply run again. Storing its answer would let
    // a caller without the right to write fill the nodes.
    const isKeyed = !operations.every(isRead) && call.idempotencyKey !== undefined;
    const collections = isKeyed ? await this.#collectionsOf(operations, deadline) : [];
    const key = isKeyed
      ? this.#keyOf(call, call.body ?? JSON.stringify(operations), options.level, collections)
      : null;
    await this.#checkFence(options);
    const leave = await this.#runs.enter(call.signal, requesterOf(call.principal, tenant));
    const committed = await retry(() => {
      if (this.#isClosed) throw shuttingDown();
      const id = this.#newId(call.principal);
      const plan = { ...options, id, uuid: parseTransactionId(id).uuid, key };
      const request = key === null ? null : idWithBody(key.request, key.bodyHash);
      const attempt = async (): Promise<Committed> => {
        const mayCount = isKeyed && collections.every(({ name }) => this.#counting.has(name));
        const whole = { request, mayCount };
        const transaction = new Transaction(this.#parts, { level: options.level, tenant, deadline, whole });
        try {
          const executed = { ...plan, results: await transaction.execute(operations, deadline) };
          return await (mayCount
            ? this.#commitAsAttempt(transaction, executed)
            : commit(this.#parts, transaction, executed));
        } catch (cause) {
          if (!isKeyed || mayCount || !hasCode(cause, 'write_not_repeatable')) throw cause;
          for (const { name } of collections) this.#counting.add(name);
          return attempt();
        }
      };
      const earlier = (of: KeyAtLevel) => findByKey(this.#parts.router.replicas, of, options.deadline);
      return this.#onceByKey(plan, earlier, () => this.#counted(attempt));
    }, afterAborts(deadline)).finally(leave);
    return { ...(await this.#acknowledge(committed, options)), results: committed.results ?? [] };
  }

  /**
   * Refuses `begin`, and gives the open transactions this time to end. Then rolls back the rest, except those that are
   * committing.
   */
  async drain(graceMs: number): Promise<void> {
    this.#isDraining = true;
    if (graceMs > 0) await until(() => this.#open.size === 0, { everyMs: 20, withinMs: graceMs });
    const reason = aborted('ended', 'the process that began the transaction has stopped');
    await Promise.all([...this.#open.values()].map((open) => this.#abort(open, reason)));
  }

  /** Rolls back all open transactions, and waits for the commits that are running. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.drain(0);
    await Promise.all([this.#parts.replicas.close(), this.#parts.holders.close()]);
  }

  #newId(principal: string): string {
    return `${newUuid(principal)}.${this.owner}`;
  }

  #admit(principal: string, tenant: string | null): void {
    if (this.#isDraining) throw shuttingDown();
    const max = this.#parts.settings.openTransactionsMax;
    const ownMax = Math.max(1, Math.floor((2 * max) / 3));
    const own = [...this.#open.values()].filter((open) => open.principal === principal).length;
    const shares = new Shares(ownMax / max);
    for (const open of this.#open.values()) shares.take(requesterOf(open.principal, open.tenant));
    if (own >= ownMax || !shares.admits(requesterOf(principal, tenant), max))
      throw new PgquorumError(
        'too_many_transactions',
        shares.taken < max
          ? `the caller has its share of the gateway's ${max} open transactions`
          : `the gateway has ${max} open transactions`,
      );
  }

  #find(id: string, { principal }: TransactionCall): Open | undefined {
    const { uuid } = parseTransactionId(id);
    if (uuid !== ownedBy(principal, uuid))
      throw new PgquorumError('transaction_not_found', 'another caller has begun this transaction');
    return this.#open.get(id);
  }

  /**
   * Runs `work` after the earlier requests of the transaction. `work` gets undefined if the transaction is not open by
   * then.
   */
  async #inTurn<T>(
    id: string,
    call: TransactionCall,
    work: (open: Open | undefined) => Promise<T>,
  ): Promise<T> {
    const open = this.#find(id, call);
    if (open === undefined) return work(undefined);
    const done = open.queue.then(() => work(this.#open.get(id)));
    open.queue = done.catch(() => undefined); // its caller gets the error
    return done;
  }

  /** Rolls back an open transaction. A commit that is already running is not interrupted. */
  async #abort(open: Open, reason: PgquorumError): Promise<void> {
    open.ending.abort(reason);
    await this.#inTurn(open.id, open, async (still) => {
      if (still === undefined) return;
      await open.transaction?.end();
      this.#forget(open, reason);
    });
  }

  /** Removes a transaction that has not committed, and keeps the reason. Its connections must be released already. */
  #forget(open: Open, failure: unknown): void {
    this.#close(open);
    this.#onEnd(endOf(failure));
    this.#keepAborted(open.id, failure);
  }

  #close({ id, timer }: Open): void {
    clearTimer(timer);
    this.#open.delete(id);
  }

  #keepAborted(id: string, failure: unknown): void {
    const reason = abortReasonOf(failure);
    const code = isPgquorumError(failure) ? failure.code : 'internal';
    const why = `the transaction was rolled back when an earlier request failed with ${code}`;
    const { detail } = reason === undefined ? aborted('ended', why) : (failure as PgquorumError);
    this.#keep(id, { kind: 'aborted', detail, reason: reason ?? 'ended' });
  }

  #keep(id: string, ended: Ended): void {
    this.#ended.set(id, ended);
    if (this.#ended.size > endedKeptMax) this.#ended.delete(this.#ended.keys().next().value!);
  }

  async #commitOpen(open: Open, call: CommitCall, options: CommitOptions): Promise<Committed> {
    const { id } = open;
    const transaction = open.transaction ?? new Transaction(this.#parts, open);
    // The idempotency key is stored with the hash of an empty body, so the operations of two tries are not compared. A
    // repeat may send other operations, because the caller may choose them by what it reads.
    const level = options.level ?? open.level;
    const used = transaction.participants.flatMap(({ uses }) => [...uses.values()]);
    const key = this.#keyOf(
      call,
      '',
      level,
      used.map(({ collection }) => collection),
    );
    const plan = { ...options, level, id, uuid: parseTransactionId(id).uuid, key };
    clearTimer(open.timer);
    try {
      const committed = await this.#counted(async () => {
        open.ending.signal.throwIfAborted();
        await this.#checkFence(plan);
        return this.#commitAsAttempt(transaction, plan);
      });
      if (key !== null && committed.id !== id) this.#keep(id, { kind: 'repeat', key });
      else if (committed.rows.length === 0) this.#keep(id, { kind: 'empty', committed });
      return committed;
    } catch (cause) {
      if (endOf(cause).kind !== 'unknown') this.#keepAborted(id, cause);
      throw cause;
    } finally {
      await transaction.end();
      this.#close(open);
    }
  }

  /** Commits only if no other try with the same idempotency key can commit (keys.ts). Ends the transaction. */
  async #commitAsAttempt(transaction: Transaction, plan: CommitPlan): Promise<Committed> {
    const { key } = plan;
    const writers = writersOf(transaction, plan).map(({ node }) => node);
    try {
      return await this.#onceByKey(
        plan,
        (of) => attemptKey(this.#parts, { ...plan, key: of }, writers),
        () => commit(this.#parts, transaction, plan),
      );
    } catch (cause) {
      // Record that this attempt has not committed. If storing the record fails, the next try asks the nodes of this
      // attempt for the outcome.
      if (key !== null && endOf(cause).kind !== 'unknown')
        await abortAttempt(this.#parts.router, { ...plan, key, deadline: deadlineIn(abortWithinMs) }).catch(
          () => undefined,
        );
      throw cause;
    } finally {
      await transaction.end();
    }
  }

  /**
   * Runs `work`, unless a transaction with the same idempotency key has committed. Such a transaction may also commit
   * while `work` runs. Then `work` fails because the key is already recorded, and the other transaction is returned.
   */
  async #onceByKey(
    { key, deadline }: CommitPlan,
    earlier: (key: KeyAtLevel) => Promise<Committed | null>,
    work: () => Promise<Committed>,
  ): Promise<Committed> {
    if (key === null) return work();
    return (
      (await earlier(key)) ??
      work().catch(async (cause: unknown) => {
        const found = await findByKey(this.#parts.router.replicas, key, deadline).catch(
          (failure: unknown) => {
            // If the outcome is unknown, report that: the failed lookup must not hide that the transaction may have
            // committed.
            throw endOf(cause).kind === 'unknown' ? cause : failure;
          },
        );
        if (found === null) throw cause;
        return found;
      })
    );
  }

  /**
   * Builds the idempotency key of a transaction. Unless a level was asked for, the key's record needs the strongest
   * level among the collections.
   */
  #keyOf(
    { principal, idempotencyKey }: CommitCall,
    body: string | Uint8Array,
    asked: Consistency | undefined,
    collections: readonly CollectionRow[],
  ): KeyAtLevel | null {
    if (idempotencyKey === undefined) return null;
    const { settings } = this.#parts;
    const hash = (text: string | Uint8Array): Buffer => createHash('sha256').update(text).digest();
    // Writes outside transactions hash their collection's name where this has ''. No collection name is empty, so the
    // request ids never collide.
    const request = keyedRequestId(hash([principal, '', idempotencyKey].join('\0')));
    const level = asked ?? strongest(collections.map((collection) => levelOf(collection, asked, settings)));
    return { request, bodyHash: hash(body).toString('hex'), level: level ?? settings.consistencyLevel };
  }

  /**
   * Returns the collections of the operations, without those that are not found. Running the transaction reports a
   * missing collection, with the index of the operation.
   */
  async #collectionsOf(operations: readonly unknown[], deadline: Deadline): Promise<CollectionRow[]> {
    const { directory } = this.#parts.router;
    const found = await Promise.allSettled(
      operations.map(async (operation) => directory.get(headOf(operation).collection, deadline)),
    );
    return found.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
  }

  /**
   * Waits for the rows to reach the level, and then replicates the record of the idempotency key. In the other order,
   * the record could outlive rows that only a lost node had.
   */
  async #acknowledge(committed: Committed, options: CommitOptions): Promise<CommitAnswer> {
    const answer = await acknowledge(this.#parts, committed, options);
    const { id, key } = committed;
    if (key === undefined) return answer;
    const level = options.level ?? key.level;
    const reached = await replicateCommit(this.#parts.router, { ...committed, key }, { ...options, level });
    if (reached === level) return answer;
    if (options.onTimeout === 'fail')
      throw notYetReached(id, `fewer nodes than consistency=${level} needs had its idempotency key in time`);
    return { ...answer, consistency: weakest([answer.consistency, reached])! };
  }

  async #counted(work: () => Promise<Committed>): Promise<Committed> {
    const beganMs = monotonicMs();
    try {
      const committed = await work();
      const phases = committed.hasTwoPhases === true ? 2 : 1;
      this.#onEnd({ kind: 'committed', phases, rows: committed.rows, tookMs: monotonicMs() - beganMs });
      return committed;
    } catch (cause) {
      this.#onEnd(endOf(cause));
      throw cause;
    }
  }

  #checkFence({ fence, level = this.#parts.settings.consistencyLevel }: CommitOptions): Promise<void> {
    return this.#parts.replicator.checkFence({ fence, level });
  }

  /**
   * Finds the commit of a transaction that is not open here. Throws `transaction_aborted` if the transaction has not
   * committed. It then never will.
   */
  async #committedBefore(id: string, deadline: Deadline, key: KeyAtLevel | null = null): Promise<Committed> {
    const { uuid, beganMs } = parseTransactionId(id);
    const known = this.#ended.get(id);
    if (known?.kind === 'aborted')
      throw new PgquorumError('transaction_aborted', known.detail, { extra: { reason: known.reason } });
    if (known?.kind === 'empty') return known.committed;
    if (known?.kind === 'repeat') {
      const first = await findByKey(this.#parts.router.replicas, known.key, deadline);
      if (first === null) throw outcomeUnknown(id, 'no node that answers has its idempotency key');
      return first;
    }
    // Try the idempotency key first, because the commit markers are only on the nodes that have written, which may be
    // down. The level ONE is enough, since nothing is run again.
    const first = key && (await findByKey(this.#parts.router.replicas, { ...key, level: 'one' }, deadline));
    if (first !== null) return first;
    // The markers of an old transaction may be deleted. The margin allows for clocks that differ by some minutes.
    if (Math.abs(wallClockMs() - beganMs) > markersKeptMs - transactionMsMax)
      throw new PgquorumError(
        'transaction_not_found',
        'the transaction is so old that its outcome is forgotten',
      );
    const committed = await settleOutcome(this.#parts, { id, uuid, beganMs }, deadline);
    if (committed === null)
      throw aborted('ended', 'the transaction is not open any more, and has not committed');
    return committed;
  }

  /** Returns the error for a request that needs an open transaction, when the transaction has ended. */
  async #whyEnded(id: string, { timeoutMs = defaultTimeoutMs, signal }: TransactionCall): Promise<unknown> {
    try {
      await this.#committedBefore(id, deadlineIn(timeoutMs, signal));
    } catch (cause) {
      if (!isPgquorumError(cause) || cause.extra['committed'] !== true) return cause;
    }
    return new PgquorumError('transaction_committed', `transaction ${id}`);
  }
}

type CommitOptions = ReturnType<typeof commitOptions>;

function commitOptions({
  consistency,
  copies,
  zones,
  timeoutMs = defaultTimeoutMs,
  onTimeout = 'fail',
  lease,
  idempotencyKey,
}: CommitCall) {
  checkIdempotencyKey(idempotencyKey ?? null);
  const fence = lease === undefined ? undefined : parseFence(lease);
  return { level: consistency, demand: { copies, zones }, deadline: deadlineIn(timeoutMs), onTimeout, fence };
}

const shuttingDown = () => new PgquorumError('shutting_down', 'this process begins no more transactions');

const rolledBackText = 'a request has rolled the transaction back';
const rolledBack = (): PgquorumError => aborted('ended', rolledBackText);

function endOf(failure: unknown): TransactionEnd {
  if (!isPgquorumError(failure)) return { kind: 'failed' };
  if (failure.detail.startsWith(rolledBackText)) return { kind: 'rolled-back' };
  const reason = abortReasonOf(failure);
  if (reason !== undefined) return { kind: 'aborted', reason };
  return { kind: failure.code === 'write_outcome_unknown' ? 'unknown' : 'failed' };
}

/** A lock timeout is not retried: the caller should learn that the wait took too long. */
const afterAborts = (deadline: Deadline): RetryPolicy => ({
  on: (cause) => ![undefined, 'lock_timeout', 'timeout'].includes(abortReasonOf(cause)),
  everyMs: (pauses) => jittered(backoffMs(retryBackoff, pauses)),
  deadline,
  reserveMs: retryBackoff.maxMs,
});
