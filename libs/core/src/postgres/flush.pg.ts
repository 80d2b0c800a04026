/** Waits until the WAL of a server is on disk. */
import type pg from 'pg';
import { until } from '../platform/loops.ts';

/**
 * Gives a transaction something to commit, so that its commit waits for the disk. The logical message that it emits is
 * not sent to any node.
 */
export const flushSql = `select pg_logical_emit_message(true, 'pgquorum', 'flush')`;

/**
 * Like `waitFlushed`, but one statement, which can be sent together with the read before it. It commits a logical
 * message (`flushSql`) whenever some WAL is not on disk. Run it outside a transaction, in a session whose commits wait
 * for the disk.
 */
export const flushIfBehindSql = `${flushSql} where pg_current_wal_flush_lsn() < pg_current_wal_insert_lsn()`;

/**
 * Like `flushIfBehindSql`, but works with any `synchronous_commit` of the session. It does not wait for a synchronous
 * standby.
 */
export const flushLocallyIfBehindSql = `select set_config('synchronous_commit', 'local', true)
  from (${flushIfBehindSql}) flushed`;

/**
 * Waits until everything that the last statement can have seen is durable. Usually, the next commit of any session
 * flushes the WAL within moments. On an idle node there is no such commit: reads write WAL too (pruned pages, hint bits
 * with checksums), and the server leaves a part of a page unflushed until somebody commits. So after a short time, this
 * function commits a message that no node receives.
 */
export async function waitFlushed(
  client: Pick<pg.ClientBase, 'query'>,
  { patienceMs, everyMs }: { readonly patienceMs: number; readonly everyMs: number } = {
    patienceMs: 3,
    everyMs: 1,
  },
): Promise<void> {
  let lsn: string | null = null;
  const isFlushed = async (): Promise<boolean> => {
    const { rows } = await client.query<{ lsn: string; done: boolean }>(
      `select coalesce($1::pg_lsn, pg_current_wal_insert_lsn())::text as lsn,
        pg_current_wal_flush_lsn() >= coalesce($1::pg_lsn, pg_current_wal_insert_lsn()) as done`,
      [lsn],
    );
    lsn = rows[0]!.lsn;
    return rows[0]!.done;
  };
  // Measures time instead of counting queries: on a busy machine, a single query may take longer than `patienceMs`.
  if (await until(isFlushed, { everyMs, withinMs: patienceMs })) return;
  // `local`: standbys do not matter here, and a standby that is down must not delay this.
  // Without `begin`, a failure leaves no transaction open on a session that is shared.
  await client.query(`set local synchronous_commit = local; ${flushSql}`);
}
