/** One gRPC call, from its admission to its status: its deadline, its answer, its metrics and its audit lines. */
import { once, type EventEmitter } from 'node:events';
import {
  Metadata,
  status as grpcStatus,
  type ServerUnaryCall,
  type ServerWritableStream,
  type ServiceError,
} from '@grpc/grpc-js';
import { EMPTY, from, of, throwError, type Observable } from 'rxjs';
import type { Operation } from '#api/operation.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { ValueBudget, valuesMaxOf } from '#core/platform/event-loop/bounded-json.ts';
import type { Span } from '#core/platform/observability/tracing.ts';
import { monotonicMs, randomId, timeoutSignal, machineClockMs } from '#core/platform/runtime.ts';
import { deadlineIn, within } from '#core/postgres/deadline.ts';
import type { Access } from '../access/access.ts';
import { isOver, whileKnown, type Identity } from '../access/identity.ts';
import { toPgquorumError } from '../http/problem.ts';
import type { GatewayMetrics } from '../metrics.ts';
import type { Caller } from '../serving/caller.ts';
import { callEnded, endCallSpan, type Admission, type Admitted } from './admission.ts';
import { parseJsonFields } from './decoding.ts';
import { requestTypeAt } from './message-types.ts';
import { RequestStream, type RequestCall } from './request-stream.ts';
import { toServiceError } from './status.ts';

const longestTimeoutMs = 300_000;
/**
 * The most time that is reserved for sending the answer before the deadline of the call. A late answer is lost, and the
 * caller would then not learn that its write was committed.
 */
const answerMsMax = 500;
/** A stream is ended if the client reads nothing for this time, or opens the stream and sends nothing. */
const silenceMaxMs = 300_000;

export interface CallContext {
  readonly caller: Caller & { readonly signal: AbortSignal };
  readonly identity: Identity;
  /** Derived from the deadline of the call. Undefined if it has none. */
  readonly timeoutMs: number | undefined;
}

export interface CallParts {
  readonly settings: Settings;
  readonly access: Access;
  readonly admission: Admission;
  readonly metrics: GatewayMetrics;
  readonly logger: Logger;
}

/** If the requests are a stream, the call is a duplex stream and has no `request`. */
type OpenStream = ServerWritableStream<never, object>;
export type OpenCall = ServerUnaryCall<never, object> | OpenStream;

const calls = new WeakMap<object, RpcCall>();

export class RpcCall {
  readonly operation: Operation;
  readonly metadata: Metadata;
  readonly span: Span | undefined;
  /** The messages after the first one, if the client sends a stream of requests. Otherwise null. */
  readonly others: RequestStream | null;
  /** The request message. If the client sends a stream of requests, this is the first message of the stream. */
  request: Readonly<Record<string, unknown>>;
  readonly #path: string;
  readonly #call: OpenCall;
  readonly #parts: CallParts;
  readonly #requestId = randomId();
  readonly #startedAt = monotonicMs();
  readonly #isStream: boolean;
  readonly #gone = new AbortController();
  /** Aborts when the caller has disconnected. For a stream, also aborts when the caller's JWT expires. */
  #signal = this.#gone.signal;
  #admitted: Admitted | undefined;

  private constructor(path: string, call: OpenCall, parts: CallParts) {
    this.operation = parts.access.operations.ofMethod(path)!;
    this.metadata = call.metadata;
    this.span = parts.admission.spanOf(call.metadata);
    this.span?.note({ 'pgquorum.request_id': this.#requestId });
    this.others = 'request' in call ? null : new RequestStream(call as RequestCall);
    this.request = 'request' in call ? call.request : {};
    this.#path = path;
    this.#call = call;
    this.#parts = parts;
    this.#isStream = 'write' in call;
    if (call.cancelled) this.#gone.abort(callEnded);
    (call as EventEmitter).on('cancelled', () => this.#gone.abort(callEnded));
  }

  /** `path` is `<full service name>/<method>`. */
  static begin(path: string, call: OpenCall, parts: CallParts): RpcCall {
    const begun = new RpcCall(path, call, parts);
    calls.set(call, begun);
    return begun;
  }

  /**
   * Finds the RpcCall from a handler's arguments. The call object of grpc-js is the third argument, or the first if the
   * client sends a stream of requests.
   */
  static of(args: readonly object[]): RpcCall {
    return calls.get(args[2] ?? args[0]!)!;
  }

  /** Takes over the call's queue slot from `Admission`. If the client sends a stream, waits for its first message. */
  async admitted(): Promise<Identity> {
    this.#admitted = this.#parts.admission.take(this.metadata);
    const { identity, slot } = this.#admitted;
    if (this.operation.inTransaction === 'continues') this.#parts.access.limits.count(identity);
    if (this.others !== null)
      this.request = { ...(await within(deadlineIn(silenceMaxMs, this.#signal), this.others.next())) };
    slot.arrived();
    if (this.#isStream) this.#signal = whileKnown(identity, this.#signal);
    return identity;
  }

  /** Parses the JSON fields of the request. Skipped for a request stream: an import parses them line by line. */
  async parse(): Promise<void> {
    if (this.others !== null) return;
    await parseJsonFields(
      requestTypeAt(this.#path),
      this.request,
      new ValueBudget(valuesMaxOf(this.#parts.settings)),
    );
  }

  context(): CallContext {
    const { identity, slot } = this.#admitted!;
    const at = Number(this.#call.getDeadline());
    const leftMs = Math.max(1, at - machineClockMs());
    const timeoutMs = Number.isFinite(at)
      ? Math.min(longestTimeoutMs, Math.ceil(leftMs - Math.min(answerMsMax, leftMs / 5)))
      : undefined;
    const { principal, rights } = identity;
    return { caller: { principal, tenant: rights.tenant, signal: this.#signal, slot }, identity, timeoutMs };
  }

  /** Returns the response as the caller may see it. */
  answer(response: object): object {
    const shown = this.#parts.access.gate.show(response, this.#admitted!.identity);
    const headers = new Metadata();
    headers.set('x-request-id', this.#requestId);
    this.#call.sendMetadata(headers);
    this.#end('OK', 'ok');
    return shown;
  }

  /** Sends messages only as fast as the caller reads them. Nest would buffer all values of an observable. */
  async stream(messages: AsyncIterable<object>): Promise<Observable<null>> {
    const call = this.#call as OpenStream;
    const { identity } = this.#admitted!;
    for await (const message of messages)
      if (!call.write(this.#parts.access.gate.show(message, identity))) await drained(call, this.#signal);
    if (isOver(identity)) throw expired();
    this.#end('OK', 'ok');
    call.end();
    return this.#ended();
  }

  fail(cause: unknown): Observable<null> {
    if (this.#isStream && this.#call.cancelled) {
      this.#end('CANCELLED', 'cancelled');
      return this.#ended();
    }
    const identity = this.#admitted?.identity;
    const error = toPgquorumError(
      this.#isStream && identity !== undefined && isOver(identity) ? expired() : cause,
    );
    const shown = identity === undefined ? error : this.#parts.access.gate.showError(error, identity);
    const failure = failureOf(
      shown,
      { error, path: this.#path, requestId: this.#requestId },
      this.#parts.logger,
    );
    this.#end(grpcStatus[failure.code], error.code);
    const mayBeOpen = error.code !== 'transaction_aborted';
    if (mayBeOpen && this.operation.inTransaction === 'continues' && identity !== undefined) {
      const abandoned = this.#parts.access.abandon(String(this.request['transaction']), identity);
      return from(abandoned.then(() => Promise.reject(failure)));
    }
    if (!this.#isStream) return throwError(() => failure);
    this.#call.emit('error', failure);
    return this.#ended();
  }

  /** Tells Nest that the stream is over. If the requests are a stream too, Nest waits for one value first. */
  #ended(): Observable<null> {
    return this.others === null ? EMPTY : of(null);
  }

  #end(code: string, outcome: string): void {
    const { metrics } = this.#parts;
    metrics.observeCall({ method: this.#path, code }, (monotonicMs() - this.#startedAt) / 1000);
    if (this.#admitted !== undefined) {
      this.#admitted.slot.leave();
      this.audit(outcome);
    }
    endCallSpan(this.span, code, code === 'OK' ? undefined : outcome);
  }

  audit(outcome: string): void {
    const { operation, request } = this;
    const { identity, source } = this.#admitted!;
    const requestId = this.#requestId;
    this.#parts.access.audit.write({ operation, identity, fields: [request], outcome, ...source, requestId });
  }
}

/** The status of a call that was not admitted. */
export function refusalOf(
  path: string,
  cause: unknown,
  { metrics, logger }: Omit<CallParts, 'admission'>,
): ServiceError {
  const error = toPgquorumError(cause);
  const failure = failureOf(error, { error, path, requestId: randomId() }, logger);
  metrics.observeCall({ method: path, code: grpcStatus[failure.code] }, 0);
  return failure;
}

function failureOf(
  shown: PgquorumError,
  { error, path, requestId }: { error: PgquorumError; path: string; requestId: string },
  logger: Logger,
): ServiceError {
  if (error.code === 'internal') logger.error({ err: error, requestId, method: path }, 'call failed');
  return toServiceError(shown, requestId);
}

async function drained(call: OpenStream, signal: AbortSignal): Promise<void> {
  const slow = timeoutSignal(silenceMaxMs);
  await once(call, 'drain', { signal: AbortSignal.any([signal, slow]) }).catch((cause: unknown) => {
    throw slow.aborted
      ? new PgquorumError('timeout', `the caller read nothing of the answer for ${silenceMaxMs} ms`)
      : cause;
  });
}

const expired = (): PgquorumError =>
  new PgquorumError('unauthenticated', 'the JWT has expired, or the API key was revoked');
