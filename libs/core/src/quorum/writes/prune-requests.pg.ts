/**
 * Deletes the stored records of gateway requests that are too old to be repeated. Works in small steps, so that no lock
 * is held for long.
 */
import type pg from 'pg';
import { isKeyedSql } from '../../tables/trigger.ts';
import { expiryNowSql } from '../../postgres/expiry.ts';

const rowsPerStep = 5000;

/**
 * A request without an idempotency key is repeated only by its gateway, and at most until its deadline. This interval
 * is longer than any deadline, to allow for clock skew.
 */
const repeatedWithin = '10 minutes';

/**
 * SQL: the commit time of the oldest parked change, or null. A copied state may be of any age. This is a loose index
 * scan, because a paused collection may have millions of parked changes.
 */
const oldestParkedSql = `(with recursive oldest as (
    (select p.collection, p.origin, p.commit_time, p.at from pgquorum.parked p order by 1, 2, 3 nulls first limit 1)
    union all
    select n.* from oldest o cross join lateral (
      select p.collection, p.origin, p.commit_time, p.at from pgquorum.parked p
      where (p.collection, p.origin) > (o.collection, o.origin) order by 1, 2, 3 nulls first limit 1) n
  ) select min(least(coalesce(o.commit_time, 'epoch'), o.at)) from oldest o)`;

/**
 * Raises pgquorum.request_horizon to the time up to which this node has applied every change log, minus
 * `repeatedWithin`. Parked changes hold that time back, because they may be repeats of a request.
 */
const raiseHorizonSql = (): string => `with reached as (
    select least(${expiryNowSql()}, ${oldestParkedSql}, min(case when s.state = 'ready' then coalesce((
      select p.commit_time from pgquorum.progress p
      where p.origin = s.origin and p.log = s.log), 'epoch') else 'epoch' end)) - interval '${repeatedWithin}' as at
    from pgquorum.full_source s
  )
  select setval('pgquorum.request_horizon', m.horizon) from (
    select (extract(epoch from r.at) * 1000)::bigint << 16 as horizon from reached r
  ) m where m.horizon > coalesce(pg_sequence_last_value('pgquorum.request_horizon'), 0)`;

const horizonAt = `to_timestamp((coalesce(pg_sequence_last_value('pgquorum.request_horizon'), 0) >> 16) / 1000.0)`;

const boundAt = 'to_timestamp(r.until_ms / 1000.0)';

/** After a wrong clock, all reservations of a row may end far in the future. The last one of each writer is enough. */
const hasLaterBound = `exists (select from pgquorum.patch_reservation l
  where (l.collection, l.key, l.writer) = (r.collection, r.key, r.writer)
    and (l.until_ms, l.at) > (r.until_ms, r.at) offset 0)`;

/** Returns the number of deleted rows. */
export async function pruneRequests(client: Pick<pg.Client, 'query'>, retentionMs: number): Promise<number> {
  await client.query(raiseHorizonSql());
  const retainedFrom = `${expiryNowSql()} - $1 * interval '1 millisecond'`;
  let gone = 0;
  for (const [table, condition] of [
    ['request', `${isKeyedSql('r.request')} and r.at < ${retainedFrom}`],
    ['request', `not ${isKeyedSql('r.request')} and r.at < greatest(${retainedFrom}, (select ${horizonAt}))`],
    ['request_fence', `r.at < ${retainedFrom}`],
    ['lost_write', `r.at < ${retainedFrom}`],
    ['patch_reservation', `r.at < ${retainedFrom} and (${boundAt} < ${retainedFrom} or ${hasLaterBound})`],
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
