/**
 * Sends requests with deadlines and retries. A request is repeated only if that is safe: for reads, for requests that
 * have the same effect when they are executed twice, and for writes with an idempotency key. Other requests are
 * repeated only if the gateway refused them because it was busy, or was never reached.
 */
import { answeredError, invalidRequest, localError, PgquorumError } from './error.ts';

export interface CallOptions {
  readonly signal?: AbortSignal;
  /** How long the call may take in total, including retries and pauses. */
  readonly deadlineMs?: number;
  /** The largest number of retries. */
  readonly retries?: number;
}

export interface TransportOptions extends CallOptions {
  /**
   * The address of the gateway, for example `http://127.0.0.1:8080`. It may contain a path, which is put before the
   * routes.
   */
  readonly url: string;
  readonly apiKey?: string;
  /** Acts as this tenant. Not needed if the key or JWT is bound to a tenant. */
  readonly tenant?: string;
  /** Sent with each request, for example for a proxy. */
  readonly headers?: Readonly<Record<string, string>>;
  /** Replaces the global `fetch`. */
  readonly fetch?: typeof fetch;
  /** Replaces `JSON.parse` for answers and exported rows, for example to keep all digits of integers in metadata. */
  readonly parseJson?: (text: string) => unknown;
}

export interface Request {
  readonly method: 'GET' | 'PUT' | 'POST' | 'PATCH' | 'DELETE';
  readonly path: string;
  readonly query?: object;
  readonly headers?: Readonly<Record<string, string | undefined>>;
  readonly body?: unknown;
  /** Lines of JSON, instead of a body. */
  readonly lines?: string;
  /** Finds an error in the body of a streamed answer, whose HTTP status was sent before the outcome was known. */
  readonly failure?: (text: string) => PgquorumError | null;
  /** Gets each line of a successful answer when it arrives. If it returns true, the deadline begins again. */
  readonly onLine?: (line: string) => boolean;
  /** Whether executing the request twice has the same effect as once. */
  readonly repeatable: boolean;
}

/** A request to one of the routes in calls.ts. `params` has the parameters of its path. */
export const requestTo = (
  route: Pick<Request, 'method' | 'path' | 'repeatable'>,
  params: Readonly<Record<string, string | number | bigint>> = {},
  more: Partial<Request> = {},
): Request => ({
  ...route,
  path: route.path.replaceAll(/\{(\w+)\}/g, (_, name: string) => segment(String(params[name]))),
  ...more,
});

/**
 * Encodes one segment of a path. Refuses '', '.' and '..', which would change the path even if they are encoded. A
 * DELETE could then remove more than intended.
 */
function segment(text: string): string {
  if (text === '' || text === '.' || text === '..')
    throw invalidRequest(
      `'${text}' cannot be part of a URL: use getAll, deleteAll or upsert for a vector with this id`,
    );
  return encodeURIComponent(text);
}

/** 128 random bits. Does not use `crypto.randomUUID`, because a web page that is served without TLS lacks it. */
export const randomKey = (): string =>
  Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join(
    '',
  );

/** As `JSON.stringify`, but a bigint becomes a number with all its digits. */
export function jsonText(value: unknown): string {
  try {
    return JSON.stringify(value);
  } catch {
    // The value may contain a bigint. The replacer that handles them is slow, so it is only used as a fallback.
    return jsonWithBigints(value);
  }
}

/**
 * Node 20 has no `JSON.rawJSON`. So each bigint is first serialized as a string with a random prefix. The prefix and
 * the quotes are then removed from the JSON.
 */
function jsonWithBigints(value: unknown): string {
  const sentinel = randomKey();
  try {
    const text = JSON.stringify(value, (_, member: unknown) =>
      typeof member === 'bigint' ? `${sentinel}${member}` : member,
    );
    return text.replaceAll(new RegExp(`"${sentinel}(-?\\d+)"`, 'g'), '$1');
  } catch (cause) {
    throw invalidRequest(`the request cannot be written as JSON: ${String(cause)}`, cause);
  }
}

/** A group of methods of the client. */
export class Calls {
  protected readonly transport: Transport;

  constructor(transport: Transport) {
    this.transport = transport;
  }
}

const deadlineMsDefault = 30_000;
const retriesDefault = 4;

/**
 * Whether a stream that ended with this status is worth resuming. 0 means a broken connection. 500 is not transient: it
 * means a fault in the gateway.
 */
export const isTransient = (status: number): boolean => status === 0 || status === 429 || status > 500;

export class Transport {
  readonly #options: TransportOptions;
  readonly #base: string;
  readonly #fetch: typeof fetch;

  constructor(options: TransportOptions) {
    // A web page may pass a relative URL. So refuse only a missing URL, and `host:port` without a scheme.
    if (typeof options.url !== 'string' || /^[\w.-]+:\d+(\/|$)/.test(options.url))
      throw invalidRequest("url must be the address of a gateway, as in { url: 'http://127.0.0.1:8080' }");
    this.#options = options;
    this.#base = options.url.replace(/\/+$/, '');
    // The arrow function is necessary: a browser's own `fetch` throws if it is called as a method of another object.
    this.#fetch = options.fetch ?? ((input, init) => fetch(input, init));
  }

  async json<T>(request: Request, options: CallOptions = {}): Promise<T> {
    return this.parse(await this.#send(request, options)) as T;
  }

  /** For methods that retry by themselves: adds the client-wide `retries` and `signal` to the options of a call. */
  withDefaults<T extends CallOptions>(options: T): T {
    const { retries, signal } = this.#options;
    return {
      retries,
      ...options,
      ...(signal === undefined ? {} : { signal: anyOf(signal, options.signal) }),
    };
  }

  parse(text: string): unknown {
    if (text === '') return undefined;
    try {
      return (this.#options.parseJson ?? JSON.parse)(text);
    } catch (cause) {
      throw localError('unexpected_answer', 'the answer is not valid JSON', cause);
    }
  }

  text(request: Request, options: CallOptions = {}): Promise<string> {
    return this.#send(request, options);
  }

  /** Sends the request once, without retries. The caller reads the body of the response. */
  async open(request: Request, signal: AbortSignal): Promise<Response> {
    const response = await this.#attempt(request, signal);
    if (response.ok) return response;
    throw answeredError(response.status, await response.text(), response.headers.get('x-request-id'));
  }

  async #send(request: Request, options: CallOptions): Promise<string> {
    const { deadlineMs, retries, signal: own } = { ...this.#options, ...options };
    const deadline = deadlineIn(deadlineMs ?? deadlineMsDefault, request);
    const signal = anyOf(deadline.signal, this.#options.signal, own);
    let last: PgquorumError | undefined;
    for (let attempt = 0; ; attempt++) {
      const outcome = await this.#once(attempt === 0 ? request : markedAsRetry(request), signal, deadline);
      if ('text' in outcome) return outcome.text;
      // Keeps the last error of the gateway. That error is more useful than the error of a later retry that the
      // deadline has cut off.
      if (last === undefined || outcome.error.status !== 0) last = outcome.error;
      throwIfOver(signal, deadline.signal, last);
      if (attempt >= (retries ?? retriesDefault) || !mayRepeat(request, outcome.error)) throw outcome.error;
      await pause(Math.max(pauseMs(attempt), outcome.retryAfterMs), signal);
      throwIfOver(signal, deadline.signal, last);
    }
  }

  async #once(request: Request, signal: AbortSignal, deadline: Deadline): Promise<Outcome> {
    try {
      const response = await this.#attempt(request, signal);
      let text = '';
      if (request.onLine === undefined || !response.ok) text = await response.text();
      else
        for await (const line of linesOf(response.body!)) {
          text += `${line}\n`;
          if (request.onLine(line)) deadline.restart?.();
        }
      if (response.ok) {
        const error = request.failure?.(text) ?? null;
        return error === null ? { text } : { error, retryAfterMs: 0 };
      }
      return {
        error: answeredError(response.status, text, response.headers.get('x-request-id')),
        retryAfterMs: retryAfterMs(response.headers.get('retry-after')),
      };
    } catch (cause) {
      const error =
        cause instanceof PgquorumError
          ? cause
          : localError('connection_failed', `${request.method} ${request.path}: no answer`, cause);
      return { error, retryAfterMs: 0 };
    }
  }

  #attempt({ method, path, query, headers, body, lines }: Request, signal: AbortSignal): Promise<Response> {
    const { apiKey, tenant, headers: always } = this.#options;
    const parameters = new URLSearchParams();
    for (const [name, value] of Object.entries(query ?? {}))
      if (value !== undefined) parameters.set(name, String(value));
    const search = parameters.toString();
    return this.#fetch(`${this.#base}${path}${search === '' ? '' : `?${search}`}`, {
      method,
      signal,
      headers: {
        ...always,
        ...(apiKey === undefined ? {} : { authorization: `Bearer ${apiKey}` }),
        ...(tenant === undefined ? {} : { 'pgquorum-tenant': tenant }),
        ...(body === undefined ? {} : { 'content-type': 'application/json' }),
        ...(lines === undefined ? {} : { 'content-type': 'application/x-ndjson' }),
        ...Object.fromEntries(Object.entries(headers ?? {}).filter(([, value]) => value !== undefined)),
      } as Record<string, string>,
      ...(body === undefined ? {} : { body: jsonText(body) }),
      ...(lines === undefined ? {} : { body: lines }),
    });
  }
}

interface Deadline {
  readonly signal: AbortSignal;
  readonly restart?: () => void;
}

function deadlineIn(ms: number, { onLine }: Request): Deadline {
  if (onLine === undefined) return { signal: AbortSignal.timeout(ms) };
  const over = new AbortController();
  let newest: AbortSignal;
  const restart = (): void => {
    const timeout = (newest = AbortSignal.timeout(ms));
    timeout.addEventListener('abort', () => timeout === newest && over.abort());
  };
  restart();
  return { signal: over.signal, restart };
}

/** Aborts when one of the signals does. Some edge runtimes have no `AbortSignal.any`. */
export function anyOf(...optionalSignals: readonly (AbortSignal | undefined)[]): AbortSignal {
  const signals = optionalSignals.filter((signal) => signal !== undefined);
  if (signals.length === 1) return signals[0]!;
  if (typeof AbortSignal.any === 'function') return AbortSignal.any(signals);
  const all = new AbortController();
  for (const signal of signals)
    if (signal.aborted) all.abort(signal.reason);
    else signal.addEventListener('abort', () => all.abort(signal.reason), { once: true });
  return all.signal;
}

/** Returns complete lines only. Text after the last newline was cut off by a broken connection. */
export async function* linesOf(
  body: ReadableStream<Uint8Array<ArrayBuffer>>,
  beforeRead?: () => void,
): AsyncGenerator<string, void> {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    beforeRead?.();
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop()!;
    yield* lines;
  }
}

/** Marks a request as a retry. The gateway then looks up its idempotency key on all nodes, not only on one. */
const markedAsRetry = (request: Request): Request =>
  request.headers?.['idempotency-key'] === undefined
    ? request
    : { ...request, headers: { ...request.headers, 'idempotency-retry': 'true' } };

type Outcome = { readonly text: string } | { readonly error: PgquorumError; readonly retryAfterMs: number };

function throwIfOver(signal: AbortSignal, deadline: AbortSignal, last: PgquorumError): void {
  if (!signal.aborted) return;
  if (signal.reason !== deadline.reason) throw signal.reason;
  throw localError('deadline_exceeded', `the call has timed out; the last error was: ${last.message}`, last);
}

function mayRepeat({ repeatable, method }: Request, { status, code, cause }: PgquorumError): boolean {
  // After these answers, the request has had no effect.
  if (status === 429 || (code === 'table_busy' && method === 'DELETE')) return true;
  if (code === 'connection_failed') return repeatable || neverReached(cause);
  return repeatable && (status === 502 || status === 503 || status === 504);
}

/**
 * Whether the request surely never reached the gateway. Only Node.js reports this in the error code; browsers do not.
 */
const neverReached = (cause: unknown): boolean =>
  /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN)$/.test(
    String((cause as { cause?: { code?: unknown } } | undefined)?.cause?.code),
  );

/** Parses the header `Retry-After`, which contains seconds or a date (RFC 9110). */
function retryAfterMs(header: string | null): number {
  if (header === null) return 0;
  const ms = /^\d+$/.test(header) ? Number(header) * 1000 : Date.parse(header) - Date.now();
  return Number.isFinite(ms) ? Math.max(0, ms) : 0;
}

/**
 * The pause before the next attempt or poll. It is random, so that clients that failed at the same time do not retry at
 * the same time. The client has its own backoff formula, because it imports nothing from the server.
 */
export const pauseMs = (attempt: number, maxMs = 5000): number =>
  Math.min(maxMs, 100 * 2 ** attempt) * (0.5 + Math.random() / 2);

/** Ends early if the signal aborts. */
export function pause(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const done = (): void => {
      clearTimeout(timer);
      signal.removeEventListener('abort', done);
      resolve();
    };
    const timer = setTimeout(done, ms);
    signal.addEventListener('abort', done);
    if (signal.aborted) done();
  });
}
