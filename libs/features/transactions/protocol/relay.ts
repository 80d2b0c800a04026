/**
 * Lets any gateway serve the requests of any transaction. It has the methods of the TransactionManager, and passes a
 * request on (mailbox.pg.ts) if another process owns the transaction. The gateway that has received a request checks
 * the rights. The owner only checks that the caller is the principal that began the transaction.
 *
 * The sender repeats a request until the owner responds. The owner remembers the operations of its open transactions,
 * so it runs each of them once. If the owner is gone or silent, the local TransactionManager answers from the nodes.
 * That fallback is the last resort, because a transaction that is still open can never commit after it.
 */
import type { Node, Nodes } from '#core/nodes/index.pg.ts';
import type { ErrorCode } from '#core/platform/errors/codes.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { readJsonBytes, ValueBudget } from '#core/platform/event-loop/bounded-json.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import { until } from '#core/platform/loops.ts';
import {
  activeSpan,
  beginRequest,
  endingSpan,
  type TraceHeaders,
} from '#core/platform/observability/tracing.ts';
import { invalid, isObject } from '#core/platform/requests/fields.ts';
import { clearTimer, monotonicMs, randomId, setRepeatingTimer, type Timer } from '#core/platform/runtime.ts';
import { troubleError } from '#core/postgres/request-error.ts';
import {
  parseTransactionId,
  type BeginCall,
  type Begun,
  type CommitCall,
  type TransactionManager,
  type ExecuteCall,
  type RollbackCall,
  type RunAnswer,
  type RunCall,
} from './transactions.ts';
import { aborted } from './errors.ts';
import { Mailbox } from './mailbox.pg.ts';
import type { OperationResult } from './operations.ts';
import type { CommitAnswer } from './outcome.ts';

export interface RelayOptions {
  readonly manager: TransactionManager;
  readonly nodes: Nodes;
  /** Called with internal errors, whose details the other gateway does not get. */
  readonly onError: (cause: unknown) => void;
  /** The unit of all times in this file. Once per tick, an owner reports that it is still working on a request. */
  readonly tickMs?: number;
}

interface Work {
  readonly method: 'execute' | 'commit' | 'rollback';
  readonly transaction: string;
  readonly operation?: unknown;
  readonly call: CommitCall & ExecuteCall & RollbackCall;
  readonly trace?: TraceHeaders | undefined;
}

type Answer =
  | { readonly value?: unknown; readonly error?: undefined }
  | { readonly error: { code: ErrorCode; detail: string; extra: Record<string, unknown> } };

type Request = { readonly kind: 'request'; readonly id: string; readonly from: string } & Work;
/** Finds the id and the sender without parsing the request. `encodeRequest` writes them first. */
const requestStart = /^\{"kind":"request","id":"([\w-]+)","from":"(\w+)"/;
type Message =
  | { readonly kind: 'working'; readonly id: string }
  | { readonly kind: 'answer'; readonly id: string; readonly answer: Answer };

/** A request that this process has passed on. */
interface Awaited {
  /** How often the request was sent since the owner last responded. */
  sent: number;
  heardMs: number;
  answer: Answer | null;
  readonly answered: AbortController;
}

/** A request that another process has passed to this one. */
interface Served {
  readonly from: string;
  /** Empty until the request is parsed. */
  transaction: string;
  /** The node through which the request last arrived. */
  via: Node;
  /** Null while the request is running. */
  answer: string | null;
}

/** A request is sent again after this many ticks without a response. */
const repeatTicks = 2;
/**
 * An owner counts as frozen when it has ignored a request this many times. This is a count and not a time, because the
 * sender may freeze too.
 */
const sentMax = 5;
/** The mailbox keeps its connections for this many ticks after their last use. Unread messages expire in that time. */
const idleTicks = 30;

export class Relay {
  readonly #manager: TransactionManager;
  readonly #mailbox: Mailbox;
  readonly #onError: RelayOptions['onError'];
  readonly #tickMs: number;
  readonly #awaited = new Map<string, Awaited>();
  readonly #served = new Map<string, Served>();
  readonly #serving = new Set<Promise<unknown>>();
  #timer: Timer | undefined;
  #idleTicks = 0;
  #isClosed = false;

  constructor({ manager, nodes, onError, tickMs = 1000 }: RelayOptions) {
    this.#manager = manager;
    this.#onError = onError;
    this.#tickMs = tickMs;
    this.#mailbox = new Mailbox(nodes, {
      name: manager.owner,
      keptMs: sentMax * repeatTicks * tickMs,
      onMessage: (body, via) => {
        const serving = this.#receive(body, via)
          .catch(this.#onError)
          .finally(() => this.#serving.delete(serving));
        this.#serving.add(serving);
      },
    });
  }

  /** If this process cannot listen on any node, other gateways cannot pass requests to it for this transaction. */
  async begin(call: BeginCall): Promise<Begun> {
    const begun = this.#manager.begin(call);
    await this.#listen();
    return begun;
  }

  async execute(id: string, operation: unknown, call: ExecuteCall): Promise<OperationResult> {
    if (this.#isOwn(id)) return this.#manager.execute(id, operation, call);
    const { signal, ...rest } = call;
    let failure: PgquorumError;
    try {
      const answer = await this.#ask({ method: 'execute', transaction: id, operation, call: rest }, signal);
      if (answer !== null) return valueOf(answer) as OperationResult;
      if (signal?.aborted !== true) return await this.#manager.execute(id, operation, call);
      failure = aborted('timeout', 'the caller has closed the request');
    } catch (cause) {
      if (!(cause instanceof RangeError)) throw cause;
      failure = invalid('the operation is nested too deeply');
    }
    // A failed operation ends its transaction, as it would if it had failed in the owning gateway.
    await this.rollback(id, rest);
    throw failure;
  }

  async commit(id: string, { signal: _signal, ...call }: CommitCall): Promise<CommitAnswer> {
    const answer = this.#isOwn(id) ? null : await this.#ask({ method: 'commit', transaction: id, call });
    return answer === null ? this.#manager.commit(id, call) : (valueOf(answer) as CommitAnswer);
  }

  async rollback(id: string, { signal: _signal, ...call }: RollbackCall): Promise<void> {
    if (this.#isOwn(id)) return this.#manager.rollback(id, call);
    const answer = await this.#ask({ method: 'rollback', transaction: id, call }).catch((cause: unknown) => {
      if (!isPgquorumError(cause)) throw cause;
      return null; // a rollback does not need the owner
    });
    if (answer !== null) valueOf(answer);
    // The transaction may still be open in an owner that does not answer.
    else await this.#manager.rollback(id, { ...call, onlyOpen: false });
  }

  run(operations: readonly unknown[], call: RunCall): Promise<RunAnswer> {
    return this.#manager.run(operations, call);
  }

  /** Closes the TransactionManager too. Other gateways get the answers to the requests that are running. */
  async close(): Promise<void> {
    await this.#manager.close();
    this.#isClosed = true;
    await Promise.all(this.#serving);
    await this.#stopListening();
  }

  #isOwn(id: string): boolean {
    return parseTransactionId(id).owner === this.#manager.owner;
  }

  async #listen(): Promise<void> {
    if (this.#isClosed) throw new PgquorumError('shutting_down', 'this process passes no more requests on');
    this.#idleTicks = 0;
    this.#timer ??= setRepeatingTimer(() => this.#tick(), this.#tickMs).unref();
    await this.#mailbox.open();
  }

  #stopListening(): Promise<void> {
    clearTimer(this.#timer);
    this.#timer = undefined;
    return this.#mailbox.close();
  }

  #tick(): void {
    for (const [id, { from, via, answer, transaction }] of this.#served)
      if (answer === null) void this.#mailbox.send(from, encode({ kind: 'working', id }), via);
      else if (!this.#manager.isOpen(transaction)) this.#served.delete(id);
    const isBusy = this.#manager.openCount + this.#awaited.size + this.#served.size > 0;
    this.#idleTicks = isBusy ? 0 : this.#idleTicks + 1;
    if (this.#idleTicks > idleTicks) void this.#stopListening();
    else this.#mailbox.maintain();
  }

  /**
   * Passes a request to the owner of the transaction. Returns null if the owner is gone or silent, or if the signal
   * aborts. The owner enforces the timeout of the request.
   */
  async #ask(work: Work, signal?: AbortSignal): Promise<Answer | null> {
    const id = randomId();
    const trace = activeSpan()?.headers();
    const body = await encodeRequest({ kind: 'request', id, from: this.#manager.owner, ...work, trace });
    await this.#listen();
    const { problem } = this.#mailbox;
    if (problem !== null)
      throw new PgquorumError(
        'replicas_unavailable',
        `another gateway has begun this transaction, and the request cannot be passed on to it (${problem})`,
      );
    const awaited: Awaited = { sent: 0, heardMs: -Infinity, answer: null, answered: new AbortController() };
    const over = AbortSignal.any([awaited.answered.signal, ...(signal ? [signal] : [])]);
    const { owner } = parseTransactionId(work.transaction);
    const repeatMs = repeatTicks * this.#tickMs;
    this.#awaited.set(id, awaited);
    let round = 0;
    let wasAbsent = false;
    const isHopeless = async (): Promise<boolean> => {
      if (monotonicMs() - awaited.heardMs < repeatMs) return false;
      if (awaited.sent >= sentMax) return true;
      // Each repeat goes through another node: the owner may have lost its connection to one node without that server
      // noticing.
      const { carriers } = this.#mailbox;
      awaited.sent += 1;
      const isAbsent =
        (await this.#mailbox.send(owner, body, carriers[round++ % carriers.length])) === 'absent';
      // The owner counts as gone only if it is absent twice in a row. After losing its connections, it needs a moment
      // to open new ones.
      const isGone = isAbsent && wasAbsent;
      wasAbsent = isAbsent;
      return isGone;
    };
    try {
      if (!over.aborted)
        await until(isHopeless, { everyMs: () => (wasAbsent ? this.#tickMs : repeatMs), stop: over });
      return awaited.answer;
    } finally {
      this.#awaited.delete(id);
    }
  }

  async #receive(body: string, via: Node): Promise<void> {
    const [, id, from] = requestStart.exec(body) ?? [];
    if (id !== undefined) return this.#serve({ id, from: from!, body }, via);
    const message = await decode<Message>(body);
    const awaited = this.#awaited.get(message.id);
    if (awaited === undefined) return;
    awaited.sent = 0;
    awaited.heardMs = monotonicMs();
    if (message.kind === 'working') return;
    awaited.answer ??= message.answer;
    awaited.answered.abort();
  }

  /**
   * Runs a request of another gateway once, and sends the answer. A large request takes seconds to parse on a busy
   * machine, so the owner reports it as running even during parsing.
   */
  async #serve({ id, from, body }: { id: string; from: string; body: string }, via: Node): Promise<void> {
    const known = this.#served.get(id);
    const served = known ?? { from, transaction: '', via, answer: null };
    served.via = via;
    if (known === undefined) {
      this.#idleTicks = 0;
      this.#served.set(id, served);
      served.answer = await decode<Request>(body)
        .then((request) => {
          served.transaction = request.transaction;
          const span = beginRequest(`forwarded ${request.method}`, {}, request.trace ?? {});
          return endingSpan(span, () => this.#work(request));
        })
        .then((value) => encode({ kind: 'answer', id, answer: { value } }))
        .catch((cause: unknown) => encode({ kind: 'answer', id, answer: this.#failure(cause) }));
    }
    await this.#mailbox.send(from, served.answer ?? encode({ kind: 'working', id }), served.via);
  }

  #work({ method, transaction, operation, call }: Work): Promise<unknown> {
    return method === 'execute'
      ? this.#manager.execute(transaction, operation, call)
      : this.#manager[method](transaction, call);
  }

  #failure(cause: unknown): Answer {
    const known = isPgquorumError(cause) ? cause : troubleError(cause);
    if (known === null) this.#onError(cause);
    const { code, detail, extra } =
      known ?? new PgquorumError('internal', 'see the log of the gateway that has begun the transaction');
    return { error: { code, detail, extra } };
  }
}

/** Parses a message without a limit on the number of values, because the sender has already checked that limit. */
function decode<T>(body: string): Promise<T> {
  const options = { name: 'the message of another gateway', budget: new ValueBudget(Infinity) };
  return readJsonBytes(Buffer.from(body), options) as Promise<T>;
}

function valueOf(answer: Answer): unknown {
  if (answer.error === undefined) return answer.value;
  const { code, detail, extra } = answer.error;
  throw new PgquorumError(code, detail, { extra });
}

/** The vectors of an upsert may have millions of numbers, so they are encoded in time slices. */
async function encodeRequest({ kind, id, from, operation, ...work }: Request): Promise<string> {
  const request = { kind, id, from, ...work };
  if (!isObject(operation) || !Array.isArray(operation['vectors'])) return encode({ ...request, operation });
  const { vectors, ...rest } = operation;
  const end = ']}}';
  const start = encode({ ...request, operation: { ...rest, vectors: [] } }).slice(0, -end.length);
  return start + (await mapInSlices(vectors as unknown[], (vector) => encode(vector ?? null))).join() + end;
}

/**
 * Encodes a message as JSON. gRPC and the library pass embeddings as bytes, which are encoded as `{"base64"}`, as in
 * HTTP.
 */
function encode(message: unknown): string {
  return JSON.stringify(message, function (this: Record<string, unknown>, key, value: unknown) {
    const original = this[key];
    if (!ArrayBuffer.isView(original)) return value;
    return {
      base64: Buffer.from(original.buffer, original.byteOffset, original.byteLength).toString('base64'),
    };
  });
}
