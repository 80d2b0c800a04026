/**
 * Counts the streams of one kind that are open, and limits their number. A stream is open until its client disconnects
 * or the gateway stops.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { Shares } from '#core/platform/requests/shares.ts';
import type { Caller } from './caller.ts';

const streamsMax = 100;

/** The caller that opens a stream. Its signal must abort eventually, to release the stream's slot. */
export type StreamCaller = Required<Pick<Caller, 'principal' | 'tenant' | 'signal'>>;

export interface StreamKind {
  /** The name of the streams, for the error when there are too many. */
  readonly of: string;
  readonly max?: number;
}

export class OpenStreams {
  readonly #kind: Required<StreamKind>;
  readonly #end = new AbortController();
  readonly #open = new Shares();

  constructor(kind: StreamKind) {
    this.#kind = { max: streamsMax, ...kind };
  }

  /**
   * Opens a stream. The signal that `make` gets aborts when the client disconnects or the gateway stops. That also
   * releases the stream's slot.
   */
  async open<T>(caller: StreamCaller, make: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const { of, max } = this.#kind;
    if (!this.#open.admits(caller, max))
      throw new PgquorumError(
        'overloaded',
        this.#open.taken < max
          ? `this caller already has its share of the ${max} streams of ${of}`
          : `${max} streams of ${of} are already open`,
      );
    const signal = AbortSignal.any([caller.signal, this.#end.signal]);
    const release = this.#open.take(caller);
    signal.addEventListener('abort', release, { once: true });
    if (signal.aborted) release();
    try {
      return await make(signal);
    } catch (cause) {
      release();
      throw cause;
    }
  }

  /**
   * Runs `work`, and counts it as an open stream until it ends. This limits calls that wait for a long time. If the
   * caller disconnects or the gateway stops, throws an error that says so.
   */
  async during<T>(
    { principal, tenant, signal: gone }: Caller,
    work: (signal: AbortSignal) => Promise<T>,
  ): Promise<T> {
    const done = new AbortController();
    const caller = { principal, tenant, signal: gone ? AbortSignal.any([gone, done.signal]) : done.signal };
    try {
      return await this.open(caller, (signal) =>
        work(signal).catch((cause: unknown) => {
          throw signal.aborted ? endOf(signal) : cause;
        }),
      );
    } finally {
      done.abort();
    }
  }

  end(): void {
    this.#end.abort(new PgquorumError('shutting_down', 'the gateway is stopping'));
  }
}

/** Converts the abort reason of a stream's signal to an error, which a client gets if it is still connected. */
export function endOf({ reason }: AbortSignal): PgquorumError {
  if (reason instanceof PgquorumError) return reason;
  return reason instanceof DOMException && reason.name === 'TimeoutError'
    ? new PgquorumError('unauthenticated', 'the JWT has expired')
    : new PgquorumError('timeout', 'the caller closed the stream');
}
