/** The errors of transactions. After `transaction_aborted` nothing was written, and a retry may succeed. */
import { hasCode, isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { isKind, isNodeFailure, isStalePlan } from '#core/postgres/classify.ts';
import { requestError } from '#core/postgres/request-error.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';

export type AbortReason =
  | 'deadlock'
  | 'lock_timeout'
  /** Another writer has changed a row that the transaction could not lock. */
  | 'conflict'
  | 'timeout'
  /** A node is down, or not ready. */
  | 'node'
  /** A shard has moved, or a table has changed. */
  | 'topology'
  /** The gateway has stopped, an operation has failed, or a request has rolled the transaction back. */
  | 'ended';

export const aborted = (reason: AbortReason, why: string, cause?: unknown): PgquorumError =>
  new PgquorumError('transaction_aborted', `${why}; nothing was written, retry the whole transaction`, {
    cause,
    extra: { reason },
  });

export const abortReasonOf = (error: unknown): AbortReason | undefined =>
  hasCode(error, 'transaction_aborted') ? (error.extra['reason'] as AbortReason) : undefined;

export const outcomeUnknown = (id: string, why: string): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    `transaction ${id} may have committed: ${why}; repeat the commit to learn its outcome`,
    { extra: { transaction: id } },
  );

export const patchContested = (id: string, collection: string, key: string): PgquorumError =>
  new PgquorumError(
    'patch_contested',
    `vector ${JSON.stringify(key)} of ${collection} was also patched on another node, and that patch may win; ` +
      `transaction ${id} is committed, so do not repeat it, but check its patched rows`,
    { extra: { transaction: id, committed: true } },
  );

/** `why` says what the transaction does that needs two phases. */
export const preparingDisabled = (why: string, nodes: readonly string[]): PgquorumError =>
  new PgquorumError(
    'preflight_failed',
    `the transaction ${why}, so it needs two phases, but max_prepared_transactions is 0 on ${nodes.join(', ')}; ` +
      'nothing was written; raise that setting on all nodes as `pgquorum doctor` advises, and restart their servers',
  );

export const noRoomToPrepare = (node: string, cause: unknown): PgquorumError =>
  aborted(
    'node',
    `node ${node} has no room for another prepared transaction (max_prepared_transactions); if that lasts, look for ` +
      'old ones in pg_prepared_xacts, or raise the setting',
    cause,
  );

/** Postgres refuses PREPARE TRANSACTION after NOTIFY, and after any use of a temporary table. */
export const cannotPrepare = (node: string, cause: Error): PgquorumError =>
  new PgquorumError(
    'not_supported',
    `the transaction needs two phases, but node ${node} cannot prepare it: ${cause.message}; nothing was written; ` +
      'remove NOTIFY and temporary tables from the triggers of the written tables (a change stream can replace NOTIFY)',
    { cause },
  );

/** Translates the cause of a rollback into the error for the caller. */
export function failureOf(
  cause: unknown,
  { node, collection }: { node?: string; collection?: string },
): unknown {
  const on = node === undefined ? 'a node' : `node ${node}`;
  const because = (reason: AbortReason, why: string) => aborted(reason, why, cause);
  if (isKind(cause, 'deadlock')) return because('deadlock', `a deadlock with another transaction on ${on}`);
  if (hasCondition(cause, 'lock_not_available') || hasCode(cause, 'table_busy'))
    return because(
      'lock_timeout',
      `another transaction on ${on} held a lock too long, perhaps in a deadlock`,
    );
  if (hasCondition(cause, 'query_canceled', 'idle_in_transaction_session_timeout'))
    return because('timeout', `the time of the transaction was over on ${on}`);
  if (hasCondition(cause, 'transaction_unsettled')) return because('node', (cause as Error).message);
  if (isKind(cause, 'stale-map') || isStalePlan(cause))
    return because('topology', `the shards or the table have changed on ${on}`);
  if (isKind(cause, 'stale-leases')) return because('node', `${on} does not know the lease`);
  if (hasCondition(cause, 'too_many_connections'))
    return because('node', `${on} has no free connection (max_connections, or the limit of the role)`);
  if (isNodeFailure(cause))
    return because(
      'node',
      `${on} cannot serve the transaction: ${isPgquorumError(cause) ? cause.detail : (cause as Error).message}`,
    );
  return requestError(cause, collection);
}
