/** Streams an answer of JSON lines (NDJSON) while the lines are produced, only as fast as the client reads them. */
import { once } from 'node:events';
import type { Writable } from 'node:stream';
import { constants, createGzip } from 'node:zlib';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { timeoutSignal } from '#core/platform/runtime.ts';
import { linesType } from '#api/schemas.ts';

/** The answer is broken off if the client reads nothing for this time. */
const slowMaxMs = 300_000;

export interface LineAnswer {
  /** Resolves with false if the client no longer reads. */
  write(text: string): Promise<boolean>;
  /** Ends a complete answer. */
  end(): void;
}

/** `packed`: compress with gzip if the client accepts it. */
export function beginLines(
  request: FastifyRequest,
  reply: FastifyReply,
  { packed }: { readonly packed: boolean },
): LineAnswer {
  reply.hijack();
  const { raw } = reply;
  const isPacked = packed && acceptsGzip(request.headers['accept-encoding']);
  raw.writeHead(200, {
    ...(reply.getHeaders() as Record<string, string>),
    'content-type': `${linesType}; charset=utf-8`,
    'x-accel-buffering': 'no',
    ...(packed ? { vary: 'accept-encoding' } : {}),
    ...(isPacked ? { 'content-encoding': 'gzip' } : {}),
  });
  raw.flushHeaders();
  const out: Writable = isPacked ? createGzip({ level: constants.Z_BEST_SPEED }) : raw;
  if (out !== raw) out.pipe(raw);
  const gone = new AbortController();
  raw.once('close', () => gone.abort());
  return {
    write: async (text) => {
      if (raw.destroyed) return false;
      if (out.write(text)) return true;
      const signal = AbortSignal.any([gone.signal, timeoutSignal(slowMaxMs)]);
      const isTaken = await once(out, 'drain', { signal }).then(
        () => true,
        () => false,
      );
      // Destroy the connection instead of ending it, so that the client does not mistake the answer for complete.
      if (!isTaken) raw.destroy();
      return isTaken;
    },
    end: () => void out.end(),
  };
}

/** Whether the header Accept-Encoding names gzip or `*`, with a weight above 0. */
export const acceptsGzip = (accepted: string | string[] | undefined): boolean =>
  String(accepted ?? '')
    .split(',')
    .some((encoding) => /^\s*(gzip|\*)\s*(;\s*q=(0\.0*[1-9]\d*|1(\.0*)?)\s*)?$/i.test(encoding));
