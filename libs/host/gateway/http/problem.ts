/**
 * Converts any error to the JSON body (application/problem+json) that the caller gets. Unknown errors become
 * `internal`, and only the log has their details.
 */
import type { FastifyError, FastifyReply, FastifyRequest } from 'fastify';
import { type z } from 'zod';
import { type itemProblem } from '#api/schemas.ts';
import { errorCodes, type ErrorCode } from '#core/platform/errors/codes.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import { requestError, troubleError } from '#core/postgres/request-error.ts';
import { retryAfterMsOf } from '../access/limits.ts';

export type Problem = z.output<typeof itemProblem>;

export const problemType = 'application/problem+json';

export function problemOf(error: PgquorumError): Problem {
  const { http, title, hint } = errorCodes[error.code];
  return {
    type: `urn:pgquorum:error:${error.code}`,
    title,
    status: http,
    code: error.code,
    detail: error.detail,
    hint,
  };
}

const byFastifyCode: Readonly<Record<string, [ErrorCode, string]>> = {
  FST_ERR_CTP_BODY_TOO_LARGE: ['request_too_large', 'the body is larger than the gateway accepts'],
  FST_ERR_CTP_INVALID_MEDIA_TYPE: ['unsupported_media_type', 'the content type is not supported'],
  FST_ERR_CTP_INVALID_CONTENT_LENGTH: [
    'invalid_request',
    'the length of the body differs from the content-length header',
  ],
  FST_ERR_CTP_EMPTY_TYPE: ['unsupported_media_type', 'the content type is missing'],
  FST_ERR_BAD_URL: ['invalid_request', 'the path is not a valid URL path'],
  FST_ERR_MAX_PARAM_LENGTH: ['invalid_key', 'the id is too long'],
  FST_ERR_ASYNC_CONSTRAINT: ['route_not_found', 'there is no such route'],
};

/** Translates errors of Fastify and of the Postgres driver. */
export function toPgquorumError(error: unknown): PgquorumError {
  const known = troubleError(error) ?? requestError(error);
  if (isPgquorumError(known)) return known;
  const { code, statusCode, status } = error as Partial<FastifyError> & { status?: number };
  const fastify = typeof code === 'string' ? byFastifyCode[code] : undefined;
  if (fastify !== undefined) return new PgquorumError(fastify[0], fastify[1], { cause: error });
  if (isConnectionError(error))
    return new PgquorumError('replicas_unavailable', 'a node cannot be reached', { cause: error });
  const http = statusCode ?? status;
  if (http === 404) return new PgquorumError('route_not_found', 'there is no such route', { cause: error });
  if (http !== undefined && http >= 400 && http < 500)
    return new PgquorumError('invalid_request', 'the request cannot be read', { cause: error });
  return new PgquorumError('internal', 'see the log of the gateway for details', { cause: error });
}

export function sendProblem(reply: FastifyReply, request: FastifyRequest, error: PgquorumError): void {
  const problem = problemOf(error);
  const retryAfterMs = retryAfterMsOf(error);
  if (retryAfterMs !== null) reply.header('retry-after', String(Math.max(1, Math.ceil(retryAfterMs / 1000))));
  if (problem.code === 'unauthenticated') reply.header('www-authenticate', 'Bearer');
  void reply
    .code(problem.status)
    .header('content-type', problemType)
    .send(Buffer.from(JSON.stringify({ ...error.extra, ...problem, requestId: request.id })));
}

/** The error of one item in an answer that has many. */
export const showError = (error: PgquorumError): object => ({ ...problemOf(error), ...error.extra });

/** Throws the first error, with all results, if no item has succeeded. */
export function refuseIfAllFailed(
  errors: readonly (PgquorumError | null)[],
  results: readonly object[],
): void {
  const [first] = errors;
  if (first == null || errors.includes(null)) return;
  throw new PgquorumError(first.code, first.detail, {
    cause: first,
    extra: { ...first.extra, results },
  });
}
