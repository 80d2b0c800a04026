/** Writes an answer of server-sent events, only as fast as the client reads it. */
import { once } from 'node:events';
import type { FastifyReply } from 'fastify';
import { timeoutSignal } from '#core/platform/runtime.ts';

/** The answer is ended if the client reads nothing for this time. */
const slowMs = 60_000;

export interface EventAnswerOptions {
  readonly signal: AbortSignal;
  readonly slowMaxMs?: number;
}

/** Returns a function that writes. It throws when the client no longer reads. */
export function beginEvents(
  reply: FastifyReply,
  { signal, slowMaxMs = slowMs }: EventAnswerOptions,
): (text: string) => Promise<void> {
  reply.hijack();
  const { raw } = reply;
  raw.writeHead(200, {
    ...(reply.getHeaders() as Record<string, string>),
    'content-type': 'text/event-stream; charset=utf-8',
    'x-accel-buffering': 'no',
    // Prevent reuse of the connection. Another request on it would keep the gateway from shutting down.
    connection: 'close',
  });
  return async (text) => {
    if (raw.write(text)) return;
    try {
      await once(raw, 'drain', { signal: AbortSignal.any([signal, timeoutSignal(slowMaxMs)]) });
    } catch (cause) {
      // Destroy the connection, because a normal end would wait until the client has read everything.
      raw.destroy();
      throw cause;
    }
  };
}
