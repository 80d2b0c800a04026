/** Deletes old rows of pgquorum.transaction_marker. A marker records the outcome of a transaction's part on a node. */
import type pg from 'pg';
import { expiryNowSql } from '../postgres/expiry.ts';

const rowsPerStep = 5000;

/**
 * Deletes expired markers, except those whose decision still exists: without its marker, a committed part would look
 * lost. A node that has not caught up with the Raft log since its server started may lack decisions, so it keeps all
 * markers.
 */
const pruneSql = (): string => `delete from pgquorum.transaction_marker where ctid = any (array(
    select m.ctid from pgquorum.transaction_marker m
    where m.expires_at < ${expiryNowSql()}
      and not exists (select from pgquorum.transaction_decision d where d.id = m.id)
      and exists (select from pgquorum.topology t where t.current_since = pg_postmaster_start_time())
    order by m.expires_at limit ${rowsPerStep}))`;

/** Returns the number of deleted markers. */
export async function pruneMarkers(client: Pick<pg.ClientBase, 'query'>): Promise<number> {
  for (let gone = 0; ;) {
    const step = (await client.query(pruneSql())).rowCount ?? 0;
    gone += step;
    if (step < rowsPerStep) return gone;
  }
}
