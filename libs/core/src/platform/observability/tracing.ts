/**
 * Traces of requests, for OpenTelemetry. This file loads no package. Until a process calls `enableTracing`, each
 * function here only runs its work, and Node tracks no asynchronous context.
 *
 * Invariant: a span has names, counts and error codes. It never has an id or a value of a row, a statement, a URL or
 * the message of an error, because whoever reads traces need not have any right in pgquorum.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import type * as Api from '@opentelemetry/api';

export type Attributes = Api.Attributes;
/** Headers or metadata. The propagators read the caller's trace from them. */
export type TraceHeaders = Readonly<Record<string, unknown>>;

/** A stream may ask the nodes for hours. Its later steps get no spans. */
const stepsOfRequestMax = 1000;

let sdk: { readonly api: typeof Api; readonly tracer: Api.Tracer } | null = null;
const active = new AsyncLocalStorage<Span | undefined>();

export class Span {
  readonly #span: Api.Span;
  /** Shared by all spans of a request. */
  readonly #budget: { steps: number };

  constructor(span: Api.Span, budget = { steps: stepsOfRequestMax }) {
    this.#span = span;
    this.#budget = budget;
  }

  /** Undefined if the trace is not sampled, or the span has ended. */
  get traceId(): string | undefined {
    return this.#span.isRecording() ? this.#span.spanContext().traceId : undefined;
  }

  get #context(): Api.Context {
    return sdk!.api.trace.setSpan(sdk!.api.ROOT_CONTEXT, this.#span);
  }

  /** The headers with which another process continues the trace. */
  headers(): Record<string, string> {
    const headers = {};
    sdk!.api.propagation.inject(this.#context, headers);
    return headers;
  }

  /** A loop or a timer that a request has started outlives the request. Its later work is no step of that request. */
  beginStep(name: string, attributes: Attributes): Span | undefined {
    if (!this.#span.isRecording() || this.#budget.steps === 0) return undefined;
    this.#budget.steps -= 1;
    const options = { kind: sdk!.api.SpanKind.CLIENT, attributes };
    return new Span(sdk!.tracer.startSpan(name, options, this.#context), this.#budget);
  }

  note(attributes: Attributes): void {
    if (this.#span.isRecording()) this.#span.setAttributes(attributes);
  }

  /** `errorType` marks the span as failed. Only the first call counts. */
  end(errorType?: string): void {
    if (!this.#span.isRecording()) return;
    if (errorType !== undefined)
      this.#span.setAttribute('error.type', errorType).setStatus({ code: sdk!.api.SpanStatusCode.ERROR });
    this.#span.end();
  }
}

/** Call this after the SDK has started. */
export function enableTracing(api: typeof Api): void {
  sdk = { api, tracer: api.trace.getTracer('pgquorum') };
}

export const isTracing = (): boolean => sdk !== null;

export const activeSpan = (): Span | undefined => (sdk === null ? undefined : active.getStore());

/** Runs the work as a part of the span. Without a span, the work belongs to no request: use that for shared work. */
export const inSpan = <T>(span: Span | undefined, work: () => T): T =>
  sdk === null ? work() : active.run(span, work);

/** Begins the span of a request, in the caller's trace if the headers name one. The caller must end it. */
export function beginRequest(name: string, attributes: Attributes, headers: TraceHeaders): Span | undefined {
  if (sdk === null) return undefined;
  const { api, tracer } = sdk;
  const caller = api.propagation.extract(api.ROOT_CONTEXT, headers);
  return new Span(tracer.startSpan(name, { kind: api.SpanKind.SERVER, attributes }, caller));
}

/** Runs the work in the span, and then ends the span. */
export const endingSpan = <T>(span: Span | undefined, work: () => Promise<T>): Promise<T> =>
  span === undefined ? work() : runAndEnd(span, work);

async function runAndEnd<T>(span: Span, work: () => Promise<T>): Promise<T> {
  try {
    return await active.run(span, work);
  } catch (cause) {
    // Our errors, those of Postgres and those of Node have a code.
    const { code } = Object(cause) as { readonly code?: unknown };
    span.end(typeof code === 'string' ? code : '_OTHER');
    throw cause;
  } finally {
    span.end();
  }
}

/** Runs a step of the current request in a span of its own. The work gets that span, if there is one. */
export function traced<T>(
  name: string,
  attributes: () => Attributes,
  work: (span?: Span) => Promise<T>,
): Promise<T> {
  const span = activeSpan()?.beginStep(name, attributes());
  return span === undefined ? work() : runAndEnd(span, () => work(span));
}
