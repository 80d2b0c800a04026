/**
 * Classifies an error that was thrown while changes were applied. Unless the connection is lost, the error concerns one
 * collection and pauses only that one, even if the cause is a bug in pgquorum.
 *
 * A trigger or a foreign table may report that another connection was lost, with the same SQLSTATE as for our own. Only
 * a query on our connection can tell the difference. A session must be replaced if it began while the database was
 * read-only, or if it prepared statements before their table was altered.
 */
import { isPgquorumError } from '../../../platform/errors/error.ts';
import { isStalePlan, sqlStateOf, isCondition } from '../../../postgres/sqlstate.ts';
import { classifyFailure, type Failure } from './failure.ts';
import type { ApplySession } from '../target/session.pg.ts';

export async function failureOf(session: ApplySession | null, error: unknown): Promise<Failure> {
  const failure = classifyFailure(error);
  if (failure.kind === 'fatal') {
    const message = error instanceof Error ? error.message : String(error);
    return {
      kind: 'operator',
      code: isPgquorumError(error) ? error.code : 'internal',
      sqlstate: null,
      message,
    };
  }
  if (isStalePlan(error)) return { kind: 'connection' };
  const sqlstate = sqlStateOf(error);
  if (sqlstate === null || session === null) return failure;
  if (failure.kind !== 'connection' && !isCondition(sqlstate, 'read_only_sql_transaction')) return failure;
  try {
    const { rows } = await session.client.query<{ read_only: string }>(
      `select current_setting('transaction_read_only') as read_only`,
    );
    if (isCondition(sqlstate, 'read_only_sql_transaction'))
      return rows[0]!.read_only === 'on' ? { kind: 'connection' } : failure;
  } catch {
    return { kind: 'connection' };
  }
  return { kind: 'retry', code: 'internal', sqlstate, message: (error as Error).message };
}
