/**
 * Configures Fastify for the gateway: our JSON parser, an id on every answer, access checks before the body is read,
 * and one form for all errors, including those of the framework.
 */
import { randomUUID } from 'node:crypto';
import type { Socket } from 'node:net';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { writeJson } from '#core/platform/requests/json-text.ts';
import { parseLossless, repetitionIn } from '#core/platform/requests/lossless-json.ts';
import type { Access } from '../access/access.ts';
import { httpsOptions } from '../access/transport.ts';
import type { GatewayMetrics } from '../metrics.ts';
import type { RightsGuard } from '../serving/rights.guard.ts';
import { installAccess } from './access-hooks.ts';
import { installLineBodies } from './line-body.ts';
import { sendProblem, toPgquorumError } from './problem.ts';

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

/** An id has up to 512 bytes, and a URL may need three characters for each. */
const paramLengthMax = 2048;
const requestIdPattern = /^[\w.:-]{1,64}$/;

const requestIdOf = (request: { headers: Record<string, unknown> }): string => {
  const given = request.headers['x-request-id'];
  return typeof given === 'string' && requestIdPattern.test(given) ? given : randomUUID();
};

export interface ServedRoute {
  readonly method: string;
  /** Parameters have the form `:name`. */
  readonly path: string;
}

export type SendError = (error: unknown, request: FastifyRequest, reply: FastifyReply) => void;

/** At start, Nest installs error handlers of its own, which would lose the codes of the framework's errors. */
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
    // The gateway has no middleware. Without this, every request would be prepared for some.
    skipMiddie: true,
    bodyLimit: settings.bodyBytesMax,
    genReqId: requestIdOf as never,
    requestTimeout: 120_000,
    connectionTimeout: 0,
    return503OnClosing: false,
    ...(access.certificates === null ? {} : { https: httpsOptions(access.certificates) }),
    routerOptions: { maxParamLength: paramLengthMax, caseSensitive: true },
    frameworkErrors: (error: unknown, request: FastifyRequest, reply: FastifyReply) => {
      reply.header('x-request-id', request.id);
      sendError(error, request, reply);
    },
  } as never);
  const instance = adapter.getInstance() as unknown as FastifyInstance;
  const routes: ServedRoute[] = [];
  instance.addHook('onRoute', ({ method, url }) => {
    for (const one of [method].flat()) routes.push({ method: one, path: url });
  });
  instance.decorateRequest('explain', function (this: FastifyRequest, error: unknown) {
    return explain(error, this);
  });
  // Writes vectors and metadata as Postgres sent them.
  instance.setReplySerializer(writeJson);
  installParser(instance);
  installLineBodies(instance);
  installHooks(instance, options);
  installClosing(instance);
  instance.setErrorHandler((error, request, reply) => sendError(error, request, reply));
  instance.setNotFoundHandler((request, reply) =>
    sendError(
      new PgquorumError('route_not_found', `${request.method} ${request.url.split('?')[0]!.slice(0, 200)}`),
      request,
      reply,
    ),
  );
  return { adapter, sendError, routes };
}

function installParser(instance: FastifyInstance): void {
  instance.removeAllContentTypeParsers();
  instance.addContentTypeParser('application/json', { parseAs: 'buffer' }, (request, body, done) => {
    const bytes = body as Buffer;
    request.rawBody = bytes;
    if (bytes.length === 0) return done(null, undefined);
    if (isTooDeep(bytes))
      return done(new PgquorumError('malformed_json', 'the body has too many levels of lists and objects'));
    let text: string;
    let parsed: unknown;
    try {
      text = decode(bytes);
      parsed = parseLossless(text);
    } catch (cause) {
      return done(new PgquorumError('malformed_json', 'the body is not valid JSON', { cause }));
    }
    const repetition = request.operation?.writesByFilter ? repetitionIn(text) : null;
    if (repetition !== null) return done(new PgquorumError('invalid_request', `the body: ${repetition}`));
    done(null, parsed);
  });
}

const utf8 = new TextDecoder('utf-8', { fatal: true });
/** Refuses bytes that are not UTF-8 instead of replacing them. */
const decode = (bytes: Buffer): string => utf8.decode(bytes);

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
 * closes only the connections that are idle at that moment. It leaves out those that become idle a moment later, after
 * their answer, and those on which no request was ever sent.
 */
function installClosing(instance: FastifyInstance): void {
  endUnusedConnections(instance);
  let closing = false;
  instance.addHook('preClose', (done) => {
    closing = true;
    // Answers that began earlier have no `connection: close`, so their connections become idle later. Close these, too.
    const timer = setInterval(() => instance.server.closeIdleConnections(), idleEveryMs);
    instance.server.once('close', () => clearInterval(timer));
    done();
  });
  instance.addHook('onSend', (_request, reply, payload, done) => {
    if (closing) reply.header('connection', 'close');
    done(null, payload);
  });
}

/**
 * Closes connections without a request. Browsers open such connections in advance. The server counts them neither as
 * idle nor as busy, and would wait for them. They are found by the client's address and port, because with TLS the
 * socket of a request is not the one of its connection.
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

const levelsMax = 100;
/** Smaller bodies are parsed within milliseconds, whatever they contain. */
const smallBytes = 64 * 1024;

const quote = 0x22;
const backslash = 0x5c;

/**
 * Checks how deep a large JSON body is nested, before it is parsed. Parsing takes ten times as long if the whole body
 * is nested.
 */
export function isTooDeep(json: Uint8Array): boolean {
  if (json.length <= smallBytes) return false;
  let depth = 0;
  let inText = false;
  for (let at = 0; at < json.length; at += 1) {
    const byte = json[at]!;
    if (inText) {
      if (byte === backslash) at += 1;
      else if (byte === quote) inText = false;
    } else if (byte === quote) inText = true;
    // `[` and `{` differ in one bit, and so do `]` and `}`.
    else if ((byte | 0x20) === 0x7b) {
      depth += 1;
      if (depth > levelsMax) return true;
    } else if ((byte | 0x20) === 0x7d) depth -= 1;
  }
  return false;
}
