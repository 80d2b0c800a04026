/**
 * Request bodies of JSON lines (NDJSON). They are processed while they arrive, so the size limit and the time limit of
 * other request bodies do not apply.
 */
import type { Socket } from 'node:net';
import { Readable } from 'node:stream';
import { createGunzip, type Gunzip } from 'node:zlib';
import type { FastifyInstance, FastifyRequest } from 'fastify';
import type { OperationCatalog } from '#api/catalog.ts';
import { linesType } from '#api/schemas.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { clearTimer, setTimer } from '#core/platform/runtime.ts';

/**
 * After the last line of the answer, a client may go on sending for this time. If the connection were reset at once,
 * the client could lose that line.
 */
const lingerMs = 2000;

/** Connections whose current request has an NDJSON body. */
const taking = new WeakSet<Socket>();

export function installLineBodies(instance: FastifyInstance, operations: OperationCatalog): void {
  instance.addContentTypeParser([linesType, 'application/jsonl'], (request, payload, done) => {
    const { url = '' } = request.routeOptions;
    if (operations.ofRoute(request.method, url)?.bodyType !== linesType)
      return done(new PgquorumError('unsupported_media_type', 'this route does not accept lines'));
    taking.add(request.raw.socket);
    done(null, payload);
  });
  sparedFromTimeouts(instance);
}

/**
 * Exempts NDJSON bodies from the request timeout. On a timeout, Node's server emits `clientError` once, and the
 * listeners close the connection. This skips the listeners for connections that are sending such a body.
 */
function sparedFromTimeouts({ server }: FastifyInstance): void {
  const listeners = server.listeners('clientError') as ((error: Error, socket: Socket) => void)[];
  server.removeAllListeners('clientError');
  server.on('clientError', (error: NodeJS.ErrnoException, socket: Socket) => {
    if (error.code === 'ERR_HTTP_REQUEST_TIMEOUT' && taking.has(socket)) return;
    for (const listener of listeners) listener(error, socket);
  });
}

export interface LineBody {
  /** The chunks of the body, already decompressed. */
  readonly parts: AsyncIterable<Buffer>;
  /** Returns the fraction of the body that was read. Undefined if the client sent no length. */
  readonly share: (() => number) | undefined;
  /** Called when the answer has ended. Discards the rest of the body. */
  end(): void;
}

export function lineBodyOf({ body, headers, raw }: FastifyRequest): LineBody {
  if (!(body instanceof Readable))
    throw new PgquorumError('unsupported_media_type', `send JSON lines with the content type ${linesType}`);
  const encoding = headers['content-encoding'] ?? 'identity';
  if (encoding !== 'identity' && encoding !== 'gzip')
    throw new PgquorumError('unsupported_media_type', 'content-encoding: only gzip is supported');
  const packed = encoding === 'gzip' ? unpack(body) : null;
  const unpacked = packed ?? body;
  let read = 0;
  const length = Number(headers['content-length'] ?? 0);
  const parts = partsOf(unpacked, (bytes) => (read += bytes));
  return {
    parts,
    share: length > 0 ? () => (packed?.bytesWritten ?? read) / length : undefined,
    end: () => {
      taking.delete(raw.socket);
      // Stops reading `parts`. Otherwise the stream stays paused, and the next request on the connection is cut off
      // too.
      void parts.return();
      if (unpacked !== body) unpacked.destroy();
      if (raw.complete) return;
      // Discard the rest of the body. `resume` alone is not enough: the reader of `parts` may still be waiting, and the
      // stream would pause when that reader stops. The `data` listener keeps the stream flowing.
      raw.on('data', () => undefined).resume();
      const timer = setTimer(() => raw.destroy(), lingerMs);
      raw.once('close', () => clearTimer(timer));
    },
  };
}

function unpack(body: Readable): Gunzip {
  const gunzip = createGunzip({ chunkSize: 64 * 1024 });
  body.once('error', (cause) => gunzip.destroy(cause));
  return body.pipe(gunzip);
}

async function* partsOf(stream: Readable, onRead: (bytes: number) => void): AsyncGenerator<Buffer, void> {
  try {
    // Do not destroy the request when the loop ends early. That would close the connection, and lose the answer.
    for await (const part of stream.iterator({ destroyOnReturn: false }) as AsyncIterable<Buffer>) {
      onRead(part.length);
      yield part;
    }
  } catch (cause) {
    const { code = '' } = cause as NodeJS.ErrnoException;
    if (!code.startsWith('Z_')) throw cause;
    throw new PgquorumError('invalid_request', 'the body is incomplete, or is not valid gzip', { cause });
  }
}
