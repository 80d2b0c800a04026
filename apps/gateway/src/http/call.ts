/** Reads from an HTTP request what the operations need. */
import type { FastifyReply, FastifyRequest } from 'fastify';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { notSupported, unknownField } from '#core/platform/requests/fields.ts';
import { whileKnown, type Identity } from '../access/identity.ts';
import type { Caller, PatchCall, ReadCall, WriteCall } from '../operations/caller.ts';

export const queryOf = (request: FastifyRequest): Readonly<Record<string, unknown>> => ({
  ...(request.query as Record<string, unknown>),
});

/** The caller. It is known before any handler runs. */
export function identityOf({ identity }: FastifyRequest): Identity {
  if (identity === undefined)
    throw new PgquorumError('internal', 'the caller of this request was not authenticated');
  return identity;
}

export const principalOf = (request: FastifyRequest): string => identityOf(request).principal;

/** A caller that may wait. The waiting ends when it disconnects, or when its token expires. */
export function waitingCaller(request: FastifyRequest, reply: FastifyReply): Caller {
  const gone = new AbortController();
  if (reply.raw.closed) gone.abort();
  reply.raw.once('close', () => reply.raw.writableEnded || gone.abort());
  return { principal: principalOf(request), signal: whileKnown(identityOf(request), gone.signal) };
}

export const idempotencyKeyOf = ({ headers }: FastifyRequest): string | null =>
  headers['idempotency-key']?.toString() ?? null;

export const readCall = (request: FastifyRequest): ReadCall => ({
  caller: { principal: principalOf(request) },
  options: queryOf(request),
});

/** If-Match is refused for writes that cannot check a version, instead of being ignored. */
export function writeCall(request: FastifyRequest): WriteCall {
  if (request.headers['if-match'] !== undefined)
    throw notSupported('If-Match', 'only PATCH of a vector supports If-Match');
  return unconditionalCall(request);
}

export const patchCall = (request: FastifyRequest): PatchCall => ({
  ...unconditionalCall(request),
  ifMatch: request.headers['if-match'] ?? null,
});

function unconditionalCall(request: FastifyRequest): WriteCall {
  return {
    ...readCall(request),
    idempotencyKey: idempotencyKeyOf(request),
    lease: request.headers['lease']?.toString(),
    body: request.rawBody ?? '',
  };
}

/** For routes without query parameters. */
export function checkNoQuery(request: FastifyRequest): void {
  const [field] = Object.keys(queryOf(request));
  if (field !== undefined) throw unknownField(field);
}

export function bodyOf(request: FastifyRequest): unknown {
  if (request.body === undefined) throw new PgquorumError('malformed_json', 'the body is empty');
  return request.body;
}
