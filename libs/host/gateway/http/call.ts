/** Extracts the caller and the options from an HTTP request, for handlers that use `@Route`. */
import type { FastifyRequest } from 'fastify';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { notSupported, oneOf } from '#core/platform/requests/fields.ts';
import type { Identity } from '../access/identity.ts';
import type { PatchCall, ReadCall, WriteCall } from '../serving/caller.ts';

const queryOf = (request: FastifyRequest): Readonly<Record<string, unknown>> => ({
  ...(request.query as Record<string, unknown>),
});

/** The caller. It is known before any handler runs. */
export function identityOf({ identity }: FastifyRequest): Identity {
  if (identity === undefined)
    throw new PgquorumError('internal', 'the caller of this request was not authenticated');
  return identity;
}

const idempotencyKeyOf = ({ headers }: FastifyRequest): string | null =>
  headers['idempotency-key']?.toString() ?? null;

const isRetryOf = ({ headers: { 'idempotency-retry': flag } }: FastifyRequest): boolean | undefined =>
  flag === undefined ? undefined : oneOf('Idempotency-Retry', flag, ['true', 'false']) === 'true';

export const readCall = (request: FastifyRequest): ReadCall => ({
  caller: {
    principal: identityOf(request).principal,
    tenant: identityOf(request).rights.tenant,
    slot: request.slot,
  },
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
    isRetry: isRetryOf(request),
    lease: request.headers['lease']?.toString(),
    body: request.rawBody ?? '',
  };
}

export function bodyOf(request: FastifyRequest): unknown {
  if (request.body === undefined) throw new PgquorumError('invalid_request', 'the body is empty');
  return request.body;
}
