/**
 * What to do about a database error while applying changes: one table, by SQLSTATE. Pure.
 * - retry: the error is temporary (a deadlock, a restart, a lock that a user holds).
 * - wait-for-other: a unique or foreign-key violation. The other row may still be on its way. If it does not arrive in
 *   time, treat the error as poison.
 * - operator: the error stays until someone acts (schema differs, disk full, permission denied). The collection is
 *   paused.
 * - poison: this change cannot be applied here. It becomes a dead letter.
 */
import { isPgquorumError } from '../platform/errors/error.ts';

export type ErrorClass = 'retry' | 'wait-for-other' | 'operator' | 'poison';

const byState: Readonly<Record<string, ErrorClass>> = {
  '40001': 'retry', // serialization_failure
  '40P01': 'retry', // deadlock_detected
  '55P03': 'retry', // lock_not_available
  '57014': 'retry', // query_canceled
  '57P01': 'retry', // admin_shutdown
  '57P02': 'retry', // crash_shutdown
  '57P03': 'retry', // cannot_connect_now
  '57P05': 'retry', // idle_session_timeout
  '25006': 'retry', // read_only_sql_transaction
  '25P03': 'retry', // idle_in_transaction_session_timeout
  '55006': 'retry', // object_in_use
  '55000': 'retry', // object_not_in_prerequisite_state
  '3B001': 'retry', // invalid savepoint after a lost transaction
  '23505': 'wait-for-other', // unique_violation
  '23503': 'wait-for-other', // foreign_key_violation
  '23P01': 'wait-for-other', // exclusion_violation
  '42P01': 'operator', // undefined_table
  '42703': 'operator', // undefined_column
  '42704': 'operator', // undefined_object
  '42804': 'operator', // datatype_mismatch
  '42883': 'operator', // undefined_function
  '42P10': 'operator', // invalid_column_reference: no arbiter for on conflict
  '42501': 'operator', // insufficient_privilege
  '428C9': 'operator', // generated_always
  '3F000': 'operator', // invalid_schema_name
};

const byClass: Readonly<Record<string, ErrorClass>> = {
  '08': 'retry', // connection exception
  '53': 'operator', // insufficient resources: disk full, out of memory
  '57': 'retry', // operator intervention
  '58': 'operator', // system error
  '42': 'operator', // syntax error or access rule violation
  '28': 'operator', // invalid authorization
  '3D': 'operator', // invalid catalog name
  '0A': 'operator', // feature not supported
  '22': 'poison', // data exception
  '23': 'poison', // integrity constraint violation: check, not null
  '44': 'poison', // with check option violation
  P0: 'poison', // raised by a user's trigger
  '54': 'poison', // program limit exceeded
  XX: 'operator', // internal error: data or index corrupted
};

/** Too many connections is a temporary error, unlike the rest of its class. */
const tooManyConnections = '53300';

export function classifySqlState(sqlstate: string): ErrorClass {
  if (sqlstate === tooManyConnections) return 'retry';
  return byState[sqlstate] ?? byClass[sqlstate.slice(0, 2)] ?? 'operator';
}

/**
 * The SQLSTATE of a driver's error. Null if the error came from the network or from our own code. The network's EPIPE
 * has five letters too.
 */
export function sqlStateOf(error: unknown): string | null {
  const code = (error as { code?: unknown } | null)?.code;
  return typeof code === 'string' && /^(?!E[A-Z]{4})[0-9A-Z]{5}$/.test(code) ? code : null;
}

/** The text of an error, to be stored as a problem. Health finds the cause by the SQLSTATE. */
export function problemText(error: unknown): string {
  const sqlstate = sqlStateOf(error);
  const message = (error instanceof Error ? error.message : String(error)).slice(0, 500);
  return sqlstate === null ? message : `${message} (SQLSTATE ${sqlstate})`;
}

/**
 * "cached plan must not change result type": the table was altered after the statement was prepared. On this
 * connection, the server will always refuse the statement.
 */
export const isStalePlan = (error: unknown): boolean =>
  sqlStateOf(error) === '0A000' && (error as { routine?: string }).routine === 'RevalidateCachedQuery';

const networkCodes: ReadonlySet<string> = new Set([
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
  /timeout expired|query read timeout|not queryable/i,
];

/** Whether the connection was lost, or could not be opened. */
export function isConnectionError(error: unknown): boolean {
  const sqlstate = sqlStateOf(error);
  if (sqlstate !== null)
    return (
      sqlstate.startsWith('08') ||
      ['57P01', '57P02', '57P03', '25P03', '57P05', tooManyConnections].includes(sqlstate)
    );
  const code = (error as { code?: unknown } | null)?.code;
  if (typeof code === 'string' && networkCodes.has(code)) return true;
  if (error instanceof AggregateError) return error.errors.some(isConnectionError);
  return error instanceof Error && driverMessages.some((message) => message.test(error.message));
}

/** Like `isConnectionError`, but also recognizes `node_unreachable`, which `connect` and others throw. */
export const isUnreachable = (error: unknown): boolean =>
  isPgquorumError(error) ? error.code === 'node_unreachable' : isConnectionError(error);

/** A statement has waited for a lock until `lock_timeout`, or did not want to wait. */
export const lockNotAvailable = '55P03';
