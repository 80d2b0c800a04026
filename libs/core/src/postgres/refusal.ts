/**
 * Prevents a commit that was sent together with the statements of its transaction. Raising an error would prevent the
 * commit too, but the server logs every error. So a check that often fails in normal operation uses `refuseCommitSql`
 * instead. The statements after it still run, the commit rejects with `commit_refused`, and the caller rolls back as
 * after any error. The transaction needs `beginRefusable` and `commitUnlessRefused` of transaction.pg.ts. Pure.
 */
import { quoteText } from './identifier.ts';
import { sqlState } from './sqlstate.ts';

/** SQL: prevents the commit, and returns -1. Without `beginRefusable`, it raises `commit_refused`. */
export const refuseCommitSql = (reason: string): string => `pgquorum.refuse_commit(${quoteText(reason)})`;

/** Condition: the commit of this transaction was refused. Use it to skip work that would be rolled back. */
export const isRefusedSql = `(current_setting('pgquorum.refused', true) is not distinct from 'on')`;

/**
 * Throws `commit_refused` if the statement returned a row. Use it for a statement that returns a row only if it has
 * refused the commit. The caller then sees the refusal, and not the error of a later statement that still ran.
 */
export async function throwIfRefused(answer: Promise<{ readonly rows: readonly unknown[] }>): Promise<void> {
  if ((await answer).rows.length > 0) throw commitRefused();
}

/** The error `commit_refused`, in the form in which the server would raise it. */
export const commitRefused = (): Error =>
  Object.assign(new Error('the transaction must be repeated'), { code: sqlState('commit_refused') });
