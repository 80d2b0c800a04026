/**
 * Server-sent events as an async iterable. If the connection breaks, it reconnects and continues after the last event
 * that it returned.
 */
import { answeredError, PgquorumError } from './error.ts';
import { isTransient, linesOf, pause, pauseMs, type Transport, anyOf } from './transport.ts';

export interface StreamOptions {
  /** Ends the stream when it aborts. */
  readonly signal?: AbortSignal;
  /** Starts after the event with this id. */
  readonly after?: string;
}

export interface ServerEvent {
  /** Null if the stream cannot be resumed from this event. */
  readonly id: string | null;
  readonly type: string;
  readonly data: string;
}

/** After this much silence, the connection counts as broken. A gateway sends something at least every ten seconds. */
const silenceMaxMs = 35_000;

export interface StreamRequest {
  readonly path: string;
  readonly query: Readonly<Record<string, string | undefined>>;
}

/** Ends when the signal aborts or the caller stops. Reconnects after a temporary error, and throws any other error. */
export async function* serverEvents(
  transport: Transport,
  { path, query }: StreamRequest,
  { signal, after }: StreamOptions,
): AsyncGenerator<ServerEvent, void> {
  let last = after;
  const isOver = (): boolean => signal?.aborted === true;
  for (let failures = 0; !isOver();) {
    const end = new AbortController();
    const either = anyOf(signal, end.signal);
    try {
      const headers = { accept: 'text/event-stream', 'last-event-id': last };
      const response = await transport.open(
        { method: 'GET', path, query, headers, repeatable: true },
        either,
      );
      for await (const event of eventsOf(response.body!, end)) {
        if (event.type === 'error') {
          const { status } = JSON.parse(event.data) as { status: number };
          // The credentials have expired. The next request may have new ones, and is refused otherwise.
          if (status === 401) break;
          throw answeredError(status, event.data, null);
        }
        failures = 0;
        if (event.id !== null) last = event.id;
        yield event;
      }
    } catch (cause) {
      if (isOver()) return;
      if (cause instanceof PgquorumError && !isTransient(cause.status)) throw cause;
    } finally {
      end.abort();
    }
    await pause(pauseMs(failures++), signal ?? new AbortController().signal);
  }
}

async function* eventsOf(
  body: ReadableStream<Uint8Array<ArrayBuffer>>,
  end: AbortController,
): AsyncGenerator<ServerEvent, void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const restartTimer = (): void => {
    clearTimeout(timer);
    timer = setTimeout(() => end.abort(), silenceMaxMs);
  };
  const block: string[] = [];
  try {
    for await (const sent of linesOf(body, restartTimer)) {
      const line = sent.endsWith('\r') ? sent.slice(0, -1) : sent;
      if (line !== '') block.push(line);
      const event = line === '' ? parseEvent(block.splice(0).join('\n')) : null;
      if (event !== null) yield event;
    }
  } finally {
    clearTimeout(timer);
  }
}

/** Parses one block of lines. Returns null for a block without data, such as a comment or a `retry` setting. */
export function parseEvent(block: string): ServerEvent | null {
  let id: string | null = null;
  let type = 'message';
  const data: string[] = [];
  for (const line of block.split(/\r?\n/)) {
    const [, field, value] = /^([^:]*):? ?(.*)$/s.exec(line)!;
    if (field === 'id') id = value!;
    else if (field === 'event') type = value!;
    else if (field === 'data') data.push(value!);
  }
  return data.length === 0 ? null : { id, type, data: data.join('\n') };
}
