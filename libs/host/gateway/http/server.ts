/**
 * Configures Fastify for the gateway: our JSON parser, an id on every answer, access checks before the body is read,
 * and one form for all errors, including those of the framework.
 */
import type { Socket } from 'node:net';
import { Readable } from 'node:stream';
import { Server as TlsServer } from 'node:tls';
import { callbackify } from 'node:util';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify';
import type { Settings } from '#core/platform/config/settings.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { readJsonBytes, ValueBudget, valuesMaxOf } from '#core/platform/event-loop/bounded-json.ts';
import { jsonParts } from '#core/platform/requests/json-text.ts';
import { TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import { isTracing } from '#core/platform/observability/tracing.ts';
import { clearTimer, randomId, setRepeatingTimer } from '#core/platform/runtime.ts';
import type { Access } from '../access/access.ts';
import { tlsOptions } from '../access/transport.ts';
import type { GatewayMetrics } from '../metrics.ts';
import type { RightsGuard } from '../serving/rights.guard.ts';
import { installAccess } from './access-hooks.ts';
import { installLineBodies } from './line-body.ts';
import { sendProblem, toPgquorumError } from './problem.ts';
import { installTracing } from './trace-hooks.ts';

declare module 'fastify' {
  interface FastifyRequest {
    /** The bytes of the body as they were sent. */
    rawBody?: Buffer;
    /** Returns an error as the caller may see it. Logs it if the gateway is at fault. */
    explain: (error: unknown) => PgquorumError;
  }
}

export interface HttpServerOptions {
  readonly settings: Settings;
  readonly access: Access;
  readonly rights: RightsGuard;
  readonly metrics: GatewayMetrics;
  readonly logger: Logger;
}

/** The longest path parameter. A row id has up to 512 bytes, and URL encoding may need three characters per byte. */
const paramLengthMax = 2048;
const requestIdPattern = /^[\w.:-]{1,64}$/;

const requestIdOf = (request: { headers: Record<string, unknown> }): string => {
  const header = request.headers['x-request-id'];
  return typeof header === 'string' && requestIdPattern.test(header) ? header : randomId();
};

export interface ServedRoute {
  readonly method: string;
  /** Parameters have the form `:name`. */
  readonly path: string;
}

export type SendError = (error: unknown, request: FastifyRequest, reply: FastifyReply) => void;

/** Keeps Nest from installing its own error handlers at start. They would lose the codes of Fastify's errors. */
class Adapter extends FastifyAdapter {
  override setErrorHandler(): never {
    return undefined as never;
  }
  override setNotFoundHandler(): never {
    return undefined as never;
  }
}

export function createHttpAdapter(options: HttpServerOptions): {
  adapter: FastifyAdapter;
  sendError: SendError;
  /** All routes. Complete once the application listens. */
  routes: readonly ServedRoute[];
} {
  const { settings, logger, access } = options;
  const explain = (error: unknown, request: FastifyRequest): PgquorumError => {
    const problem = toPgquorumError(error);
    if (problem.code === 'internal') logger.error({ err: problem, requestId: request.id }, 'request failed');
    else if (problem.entry.http >= 500)
      logger.debug({ err: problem, requestId: request.id }, 'request refused');
    const { identity } = request;
    return identity === undefined ? problem : access.gate.showError(problem, identity);
  };
  const sendError: SendError = (error, request, reply) => {
    const problem = explain(error, request);
    request.refusal = problem.code;
    sendProblem(reply, request, problem);
  };
  const adapter = new Adapter({
    logger: false,
    // The gateway has no middleware, so skip the work that Nest does on each request to support it.
    skipMiddie: true,
    bodyLimit: settings.bodyBytesMax,
    genReqId: requestIdOf as never,
    requestTimeout: 120_000,
    connectionTimeout: 0,
    return503OnClosing: false,
    ...(access.certificates === null ? {} : { https: tlsOptions(access.certificates.current) }),
    routerOptions: { maxParamLength: paramLengthMax, caseSensitive: true },
    frameworkErrors: (error: unknown, request: FastifyRequest, reply: FastifyReply) => {
      reply.header('x-request-id', request.id);
      sendError(error, request, reply);
    },
  } as never);
  const instance = adapter.getInstance() as unknown as FastifyInstance;
  const { server } = instance;
  if (server instanceof TlsServer)
    access.certificates?.onChange((files) => server.setSecureContext(tlsOptions(files)));
  const routes: ServedRoute[] = [];
  instance.addHook('onRoute', (route) => {
    const { method, url } = route;
    const bytesMax = access.operations.ofRoute(String(method), url)?.bodyBytesMax;
    if (bytesMax !== undefined) route.bodyLimit = Math.min(bytesMax, settings.bodyBytesMax);
    for (const verb of [method].flat()) routes.push({ method: verb, path: url });
  });
  instance.decorateRequest('explain', function (this: FastifyRequest, error: unknown) {
    return explain(error, this);
  });
  // Our serializer writes vectors and metadata as Postgres sent them.
  instance.setReplySerializer(serialize as (answer: unknown) => string);
  installParser(instance, valuesMaxOf(settings));
  installLineBodies(instance, access.operations);
  if (isTracing()) installTracing(instance);
  installHooks(instance, options);
  installClosing(instance);
  instance.setErrorHandler((error, request, reply) => sendError(error, request, reply));
  return { adapter, sendError, routes };
}

const largeAnswerLength = 4 * 1024 * 1024;
const chunkLength = 256 * 1024;

/**
 * Serializes an answer as JSON. A large answer is returned as a stream, so that it does not block the event loop.
 * Fastify accepts a stream from a serializer, although its types do not allow it.
 */
function serialize(answer: unknown): string | Readable {
  const parts = jsonParts(answer);
  const length = parts.reduce((sum, part) => sum + part.length, 0);
  return length < largeAnswerLength ? parts.join('') : Readable.from(chunksOf(parts), { objectMode: false });
}

async function* chunksOf(parts: readonly string[]): AsyncGenerator<string, void> {
  const slice = new TimeSlice();
  let chunk = '';
  for (const part of parts) {
    chunk += part;
    if (chunk.length < chunkLength) continue;
    yield chunk;
    chunk = '';
    if (slice.isOver) await slice.next();
  }
  yield chunk;
}

function installParser(instance: FastifyInstance, valuesMax: number): void {
  const read = callbackify(readJsonBytes);
  instance.removeAllContentTypeParsers();
  instance.addContentTypeParser('application/json', { parseAs: 'buffer' }, (request, body, done) => {
    // The body arrived too slowly, and the request was already refused.
    if (request.refusal !== undefined) return;
    request.slot?.arrived();
    const bytes = body as Buffer;
    request.rawBody = bytes;
    if (bytes.length === 0) return done(null, undefined);
    const hasUniqueNames = request.operation?.writesByFilter;
    read(bytes, { name: 'the body', budget: new ValueBudget(valuesMax), hasUniqueNames }, done);
  });
}

function installHooks(instance: FastifyInstance, { access, rights, metrics }: HttpServerOptions): void {
  instance.addHook('onRequest', (request, reply, done) => {
    reply.header('x-request-id', request.id);
    reply.header('x-content-type-options', 'nosniff');
    // Pages of other origins cannot load an answer as a script or an image, and so cannot probe for it.
    reply.header('cross-origin-resource-policy', 'same-origin');
    reply.header('cache-control', 'no-store');
    done();
  });
  installAccess(instance, access, rights);
  instance.addHook('onResponse', (request, reply, done) => {
    metrics.observeRequest(
      { route: request.route ?? 'none', method: request.method, status: reply.statusCode },
      reply.elapsedTime / 1000,
    );
    done();
  });
}

const idleEveryMs = 100;

/**
 * Closes the HTTP server: answers every request that was accepted, and lets no open connection delay the end. Node
 * itself closes only the connections that are idle at that moment. It misses those that become idle later, after their
 * answer, and those that never sent a request.
 */
function installClosing(instance: FastifyInstance): void {
  endUnusedConnections(instance);
  let closing = false;
  instance.addHook('preClose', (done) => {
    closing = true;
    // Answers that began earlier have no `connection: close`, so their connections become idle later. Close these, too.
    const timer = setRepeatingTimer(() => instance.server.closeIdleConnections(), idleEveryMs);
    instance.server.once('close', () => clearTimer(timer));
    done();
  });
  instance.addHook('onSend', (_request, reply, payload, done) => {
    if (closing) reply.header('connection', 'close');
    done(null, payload);
  });
}

/**
 * On shutdown, closes connections that never sent a request. Browsers open such connections in advance. The server
 * counts them neither as idle nor as busy, and would wait for them. Requests are matched to connections by the client's
 * address and port, because with TLS a request and its connection have different socket objects.
 */
function endUnusedConnections(instance: FastifyInstance): void {
  const unused = new Map<string, Socket>();
  const peerOf = ({ remoteAddress, remotePort }: Socket): string => `${remoteAddress} ${remotePort}`;
  instance.server.on('connection', (socket) => {
    const peer = peerOf(socket);
    unused.set(peer, socket);
    socket.once('close', () => unused.get(peer) === socket && unused.delete(peer));
  });
  instance.server.on('request', ({ socket }) => {
    if (unused.size > 0) unused.delete(peerOf(socket));
  });
  instance.addHook('preClose', (done) => {
    for (const socket of unused.values()) socket.destroy();
    done();
  });
}
