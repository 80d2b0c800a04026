/** Reads the messages of gRPC requests, also of calls that send a stream of them. */
import type { Readable } from 'node:stream';
import { setImmediate as yieldToEventLoop } from 'node:timers/promises';
import {
  Metadata,
  type ServiceDefinition,
  ServerInterceptingCall,
  type ServerInterceptor,
} from '@grpc/grpc-js';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { ValueBudget } from '#core/platform/event-loop/bounded-json.ts';
import { decodeRequest } from './decoding.ts';
import { requestTypeAt } from './message-types.ts';

/**
 * Stands in for a message that could not be decoded, so that `checkReadable` can report the reason later. If the
 * decoder threw instead, grpc-js would answer with an internal error.
 */
class Unreadable {
  readonly cause: unknown;

  constructor(cause: unknown) {
    this.cause = cause;
  }
}

export const readable = (methods: ServiceDefinition, valuesMax: number): ServiceDefinition =>
  Object.fromEntries(
    Object.entries(methods).map(([name, method]) => {
      const read = (bytes: Buffer): unknown => {
        try {
          return decodeRequest(requestTypeAt(method.path.slice(1)), bytes, new ValueBudget(valuesMax));
        } catch (cause) {
          return new Unreadable(cause);
        }
      };
      return [name, { ...method, requestDeserialize: read }];
    }),
  );

export function checkReadable(message: object): void {
  if (!(message instanceof Unreadable)) return;
  const { cause } = message;
  throw isPgquorumError(cause)
    ? cause
    : new PgquorumError('invalid_request', 'the message cannot be read', { cause });
}

/**
 * Reads a message from the connection only when the handler asks for it. By default, grpc-js reads sixteen messages
 * ahead, however large they are.
 */
class OnDemandCall extends ServerInterceptingCall {
  #isWanted = false;
  #isHeld = false;

  /** grpc-js calls this when its buffer can take another message. */
  override startRead(): void {
    this.#isHeld = true;
    this.#readIfDue();
  }

  want(): void {
    this.#isWanted = true;
    this.#readIfDue();
  }

  #readIfDue(): void {
    if (!this.#isWanted || !this.#isHeld) return;
    this.#isWanted = this.#isHeld = false;
    super.startRead();
  }
}

/** The key is the metadata object that the handler of the call gets. */
const onDemand = new WeakMap<Metadata, OnDemandCall>();

/** Wraps each call that sends a stream of requests in an `OnDemandCall`, except calls to health and reflection. */
export const readOnDemand: ServerInterceptor = ({ path, requestStream }, call) => {
  // Other calls are not wrapped, because each wrapper costs CPU time.
  if (!requestStream || path.startsWith('/grpc.')) return call as ServerInterceptingCall;
  const intercepted: OnDemandCall = new OnDemandCall(call, {
    start: (next) =>
      next({
        onReceiveMetadata: (metadata, proceed) => {
          onDemand.set(metadata, intercepted);
          proceed(metadata);
        },
      }),
  });
  return intercepted;
};

export type RequestCall = Readable & { readonly metadata: Metadata; sendMetadata(metadata: Metadata): void };

/** The messages of one call. The server must have the interceptor `readOnDemand`. */
export class RequestStream<T extends object = object> {
  readonly #call: RequestCall;
  #wake = (): void => undefined;

  constructor(call: RequestCall) {
    this.#call = call;
    for (const event of ['readable', 'end', 'close']) call.on(event, () => this.#wake());
  }

  /** Returns null after the last message. Do not call it again before its promise has resolved. */
  async next(): Promise<T | null> {
    onDemand.get(this.#call.metadata)!.want();
    for (;;) {
      const message = this.#call.read() as T | null;
      if (message !== null) {
        checkReadable(message);
        return message;
      }
      if (this.#call.readableEnded) await this.#checkComplete();
      if (this.#call.destroyed) throw new PgquorumError('timeout', 'the caller closed the call');
      if (this.#call.readableEnded) return null;
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
    }
  }

  /**
   * If the caller disconnects, its stream of messages ends as if it were complete. grpc-js notices the disconnect only
   * when it sends something, so this method sends the response metadata to find out.
   */
  async #checkComplete(): Promise<void> {
    this.#call.sendMetadata(new Metadata());
    await yieldToEventLoop();
  }
}
