/**
 * Ends the pauses that a node began while its clock was ahead. After the clock is set back, such a pause would last
 * until the clock reaches that time again, which may take years. Housekeeping calls this.
 *
 * Invariant: a reset endangers no data. Either some work is done early, or a period of retention begins again.
 */
import type pg from 'pg';

/** SQL: a time that lies further ahead than the longest pause that is ever stored in the column. */
const beyond = (column: string, longestPause = '5 seconds'): string =>
  `${column} > statement_timestamp() + interval '${longestPause}'`;

const toNow = (...columns: string[]): string =>
  columns.map((column) => `${column} = least(${column}, statement_timestamp())`).join(', ');

const resets = [
  {
    table: 'job',
    where: `state = 'waiting' and ${beyond('updated_at')}`,
    set: toNow('due_at', 'updated_at'),
  },
  {
    table: 'embedding_queue',
    where: `collection = any (array(select c.name from pgquorum.collection c)) and ${beyond('due_at')}
      and (error is null and ${beyond('due_at', '1 hour')} or ${beyond('since')} or ${beyond('due_at', '6 hours')})`,
    set: toNow('due_at', 'since'),
  },
  { table: 'transaction_gate', where: beyond('closed_until', '1 minute'), set: toNow('closed_until') },
  { table: 'transaction_decision', where: beyond('stored_at'), set: toNow('stored_at') },
  { table: 'verified', where: beyond('at'), set: toNow('at') },
  { table: 'index_check', where: beyond('checked_at'), set: toNow('checked_at', 'next_at') },
  { table: 'process', where: beyond('seen_at'), set: toNow('seen_at') },
  { table: 'clash', where: beyond('tried_at'), set: toNow('tried_at') },
  { table: 'change_anchor', where: beyond('used_at'), set: toNow('used_at') },
  { table: 'event_forgotten', where: beyond('at'), set: toNow('at') },
  { table: 'collection', where: beyond('unversioned_at'), set: toNow('unversioned_at') },
  // A comparison with a time in the future would hide the unversioned writes that follow it.
  { table: 'collection', where: beyond('compared_at'), set: 'compared_at = null' },
];

const findSql = `select array[${resets
  .map(({ table, where }) => `exists (select from pgquorum.${table} where ${where})`)
  .join(', ')}] as found`;

/** Returns the tables that had such times. Locked rows are left for the next call. */
export async function resetFutureTimes(client: Pick<pg.Client, 'query'>): Promise<string[]> {
  const { found } = (await client.query<{ found: boolean[] }>(findSql)).rows[0]!;
  const needed = resets.filter((_, at) => found[at]);
  for (const { table, where, set } of needed)
    await client.query(`update pgquorum.${table} set ${set}
      where ctid = any (array(select ctid from pgquorum.${table} where ${where} for no key update skip locked))`);
  return needed.map(({ table }) => table);
}

const oversleptSql = `select pg_terminate_backend(a.pid) from pg_stat_activity a
  where a.datname = current_database() and a.usename = current_user and a.application_name ~ '^pgquorum'
    and a.wait_event = 'PgSleep' and (a.query_start > clock_timestamp() + interval '1 second'
      or a.query_start < clock_timestamp() - interval '1 minute' and a.query ~ 'pgquorum[.](wait_for|await)_')`;

/**
 * Ends the sessions of pgquorum that were polling in SQL when the clock was set back, and returns their number.
 * `pg_sleep` and all timeouts of Postgres follow the wall clock. So such a session keeps its locks and its snapshot
 * until the clock has caught up, although its client is gone. If the clock is corrected, it still sleeps ten minutes.
 */
export async function endOversleptSessions(client: Pick<pg.Client, 'query'>): Promise<number> {
  return (await client.query(oversleptSql)).rows.length;
}
