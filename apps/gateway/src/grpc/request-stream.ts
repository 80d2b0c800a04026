/** Reads the messages of gRPC requests, also of calls that send a stream of them. */
import type { Readable } from 'node:stream';
import { setImmediate as yieldToEventLoop } from 'node:timers/promises';
import { Metadata, type ServiceDefinition } from '@grpc/grpc-js';
import { PgquorumError } from '#core/platform/errors/error.ts';

/** Replaces a message that could not be decoded. Otherwise the library would answer with an internal error. */
class Unreadable {
  readonly cause: unknown;

  constructor(cause: unknown) {
    this.cause = cause;
  }
}

export const readable = (methods: ServiceDefinition): ServiceDefinition =>
  Object.fromEntries(
    Object.entries(methods).map(([name, method]) => {
      const read = (bytes: Buffer): unknown => {
        try {
          return method.requestDeserialize(bytes);
        } catch (cause) {
          return new Unreadable(cause);
        }
      };
      return [name, { ...method, requestDeserialize: read }];
    }),
  );

export function checkReadable(message: object): void {
  if (message instanceof Unreadable)
    throw new PgquorumError('invalid_request', 'the message cannot be read', { cause: message.cause });
}

export type RequestCall = Readable & { sendMetadata(metadata: Metadata): void };

/**
 * The messages of one call. Each is read from the connection only when it is asked for. The library on its own reads
 * sixteen messages ahead, however large they are.
 */
export class RequestStream<T extends object = object> {
  readonly #call: RequestCall;
  #isWanted = false;
  #held: (() => void) | null = null;
  #wake = (): void => undefined;

  constructor(call: RequestCall) {
    this.#call = call;
    const read = call._read.bind(call);
    call._read = (size) => {
      if (!this.#isWanted) return void (this.#held = () => read(size));
      this.#isWanted = false;
      read(size);
    };
    for (const event of ['readable', 'end', 'close']) call.on(event, () => this.#wake());
  }

  /** Returns null after the last message. Do not call it again before its promise has resolved. */
  async next(): Promise<T | null> {
    this.#want();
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
   * If the caller disconnects, its messages end as if it had sent all. The library notices the difference only when it
   * sends something, so this sends the metadata.
   */
  async #checkComplete(): Promise<void> {
    this.#call.sendMetadata(new Metadata());
    await yieldToEventLoop();
  }

  #want(): void {
    const held = this.#held;
    this.#held = null;
    if (held === null) this.#isWanted = true;
    else held();
  }
}
