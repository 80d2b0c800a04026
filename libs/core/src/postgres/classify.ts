/**
 * The classification of errors: of the driver, of a server, and of pgquorum itself. Every error has exactly one kind.
 * Code that reacts to an error uses the functions of this file, or names the codes it expects with `hasCode` or
 * `hasCondition`. Such code must not define a predicate of its own (test/tidy/banned.ts). Pure.
 */
import type { ErrorCode } from '../platform/errors/codes.ts';
import { hasCode, hasRetryCode, isPgquorumError, type PgquorumError } from '../platform/errors/error.ts';
import { byCondition, classifySqlState, hasCondition, sqlStateOf, type Condition } from './sqlstate.ts';

export type ErrorKind =
  /** The driver has lost this connection, or could not open it. A commit that was sent may have taken effect. */
  | 'connection-lost'
  /**
   * pgquorum has found that a node does not answer. The caller's own connection may be to another node, and may still
   * work.
   */
  | 'unreachable'
  /** The node answers, but cannot write: it is read-only, its disk is full, or its commits hang. */
  | 'unwritable'
  /** The node answers, but refuses the login, lacks the database, was removed, or has reached one of its limits. */
  | 'node-unfit'
  /** Another transaction has held a lock for longer than the statement may wait. */
  | 'lock-timeout'
  /** A deadlock, or another race between transactions. This one was rolled back, and can be repeated at once. */
  | 'deadlock'
  /** The node does not hold the shard, is not the shard's writer, or has another epoch of the shard map. */
  | 'stale-map'
  /** The statement was built for another definition of the table, or the table is gone. */
  | 'stale-definition'
  /** The node cannot tell whether a lease is held. Another node may know. */
  | 'stale-leases'
  | 'other';

/** A connection could not be opened, for a reason that has no code. The text contains no address and no secret. */
export class ConnectError extends Error {}
export class TlsError extends ConnectError {}

const kindOfCondition: Partial<Record<Condition, ErrorKind>> = {
  any_connection_exception: 'connection-lost',
  admin_shutdown: 'connection-lost',
  crash_shutdown: 'connection-lost',
  cannot_connect_now: 'connection-lost',
  idle_in_transaction_session_timeout: 'connection-lost',
  idle_session_timeout: 'connection-lost',
  too_many_connections: 'connection-lost',
  read_only_sql_transaction: 'unwritable',
  disk_full: 'unwritable',
  any_invalid_authorization: 'node-unfit',
  invalid_catalog_name: 'node-unfit',
  no_spare_number: 'node-unfit',
  node_removed: 'node-unfit',
  any_insufficient_resources: 'node-unfit',
  lock_not_available: 'lock-timeout',
  deadlock_detected: 'deadlock',
  serialization_failure: 'deadlock',
  stale_shard_map: 'stale-map',
  writer_elsewhere: 'stale-map',
  undefined_table: 'stale-definition',
  undefined_column: 'stale-definition',
  data_exception: 'stale-definition',
  string_data_length_mismatch: 'stale-definition',
  feature_not_supported: 'stale-definition',
  datatype_mismatch: 'stale-definition',
  lease_epoch_unknown: 'stale-leases',
  leases_behind: 'stale-leases',
};

const kindOfCode: Partial<Record<ErrorCode, ErrorKind>> = {
  node_unreachable: 'unreachable',
  node_cannot_serve: 'unwritable',
  stale_shard_map: 'stale-map',
};

const networkCodes: ReadonlySet<unknown> = new Set([
  'ECONNREFUSED',
  'ECONNRESET',
  'EPIPE',
  'ETIMEDOUT',
  'EHOSTUNREACH',
  'ENETUNREACH',
  'ENOTFOUND',
  'EAI_AGAIN',
  'ENOENT',
  'ECONNABORTED',
  'EHOSTDOWN',
  'ENETDOWN',
  // This process or its machine has no socket left.
  'EMFILE',
  'ENFILE',
  'ENOBUFS',
  'EADDRNOTAVAIL',
]);

/** Messages of the driver for lost connections, which have no code. */
const driverMessages = [
  /connection (terminated|ended|closed)/i,
  /client (has encountered a connection error|was closed)/i,
  /cannot use a pool after calling end/i,
  /timeout expired|query read timeout|not queryable/i,
];

/** Postgres fails a write with this message, in all languages, if a publication of its table is dropped meanwhile. */
const publicationRace = /^cache lookup failed for publication/;

/**
 * A PgquorumError is classified by its code only, because its text may quote a request, or the error of another
 * connection.
 */
export function classify(error: unknown): ErrorKind {
  if (isPgquorumError(error)) return kindOfCode[error.code] ?? 'other';
  const sqlstate = sqlStateOf(error);
  if (hasCondition(error, 'any_internal_error') && publicationRace.test((error as Error).message))
    return 'deadlock';
  if (sqlstate !== null) return byCondition(kindOfCondition, sqlstate) ?? 'other';
  const isLost =
    error instanceof ConnectError ||
    networkCodes.has((error as { code?: unknown } | null)?.code) ||
    (error instanceof AggregateError
      ? error.errors.some(isConnectionError)
      : error instanceof Error && driverMessages.some((message) => message.test(error.message)));
  return isLost ? 'connection-lost' : 'other';
}

export const isKind = (error: unknown, ...kinds: readonly ErrorKind[]): boolean =>
  kinds.includes(classify(error));

/** The current connection can no longer be used. */
export const isConnectionError = (error: unknown): boolean => isKind(error, 'connection-lost');

/** A node does not answer. */
export const isUnreachable = (error: unknown): boolean => isKind(error, 'connection-lost', 'unreachable');

/** A node does not answer, or cannot write. */
export const isOutOfService = (error: unknown): boolean =>
  isKind(error, 'connection-lost', 'unreachable', 'unwritable');

/** The problem may affect only this node, so a request should try another node. */
export const isNodeFailure = (error: unknown): boolean =>
  isKind(error, 'connection-lost', 'unreachable', 'unwritable', 'node-unfit');

/** A new connection has failed although the server runs and has room: for example, at the password or at TLS. */
export const isLoginFailure = (error: unknown): boolean =>
  error instanceof TlsError || !isConnectionError(error);

/** Another transaction was in the way. A later attempt may succeed. */
export const isLockConflict = (error: unknown): boolean => isKind(error, 'lock-timeout', 'deadlock');

/** The server has refused the statement, and the session continues. So the statement has had no effect. */
export const isStatementError = (error: unknown): boolean =>
  sqlStateOf(error) !== null && !isConnectionError(error);

/** A server has answered with an error, or does not answer. */
export const isDatabaseError = (error: unknown): boolean =>
  sqlStateOf(error) !== null || isUnreachable(error);

/** The error may go away by itself, according to errors/codes.ts or sqlstate.ts. */
export const isTemporary = (error: unknown): boolean =>
  hasRetryCode(error) || isConnectionError(error) || classifySqlState(sqlStateOf(error) ?? '') === 'retry';

// The following errors have no code of their own.

/** The error of `jobWaits` (jobs/job.ts): the work has not failed, but must wait for something else. */
export const isJobWaiting = (error: unknown): error is PgquorumError & { readonly code: 'not_ready' } =>
  hasCode(error, 'not_ready') && error.extra['waits'] === true;

/** All connections of a pool were busy for too long. */
export const isPoolExhausted = (error: unknown): boolean =>
  error instanceof Error && /timeout exceeded when trying to connect/i.test(error.message);

/** The server has cancelled the statement, or the driver has stopped waiting for an answer or a connection. */
export const isDriverTimeout = (error: unknown): boolean =>
  hasCondition(error, 'query_canceled') ||
  isPoolExhausted(error) ||
  (error instanceof Error && /query read timeout/i.test(error.message));

/**
 * "cached plan must not change result type": the table was altered after the statement was prepared. On this
 * connection, the server will always refuse the statement.
 */
export const isStalePlan = (error: unknown): boolean =>
  hasCondition(error, 'feature_not_supported') &&
  (error as { routine?: string }).routine === 'RevalidateCachedQuery';

/** "maximum number of prepared transactions reached" */
export const lacksPreparedSlot = (error: unknown): boolean =>
  hasCondition(error, 'out_of_memory') && (error as { routine?: string }).routine === 'MarkAsPreparing';
