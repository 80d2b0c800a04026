/**
 * Finds the sessions of a node whose locks are in pgquorum's way. Reading pg_locks briefly stops the lock manager of
 * the whole server, so this runs only when a problem may come from a lock. It never reads the query text of a session.
 */
import type pg from 'pg';
import { sleep } from '../../platform/runtime.ts';
import { preparedOwnerSql } from '../../postgres/lock-owner.ts';
import { msSql } from '../../postgres/expressions.ts';
import type { Blocker } from './blockers.ts';

/** The locks are sampled twice, this far apart. Only transactions in both samples count, so short ones are ignored. */
const betweenSamplesMs = 100;
const parkedReadMax = 1000;

/**
 * This query begins with our sessions that wait, and with all sessions that hold or want a lock on one of our tables.
 * Then it follows who waits for whom: an `alter table` in the way may itself wait for a forgotten transaction.
 */
const blockersSql = `with recursive locks as materialized (
    select l.locktype, l.database, l.relation, l.transactionid, l.virtualtransaction, l.mode, l.granted,
      coalesce(l.pid, 0) as pid from pg_locks l
  ), ours as (
    select r.oid, r.oid::regclass::text as name, c.name as collection
    from pg_class r left join pgquorum.collection c on c.relation = r.oid
    where r.relkind in ('r', 'p') and (c.name is not null or r.relnamespace = 'pgquorum'::regnamespace)
  ), parked as (
    select p.collection, max(age(p.xmin)) as age
    from (select collection, xmin from pgquorum.parked order by id limit ${parkedReadMax}) p group by p.collection
  ), chain (pid, name, collection, waiter, stops_writes, precedes_parked) as (
    select b.pid, o.name, o.collection, a.application_name, false, false
    from locks l join pg_stat_activity a on a.pid = l.pid left join ours o on o.oid = l.relation,
      unnest(pg_blocking_pids(l.pid)) b(pid)
    where not l.granted and a.datname = current_database() and a.application_name like 'pgquorum %'
    union
    select l.pid, o.name, o.collection, null, s.stops, p.age is not null and (s.stops or l.mode <> 'AccessShareLock'
      and exists (select from locks x where x.virtualtransaction = l.virtualtransaction and x.granted
        and age(x.transactionid) > p.age))
    from locks l join ours o on o.oid = l.relation left join parked p on p.collection = o.collection,
      lateral (select l.mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')) s(stops)
    where l.locktype = 'relation' and l.pid <> pg_backend_pid()
      and l.database = (select d.oid from pg_database d where d.datname = current_database())
    union
    select b.pid, c.name, c.collection, c.waiter, c.stops_writes, c.precedes_parked
    from chain c join locks w on w.pid = c.pid and not w.granted, unnest(pg_blocking_pids(w.pid)) b(pid)
  )
  select array(select distinct l.pid || ' ' || l.virtualtransaction from locks l) as open,
    (select coalesce(json_agg(json_build_object('pid', c.pid, 'role', a.usename, 'application', a.application_name,
        'sinceMs', ${msSql('coalesce(a.xact_start, a.state_change)')}, 'table', c.name, 'collection', c.collection,
        'waiter', c.waiter, 'stopsWrites', c.stops_writes, 'precedesParked', c.precedes_parked,
        'prepared', case when c.pid = 0 then ${preparedOwnerSql('c.name::regclass')} end, 'transaction',
        (select min(l.pid || ' ' || l.virtualtransaction) from locks l where l.pid = c.pid))), '[]')
      from chain c left join pg_stat_activity a on a.pid = c.pid
      where not exists (select from locks w where w.pid = c.pid and not w.granted)) as blockers`;

interface Sample {
  readonly open: readonly string[];
  readonly blockers: readonly (Blocker & { readonly transaction: string })[];
}

export async function readBlockers(pool: pg.Pool): Promise<Blocker[]> {
  const sample = async (): Promise<Sample> =>
    (await pool.query<Sample>({ name: 'blockers', text: blockersSql })).rows[0]!;
  const first = await sample();
  await sleep(betweenSamplesMs);
  const samples = [first, await sample()];
  return samples
    .flatMap(({ blockers }) => blockers)
    .filter(({ transaction }) => samples.every(({ open }) => open.includes(transaction)));
}
