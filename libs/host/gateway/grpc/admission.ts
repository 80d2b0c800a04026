/**
 * Admits a gRPC call before any of its messages is read. By default, grpc-js first reads a whole message, so a caller
 * without an API key could fill the gateway's memory.
 *
 * The order is: identify the caller from the metadata, wait for a slot in the admission queue, then read the message.
 * Health checks need no API key, so their messages have a small size limit.
 */
import {
  ServerInterceptingCall,
  status as grpcStatus,
  type Metadata,
  type ServerInterceptor,
  type ServiceError,
} from '@grpc/grpc-js';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { beginRequest, inSpan, isTracing, type Span } from '#core/platform/observability/tracing.ts';
import { clearTimer, setTimer, type Timer } from '#core/platform/runtime.ts';
import type { Access } from '../access/access.ts';
import type { Source } from '../access/audit.ts';
import { callerOf, type Identity } from '../access/identity.ts';
import type { HeldSlot } from '../access/limits.ts';
import { limitMessages } from './private-parts.ts';

/** Every call aborts its signals when it ends. Without a reason, each abort would capture a stack trace. */
export const callEnded = new DOMException('the call has ended', 'AbortError');

/**
 * How many streams one connection may have open at once. A client library that needs more opens another connection, or
 * waits.
 */
export const streamsPerConnectionMax = 1000;
/** Limit for messages to health and reflection, which only contain a name. */
const openMessageBytesMax = 4096;
/**
 * The request message must arrive within this time, as must the body of an HTTP request. A stream of requests has its
 * own limit, in call.ts.
 */
const messageWithinMs = 120_000;

export interface Admitted {
  readonly identity: Identity;
  readonly slot: HeldSlot;
  readonly source: Source;
}

interface Arrival {
  readonly source: Source;
  readonly gone: AbortSignal;
  readonly refuse: (cause: unknown) => void;
  readonly span: Span | undefined;
}

interface Waiting extends Admitted {
  readonly timer: Timer;
  readonly span: Span | undefined;
}

/** `path`: `<full service name>/<method>`. */
type Refuse = (path: string, cause: unknown) => ServiceError;

function beginCallSpan(path: string, metadata: Metadata): Span | undefined {
  if (!isTracing() || path.startsWith('grpc.')) return undefined;
  return beginRequest(path, { 'rpc.system.name': 'grpc', 'rpc.method': path }, metadata.getMap());
}

/** The statuses that OpenTelemetry counts as a failure of the server. */
const failures = ['UNKNOWN', 'DEADLINE_EXCEEDED', 'UNIMPLEMENTED', 'INTERNAL', 'UNAVAILABLE', 'DATA_LOSS'];

export function endCallSpan(span: Span | undefined, status: string, error?: string): void {
  span?.note({ 'rpc.response.status_code': status, 'pgquorum.error': error });
  span?.end(failures.includes(status) ? (error ?? status) : undefined);
}

export class Admission {
  readonly #access: Access;
  readonly #refuse: Refuse;
  /** Calls whose message is being read. The key is the metadata object that their handler gets. */
  readonly #waiting = new WeakMap<Metadata, Waiting>();

  constructor(access: Access, refuse: Refuse) {
    this.#access = access;
    this.#refuse = refuse;
  }

  readonly interceptor: ServerInterceptor = ({ path }, call) => {
    if (path.startsWith('/grpc.')) limitMessages(call, openMessageBytesMax);
    if (path.startsWith('/grpc.health.')) return new ServerInterceptingCall(call);
    const source: Source = { transport: 'grpc', client: call.getPeer().replace(/:\d+$/, '') };
    const gone = new AbortController();
    let span: Span | undefined;
    const refuse = (cause: unknown): void => {
      const { code, details, metadata } = this.#refuse(path.slice(1), cause);
      endCallSpan(span, grpcStatus[code], isPgquorumError(cause) ? cause.code : undefined);
      call.sendStatus({ code, details, metadata });
    };
    return new ServerInterceptingCall(call, {
      start: (next) =>
        next({
          onReceiveMetadata: (metadata, proceed) => {
            span = beginCallSpan(path.slice(1), metadata);
            const arrival = { source, gone: gone.signal, refuse, span };
            inSpan(span, () => this.#admit(path.slice(1), metadata, arrival)).then(
              () => proceed(metadata),
              refuse,
            );
          },
          onCancel: () => gone.abort(callEnded),
        }),
    });
  };

  async #admit(path: string, metadata: Metadata, { source, gone, refuse, span }: Arrival): Promise<void> {
    const { operations, guard, limits, audit } = this.#access;
    const [authorization] = metadata.get('authorization');
    const [apiKey] = metadata.get('x-api-key');
    const tenants = metadata.get('pgquorum-tenant');
    const tenant = tenants.length === 0 ? undefined : tenants.join(',');
    const identity = await guard.identify({ authorization, apiKey, tenant }, (reason) =>
      audit.writeFailedLogin(source, reason),
    );
    const operation = operations.ofMethod(path);
    // Calls that continue a transaction are rate-limited later, in call.ts. A refusal must roll the transaction back,
    // but the transaction id is in the message, which has not been read yet.
    if (operation?.inTransaction !== 'continues') limits.count(identity);
    // Reflection calls get no slot: grpc-js serves them, so no handler of ours would release it.
    if (path.startsWith('grpc.reflection.')) return;
    const first =
      operation?.stream === true
        ? undefined
        : await limits.queueOf(operation).enter(gone, callerOf(identity));
    const slot = limits.hold(first, identity, refuse);
    const timer = setTimer(
      () => refuse(new PgquorumError('timeout', `no message arrived within ${messageWithinMs} ms`)),
      messageWithinMs,
    );
    this.#waiting.set(metadata, { identity, slot, source, timer, span });
    const onGone = (): void => {
      if (!this.#waiting.has(metadata)) return;
      this.take(metadata).slot.leave();
      endCallSpan(span, 'CANCELLED');
    };
    gone.addEventListener('abort', onGone, { once: true });
    if (gone.aborted) onGone();
  }

  /** The span of a call whose handler has not called `take` yet. */
  spanOf(metadata: Metadata): Span | undefined {
    return this.#waiting.get(metadata)?.span;
  }

  /**
   * Hands the caller's identity and the queue slot to the handler of the call. The handler calls this once, and must
   * later release the slot.
   */
  take(metadata: Metadata): Admitted {
    const admitted = this.#waiting.get(metadata);
    if (admitted === undefined) throw new PgquorumError('unauthenticated', 'the call was refused');
    this.#waiting.delete(metadata);
    clearTimer(admitted.timer);
    return admitted;
  }
}
