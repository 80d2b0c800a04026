/**
 * Checks each request before its body is read: who is calling, and whether they may. After the handler, removes what
 * the caller may not see from the answer, and writes the lines of the audit log.
 */
import { finished } from 'node:stream';
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify';
import type { Operation } from '#api/operation.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Leave, AdmissionQueue } from '#core/platform/requests/admission-queue.ts';
import type { Requester } from '#core/platform/requests/shares.ts';
import type { Access } from '../access/access.ts';
import type { AuditLog, Source } from '../access/audit.ts';
import { nobody } from '../access/guard.ts';
import { callerOf, type Identity } from '../access/identity.ts';
import type { HeldSlot, Limits } from '../access/limits.ts';
import { presentsCertificate } from '../access/transport.ts';
import type { RightsGuard } from '../serving/rights.guard.ts';

declare module 'fastify' {
  interface FastifyRequest {
    /** Noted at once, because a closed socket has no address. */
    source: Source;
    /** Set when the audit log has the outcome. */
    isAudited?: true;
    /** Undefined until the caller is known. */
    identity?: Identity;
    /** Undefined if there is no such route. */
    operation?: Operation | undefined;
    /** Set when the rights of the caller have been checked. */
    isAllowed?: true;
    /** The code of the error in the answer. */
    refusal?: string;
    /** The URL pattern of the matched route. Undefined if there is no such route. */
    route?: string | undefined;
    slot?: HeldSlot;
    /** Called when the handler has finished. */
    answered?: (() => void) | undefined;
  }
}

/**
 * The remote address of the requests that the gateway sends to itself for an MCP tool call. No real connection has this
 * address. Such requests skip the certificate check, the rate limit and the admission queue, because the MCP request
 * has passed them already. Their header X-Forwarded-For has the address of the agent.
 */
export const ownAddress = 'the gateway';

export function installAccess(
  instance: FastifyInstance,
  { operations, guard, gate, audit, limits, certificates, abandon }: Access,
  rights: RightsGuard,
): void {
  const needsCertificate = certificates?.current.ca !== undefined;
  instance.addHook('onRequest', async (request, reply) => {
    const { url } = request.routeOptions;
    request.route = url;
    request.operation = url === undefined ? undefined : operations.ofRoute(request.method, url);
    const isOwn = request.socket.remoteAddress === ownAddress;
    request.source = isOwn
      ? { transport: 'mcp', client: request.headers['x-forwarded-for']?.toString() }
      : { transport: 'http', client: request.socket.remoteAddress };
    const onFailed = (reason: string): void => audit.writeFailedLogin(request.source, reason);
    const lacksCertificate = needsCertificate && !isOwn && !presentsCertificate(request.socket);
    if (lacksCertificate && request.operation?.needs !== 'no key') {
      const reason = 'the request needs a client certificate';
      onFailed(reason);
      throw new PgquorumError('unauthenticated', reason);
    }
    const identity = await guard.identifyHttp(request.headers, request.operation, onFailed);
    // If the required client certificate is missing, ignore the API key. Otherwise anybody could try out API keys on
    // the routes that need no certificate, such as health.
    request.identity = lacksCertificate ? nobody : identity;
    const isLimited = !isOwn && request.operation?.needs !== 'no key';
    if (isLimited) limits.count(request.identity);
    // Refuse unknown routes here. Fastify would first read the body, outside the admission queue.
    if (url === undefined)
      throw new PgquorumError(
        'route_not_found',
        `${request.method} ${request.url.split('?')[0]!.slice(0, 200)}`,
      );
    if (request.operation === undefined)
      throw new PgquorumError('permission_denied', 'the route is not declared');
    await rights.checkHttp(request, request.operation);
    if (isLimited) await acquireSlot(request, reply, limits);
  });
  instance.addHook('preValidation', (request, reply, done) => {
    request.slot?.arrived();
    writeLine(audit, request, 'begun');
    // An export writes its answer itself, so the hook below does not run.
    if (request.operation?.audit !== undefined && request.operation.method === 'get')
      finished(reply.raw, (broken) =>
        writeLine(audit, request, broken ? 'cancelled' : (request.refusal ?? 'ok')),
      );
    done();
  });
  // When an answer is sent, the handler has finished. This hook runs also if the caller has hung up.
  instance.addHook('onSend', (request, _reply, payload, done) => {
    const { answered } = request;
    request.answered = undefined; // if writing the answer fails, this hook runs again
    answered?.();
    const { operation, identity, refusal, params } = request;
    writeLine(audit, request, refusal ?? 'ok');
    const mayBeOpen = refusal !== undefined && refusal !== 'transaction_aborted';
    if (!mayBeOpen || identity === undefined || operation?.inTransaction !== 'continues')
      return done(null, payload);
    const { transaction } = params as { readonly transaction: string };
    void abandon(transaction, identity).finally(() => done(null, payload));
  });
  instance.addHook('preSerialization', (request, _reply, payload, done) =>
    done(null, request.identity === undefined ? payload : gate.show(payload, request.identity)),
  );
}

/**
 * Takes a slot in the admission queue. A request keeps it until its handler has finished and the answer is sent or the
 * connection is closed. If the caller disconnects, the handler still runs, so the request keeps its slot.
 */
async function acquireSlot(request: FastifyRequest, reply: FastifyReply, limits: Limits): Promise<void> {
  const { operation, identity, method } = request;
  const hasBody = method !== 'GET' && method !== 'HEAD';
  if (operation!.stream === true && !hasBody) return;
  // On a closed connection, Fastify would wait for the body forever, and never run the hook that releases the slot.
  if (reply.raw.closed) throw new PgquorumError('timeout', 'the caller closed the request');
  const queue = limits.queueOf(operation);
  const caller = callerOf(identity!);
  const first =
    operation!.stream === true
      ? undefined
      : (queue.enterNow(caller) ?? (await waitForSlot(reply, queue, caller)));
  const refuse = (error: PgquorumError): void => void reply.header('connection', 'close').send(error);
  const slot = limits.hold(first, identity!, hasBody ? refuse : undefined);
  request.slot = slot;
  let isHalfDone = false;
  const onPart = (): void => {
    slot.arrived(); // also if the body will never arrive
    if (isHalfDone) slot.leave();
    isHalfDone = true;
  };
  request.answered = onPart;
  reply.raw.once('close', onPart);
}

/** If the caller disconnects, the request stops waiting. */
async function waitForSlot(reply: FastifyReply, queue: AdmissionQueue, caller: Requester): Promise<Leave> {
  const gone = new AbortController();
  const leaveRow = (): void => gone.abort();
  reply.raw.once('close', leaveRow);
  const leave = await queue.enter(gone.signal, caller);
  reply.raw.off('close', leaveRow);
  return leave;
}

function writeLine(audit: AuditLog, request: FastifyRequest, outcome: string): void {
  const { operation, identity, params, query, body, id, source, isAudited } = request;
  if (operation?.audit === undefined || identity === undefined || isAudited) return;
  if (outcome !== 'begun') request.isAudited = true;
  audit.write({ operation, identity, fields: [params, query, body], outcome, ...source, requestId: id });
}
