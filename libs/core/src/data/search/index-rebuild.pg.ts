/**
 * Rebuilds a vector index with `reindex index concurrently`. It gives way to others: if anybody waits for a lock that
 * the rebuild holds, it is cancelled and repeated later. A cancelled rebuild leaves an invalid index behind, which is
 * dropped before the next one.
 */
import { pause } from '../../platform/turns.ts';
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { VectorIndex } from './index-check.pg.ts';

const lookEveryMs = 500;

/** Returns false if the rebuild was cancelled, or if it must wait for another index build of the table. */
export async function rebuildIndex(
  node: NodeAddress,
  client: pg.Client,
  index: VectorIndex,
  signal: AbortSignal,
): Promise<boolean> {
  if (!(await dropLeftovers(client, index))) return false;
  await client.query(`update pgquorum.index_check set state = 'rebuilding' where index = $1`, [index.index]);
  const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
  const done = new AbortController();
  const watching = giveWay(node, { pid: rows[0]!.pid, done: done.signal, signal });
  try {
    await client.query(`reindex index concurrently ${index.index}`);
    return true;
  } catch (cause) {
    if (!hasCondition(cause, 'query_canceled')) throw cause;
    return false;
  } finally {
    done.abort();
    await watching;
    // If the connection has failed, the next rebuild drops them.
    await dropLeftovers(client, index).catch(() => undefined);
  }
}

/** Cancels the rebuild if somebody waits for it, or if this process stops. */
async function giveWay(
  node: NodeAddress,
  { pid, done, signal }: { readonly pid: number; readonly done: AbortSignal; readonly signal: AbortSignal },
): Promise<void> {
  const connection = { application: 'pgquorum indexes', answerWithinMs: 10_000 };
  await withConnection(node, connection, async (client) => {
    while (!done.aborted) {
      const { rows } = await client.query(
        `select from pg_locks l
         where not l.granted and l.locktype = 'relation' and $1 = any(pg_blocking_pids(l.pid)) limit 1`,
        [pid],
      );
      if (rows.length > 0 || signal.aborted) await client.query('select pg_cancel_backend($1)', [pid]);
      // The loop's condition notices the abort.
      await pause(lookEveryMs, done);
    }
  }).catch(() => undefined); // the rebuild continues; its own connection reports errors
}

/**
 * Drops the invalid indexes of cancelled rebuilds: no query uses them, but every write has to update them. Returns
 * false if somebody else is changing the indexes of the table.
 */
async function dropLeftovers(client: pg.Client, { table }: VectorIndex): Promise<boolean> {
  const { rows } = await client.query<{ schema: string; name: string }>(
    `select n.nspname as schema, i.relname as name
     from pg_index x join pg_class i on i.oid = x.indexrelid join pg_namespace n on n.oid = i.relnamespace
       join pg_am a on a.oid = i.relam and a.amname = 'hnsw'
     where x.indrelid = $1::regclass and not x.indisvalid and i.relname ~ '_cc(new|old)[0-9]*$'`,
    [table],
  );
  if (rows.length === 0) return true;
  await client.query('set lock_timeout = 1000');
  try {
    for (const left of rows) await client.query(`drop index concurrently if exists ${quoteTable(left)}`);
    return true;
  } catch (cause) {
    if (!hasCondition(cause, 'lock_not_available')) throw cause;
    return false;
  } finally {
    await client.query('set lock_timeout = 0');
  }
}
