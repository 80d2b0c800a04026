/**
 * Deletes the stored records of gateway requests that are too old to be repeated. Works in small steps, so that no lock
 * is held for long.
 */
import type pg from 'pg';
import { isKeyedSql } from '../../collections/trigger.ts';

const rowsPerStep = 5000;

/**
 * A request without an idempotency key is repeated only by its gateway, and at most until its deadline. This interval
 * is longer than any deadline, to allow for clock skew.
 */
const repeatedWithin = '10 minutes';

/**
 * Raises pgquorum.request_horizon to the time up to which this node has applied every change log, minus
 * `repeatedWithin`. Does nothing while changes wait in pgquorum.parked: they may be repeats of a request.
 */
const raiseHorizonSql = `with reached as (
    select least(clock_timestamp(), min(case when s.state = 'ready' then coalesce((
      select p.commit_time from pgquorum.progress p
      where p.origin = s.origin and p.log = s.log), 'epoch') else 'epoch' end)) - interval '${repeatedWithin}' as at
    from pgquorum.source s where s.log <> 'capture'
  )
  select setval('pgquorum.request_horizon', m.horizon) from (
    select (extract(epoch from r.at) * 1000)::bigint << 16 as horizon from reached r
  ) m where m.horizon > coalesce(pg_sequence_last_value('pgquorum.request_horizon'), 0)
  and not exists (select from pgquorum.parked)`;

const horizonAt = `to_timestamp((coalesce(pg_sequence_last_value('pgquorum.request_horizon'), 0) >> 16) / 1000.0)`;
const retainedFrom = `statement_timestamp() - $1 * interval '1 millisecond'`;

/**
 * Returns the number of deleted rows. The queries use `statement_timestamp()`, which is stable: with
 * `clock_timestamp()`, each step would read the whole table.
 */
export async function pruneRequests(client: Pick<pg.Client, 'query'>, retentionMs: number): Promise<number> {
  await client.query(raiseHorizonSql);
  let gone = 0;
  for (const [table, condition] of [
    ['request', `${isKeyedSql('r.request')} and r.at < ${retainedFrom}`],
    ['request', `not ${isKeyedSql('r.request')} and r.at < greatest(${retainedFrom}, (select ${horizonAt}))`],
    ['lost_write', `r.at < ${retainedFrom}`],
    ['gateway_request', `r.at < ${retainedFrom}`],
    ['request_record', `r.at < ${retainedFrom}`],
  ] as const) {
    for (;;) {
      const step = await client.query(
        `delete from pgquorum.${table}
          where ctid = any(array(select r.ctid from pgquorum.${table} r where ${condition} order by r.at limit $2))`,
        [retentionMs, rowsPerStep],
      );
      gone += step.rowCount ?? 0;
      if ((step.rowCount ?? 0) < rowsPerStep) break;
    }
  }
  return gone;
}
